//! Kubelet credential provider plugins (KEP-2133): programs that return short-lived registry credentials.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use trireme_secret::{Secret, redact_parse_error};
use trireme_sync::lock;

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
    cache: Mutex<BTreeMap<String, (Instant, PullSecrets)>>,
    /// A lock for each image that the plugin is being asked about. Concurrent pulls of one image share a run, and a run
    /// that hangs delays no other image.
    #[serde(skip)]
    runs: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

#[derive(Debug, Deserialize)]
struct Variable {
    name: String,
    value: Secret,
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
                    .map_err(|error| io::Error::other(redact_parse_error(&error)))?;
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

    /// Appends the credentials of the plugins that match an image, unless `secrets` already has them.
    pub(crate) async fn add_credentials(&self, image: &Reference, secrets: &mut PullSecrets) {
        if secrets.provider_failures.is_some() {
            return;
        }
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
        secrets.provider_failures = Some(problems);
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
        let cached = || {
            let mut cache = lock(&self.cache);
            cache.retain(|_, (expiry, _)| *expiry > Instant::now());
            let (_, secrets) = keys.iter().find_map(|(_, key)| cache.get(*key))?;
            Some(secrets.clone())
        };
        if let Some(secrets) = cached() {
            return Ok(secrets);
        }
        let _running = self.run_lock(&name).lock_owned().await;
        if let Some(secrets) = cached() {
            return Ok(secrets);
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
        let mut cache = lock(&self.cache);
        if let Some(expiry) = Instant::now().checked_add(lifetime)
            && cache.len() < MAX_CACHED_RESPONSES
        {
            cache.insert((*key).to_owned(), (expiry, secrets.clone()));
        }
        Ok(secrets)
    }

    fn run_lock(&self, image: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut runs = lock(&self.runs);
        runs.retain(|_, run| run.strong_count() > 0);
        let run = runs.get(image).and_then(Weak::upgrade).unwrap_or_default();
        runs.insert(image.to_owned(), Arc::downgrade(&run));
        run
    }

    async fn run(&self, image: &str) -> io::Result<serde_json::Value> {
        let mut child = tokio::process::Command::new(&self.program)
            .args(self.args.iter().flatten())
            .envs(
                self.env
                    .iter()
                    .flatten()
                    .map(|variable| (&variable.name, variable.value.expose())),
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Hangs for the repository `slow`, and otherwise returns a credential for the image.
    const PLUGIN: &str = r#"grep -q slow && exec sleep 60
        echo '{"cacheKeyType": "Image", "auth": {"registry.example": {"username": "u", "password": "p"}}}'"#;

    #[tokio::test]
    async fn a_hung_run_delays_no_other_image() {
        let provider = serde_json::json!({
            "name": "/bin/sh", "args": ["-c", PLUGIN], "matchImages": ["registry.example"],
            "defaultCacheDuration": "1h", "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
        });
        let provider: Provider = serde_json::from_value(provider).unwrap();
        let image = |name| Reference::parse(&format!("registry.example/{name}")).unwrap();
        provider.credentials(&image("cached")).await.unwrap();

        let others = async {
            for name in ["cached", "uncached"] {
                let secrets = provider.credentials(&image(name)).await.unwrap();
                assert_eq!(secrets.matching(&image(name)).len(), 1);
            }
        };
        let slow = image("slow");
        tokio::select! {
            biased;
            _ = provider.credentials(&slow) => panic!("the other images waited for the hung run"),
            () = others => {}
        }
    }
}
