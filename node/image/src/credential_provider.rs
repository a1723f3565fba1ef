//! Kubelet credential provider plugins (KEP-2133): programs that return short-lived registry credentials.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::credentials::{PullSecrets, key_matches};
use crate::{ImageError, Reference};

/// The kubelet's timeout for a plugin.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
const MAX_CACHED_RESPONSES: usize = 1024;

#[derive(Clone, Debug, Default)]
pub struct CredentialProviders(Arc<[Provider]>);

#[derive(Deserialize)]
struct ConfigFile {
    providers: Vec<Provider>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Provider {
    #[serde(rename = "name")]
    program: PathBuf,
    match_images: Vec<String>,
    default_cache_duration: String,
    api_version: String,
    args: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    /// Responses and their expiry, by image, by registry, or under the empty key for all images.
    #[serde(skip)]
    cache: tokio::sync::Mutex<BTreeMap<String, (Instant, PullSecrets)>>,
}

#[derive(Debug, Deserialize)]
struct Variable {
    name: String,
    value: String,
}

fn duration(text: &str) -> io::Result<Duration> {
    let parsed = if text == "0" { "0s" } else { text }.parse::<jiff::SignedDuration>();
    parsed
        .and_then(Duration::try_from)
        .map_err(|_| io::Error::other(format!("{text:?} is not a duration, such as 12h")))
}

impl CredentialProviders {
    /// Reads a `CredentialProviderConfig`, whose plugins are in `directory`.
    pub fn load(path: &Path, directory: &Path) -> Result<Self, ImageError> {
        let read = || {
            let mut file: ConfigFile =
                trireme_yaml::from_str_with_string_scalars(&std::fs::read_to_string(path)?)
                    .map_err(io::Error::other)?;
            for provider in &mut file.providers {
                duration(&provider.default_cache_duration)?;
                provider.program = directory.join(&provider.program);
                if !provider.program.is_file() {
                    return Err(io::Error::other(format!(
                        "the plugin {} does not exist",
                        provider.program.display()
                    )));
                }
            }
            Ok(CredentialProviders(file.providers.into()))
        };
        read().map_err(|error| ImageError::CredentialProviders {
            path: path.to_owned(),
            cause: error.to_string(),
        })
    }

    /// Appends the credentials of the plugins that match an image. Returns a message for each plugin that failed.
    pub(crate) async fn add_credentials(
        &self,
        image: &Reference,
        secrets: &mut PullSecrets,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        for provider in self.0.iter() {
            if !provider
                .match_images
                .iter()
                .any(|pattern| key_matches(pattern, image))
            {
                continue;
            }
            match tokio::time::timeout(TIMEOUT, provider.credentials(image))
                .await
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
            {
                Ok(found) => secrets.entries.extend(found.entries),
                Err(error) => {
                    // The plugin's output stays out of the pod's events, which tenants can read.
                    let plugin = provider.program.display();
                    tracing::warn!(%plugin, %error, "a credential provider failed");
                    problems.push(format!(
                        "the credential provider {plugin} failed; see the node's log"
                    ));
                }
            }
        }
        problems
    }
}

async fn read_all(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.ok_or(io::ErrorKind::BrokenPipe)?
        .take(MAX_OUTPUT_BYTES)
        .read_to_end(&mut bytes)
        .await?;
    Ok(bytes)
}

impl Provider {
    async fn credentials(&self, image: &Reference) -> io::Result<PullSecrets> {
        let name = format!("{}/{}", image.registry, image.repository);
        let keys = [
            ("Image", name.as_str()),
            ("Registry", &image.registry),
            ("Global", ""),
        ];
        let mut cache = self.cache.lock().await;
        cache.retain(|_, (expiry, _)| *expiry > Instant::now());
        if let Some((_, cached)) = keys.iter().find_map(|(_, key)| cache.get(*key)) {
            return Ok(cached.clone());
        }

        let response = self.run(&name).await?;
        let key = keys
            .iter()
            .find(|(kind, _)| response["cacheKeyType"] == *kind);
        let (_, key) =
            key.ok_or_else(|| io::Error::other("cacheKeyType must be Image, Registry or Global"))?;
        let mut secrets = PullSecrets::none();
        if !response["auth"].is_null() {
            secrets
                .add_docker_cfg(response["auth"].to_string().as_bytes())
                .map_err(|_| io::Error::other("the field `auth` is malformed"))?;
        }

        let lifetime = duration(
            response["cacheDuration"]
                .as_str()
                .unwrap_or(&self.default_cache_duration),
        )?;
        if let Some(expiry) = Instant::now().checked_add(lifetime)
            && cache.len() < MAX_CACHED_RESPONSES
        {
            cache.insert((*key).to_owned(), (expiry, secrets.clone()));
        }
        Ok(secrets)
    }

    async fn run(&self, image: &str) -> io::Result<serde_json::Value> {
        let mut child = tokio::process::Command::new(&self.program)
            .args(self.args.iter().flatten())
            .envs(
                self.env
                    .iter()
                    .flatten()
                    .map(|variable| (&variable.name, &variable.value)),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let request = serde_json::json!({"apiVersion": self.api_version, "kind": "CredentialProviderRequest", "image": image});
        if let Some(mut input) = child.stdin.take() {
            // A plugin can exit without reading its request.
            let _ = input.write_all(format!("{request}\n").as_bytes()).await;
        }
        let (output, errors) =
            tokio::try_join!(read_all(child.stdout.take()), read_all(child.stderr.take()))?;
        match child.wait().await? {
            status if status.success() => Ok(serde_json::from_slice(&output)?),
            status => Err(io::Error::other(format!(
                "{status}: {:.500}",
                String::from_utf8_lossy(&errors).trim()
            ))),
        }
    }
}
