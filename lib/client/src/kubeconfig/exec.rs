//! Exec credential plugins (`client.authentication.k8s.io`, KEP-541).

use std::io::{ErrorKind, IsTerminal};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Command;

use super::KubeconfigError;
use super::file::{self, Cluster, Entry, Exec, User};

const V1: &str = "client.authentication.k8s.io/v1";
const V1BETA1: &str = "client.authentication.k8s.io/v1beta1";
const KIND: &str = "ExecCredential";
/// Name of an entry in the `extensions` of a kubeconfig cluster. The entry's value is passed to the exec credential
/// plugin as `spec.cluster.config`.
const CLUSTER_EXTENSION: &str = "client.authentication.k8s.io/exec";

/// Timeout for a plugin, which may wait for the user to log in through a browser.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Limit on a plugin's output. A certificate chain with its key takes a few KiB.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum InteractiveMode {
    Never,
    IfAvailable,
    Always,
}

/// An exec credential plugin, built from the validated `exec` section of a kubeconfig user.
pub(super) struct Plugin {
    /// Description of the kubeconfig user, for error messages.
    entry: String,
    command: PathBuf,
    exec: Exec,
    mode: InteractiveMode,
    /// The cluster information that the plugin receives in the ExecCredential's `spec.cluster`. It is present only if
    /// the kubeconfig sets `provideClusterInfo`.
    cluster: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ExecCredential {
    api_version: String,
    kind: String,
    status: ExecCredentialStatus,
}

/// The `status` of the ExecCredential that a plugin prints.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ExecCredentialStatus {
    pub token: String,
    /// The certificate as plain PEM, not base64-encoded like the kubeconfig field of the same name.
    pub client_certificate_data: String,
    pub client_key_data: String,
    #[serde(deserialize_with = "timestamp")]
    pub expiration_timestamp: Option<SystemTime>,
}

fn timestamp<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<SystemTime>, D::Error> {
    let parsed = String::deserialize(deserializer)?.parse::<jiff::Timestamp>();
    let invalid = |error| D::Error::custom(format!("expirationTimestamp: {error}"));
    Ok(Some(parsed.map_err(invalid)?.into()))
}

impl Plugin {
    pub fn new(
        entry: &Entry<User>,
        exec: &Exec,
        cluster: &Cluster,
        ca_pem: Option<&str>,
    ) -> Result<Plugin, KubeconfigError> {
        let version = exec.api_version.as_str();
        if ![V1, V1BETA1].contains(&version) {
            return Err(entry.invalid(format!(
                "exec.apiVersion {version:?} is neither {V1} nor {V1BETA1}"
            )));
        }

        if exec.command.is_empty() {
            return Err(entry.invalid("exec.command is not set"));
        }
        if exec.env.iter().any(|variable| variable.name.is_empty()) {
            return Err(entry.invalid("exec.env has a variable without a name"));
        }

        let mode = match exec.interactive_mode.as_str() {
            "Never" => InteractiveMode::Never,
            "IfAvailable" => InteractiveMode::IfAvailable,
            "Always" => InteractiveMode::Always,
            "" if version == V1BETA1 => InteractiveMode::IfAvailable,
            _ => {
                return Err(
                    entry.invalid("exec.interactiveMode must be Never, IfAvailable or Always")
                );
            }
        };
        Ok(Plugin {
            entry: entry.label.clone(),
            // A command that contains a slash is resolved relative to the kubeconfig's directory. Any other command is
            // looked up in `PATH`.
            command: match exec.command.contains('/') {
                true => entry.resolve(&exec.command),
                false => PathBuf::from(&exec.command),
            },
            exec: exec.clone(),
            mode,
            cluster: exec
                .provide_cluster_info
                .then(|| cluster_info(cluster, ca_pem)),
        })
    }

    /// Runs the plugin and returns the credential that it prints.
    pub async fn run(&self) -> Result<ExecCredentialStatus, KubeconfigError> {
        let seconds = PLUGIN_TIMEOUT.as_secs();
        let output = tokio::time::timeout(PLUGIN_TIMEOUT, self.output()).await;
        let output = output.map_err(|_| self.failed(format!("timed out after {seconds} s")))??;
        let text = file::decode_text(output).map_err(|_| self.failed("printed invalid UTF-8"))?;
        let credential: ExecCredential = file::parse(&text)
            .map_err(|error| self.failed(format!("printed an invalid {KIND}: {error}")))?;
        let version = &credential.api_version;
        let kind = &credential.kind;
        if kind != KIND || *version != self.exec.api_version {
            return Err(self.failed(format!(
                "printed kind {kind:?} with apiVersion {version:?}; expected {KIND} with {}",
                self.exec.api_version
            )));
        }
        let issued = credential.status;
        if issued.client_certificate_data.is_empty() != issued.client_key_data.is_empty() {
            return Err(self.failed(
                "returned a client certificate without its key, or a key without its certificate",
            ));
        }
        if issued.token.is_empty() && issued.client_certificate_data.is_empty() {
            return Err(self.failed("returned neither a token nor a client certificate"));
        }
        Ok(issued)
    }

    async fn output(&self) -> Result<Vec<u8>, KubeconfigError> {
        let interactive = self.mode != InteractiveMode::Never && std::io::stdin().is_terminal();
        if self.mode == InteractiveMode::Always && !interactive {
            return Err(
                self.failed("has interactiveMode Always, but standard input is not a terminal")
            );
        }

        let mut info = json!({
            "apiVersion": self.exec.api_version,
            "kind": KIND,
            "spec": {"interactive": interactive},
        });
        if let Some(cluster) = &self.cluster {
            info["spec"]["cluster"] = cluster.clone();
        }

        let spawned = Command::new(&self.command)
            .args(&self.exec.args)
            .envs(
                self.exec
                    .env
                    .iter()
                    .map(|variable| (&variable.name, &variable.value)),
            )
            .env("KUBERNETES_EXEC_INFO", info.to_string())
            .stdin(match interactive {
                true => Stdio::inherit(),
                false => Stdio::null(),
            })
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let mut child = spawned.map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                self.failed(format!("was not found\n{}", self.exec.install_hint).trim_end())
            }
            _ => self.failed(format!("failed to start: {error}")),
        })?;

        let failed = |error| self.failed(format!("failed: {error}"));
        let mut output = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            let mut stdout = stdout.take(MAX_OUTPUT_BYTES + 1);
            stdout.read_to_end(&mut output).await.map_err(failed)?;
        }

        if output.len() as u64 > MAX_OUTPUT_BYTES {
            return Err(self.failed(format!("printed more than {MAX_OUTPUT_BYTES} bytes")));
        }
        let status = child.wait().await.map_err(failed)?;
        match status.success() {
            true => Ok(output),
            false => Err(self.failed(format!("failed with {status}"))),
        }
    }

    fn failed(&self, cause: impl Into<String>) -> KubeconfigError {
        KubeconfigError::Exec {
            entry: self.entry.clone(),
            command: self.command.clone(),
            cause: cause.into(),
        }
    }
}

fn cluster_info(cluster: &Cluster, ca_pem: Option<&str>) -> Value {
    let mut extensions = cluster.extensions.iter();
    let extension = extensions.find(|extension| extension["name"] == CLUSTER_EXTENSION);
    let mut info = json!({
        "server": cluster.server,
        "config": extension.map(|extension| &extension["extension"]),
    });
    if !cluster.tls_server_name.is_empty() {
        info["tls-server-name"] = cluster.tls_server_name.as_str().into();
    }
    if cluster.insecure_skip_tls_verify {
        info["insecure-skip-tls-verify"] = true.into();
    }
    if cluster.disable_compression {
        info["disable-compression"] = true.into();
    }
    if let Some(pem) = ca_pem {
        info["certificate-authority-data"] = STANDARD.encode(pem).into();
    }
    info
}
