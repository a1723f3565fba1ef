//! OCI image configuration.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The fields of an OCI image config that are used to create a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageConfig {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// Environment variables as `NAME=value`.
    pub env: Vec<String>,
    /// The user that the container runs as, exactly as the image config specifies it: `user`, `uid`, `user:group`,
    /// `uid:gid`, or empty.
    pub user: String,
    /// The working directory. Empty means `/`.
    pub working_dir: String,
    /// Exposed ports, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Container paths that the image declares as volumes, for example with the Dockerfile `VOLUME` instruction.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// The stop signal, such as `SIGQUIT` or `3`. Empty if unset.
    pub stop_signal: String,
    pub labels: BTreeMap<String, String>,
}

/// An OCI or Docker image config, in the JSON format in which registries serve it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConfigFile {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default)]
    pub config: Option<ConfigSection>,
    pub rootfs: RootFs,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ConfigSection {
    pub entrypoint: Option<Vec<String>>,
    pub cmd: Option<Vec<String>>,
    pub env: Option<Vec<String>>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    pub volumes: Option<BTreeMap<String, serde_json::Value>>,
    pub stop_signal: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RootFs {
    #[serde(rename = "type", default)]
    pub kind: String,
    /// Digests of the uncompressed layer archives, base layer first.
    #[serde(default)]
    pub diff_ids: Vec<String>,
}

impl ConfigFile {
    pub fn image_config(&self) -> ImageConfig {
        let empty = ConfigSection::default();
        let section = self.config.as_ref().unwrap_or(&empty);
        let names = |table: &Option<BTreeMap<String, serde_json::Value>>| -> Vec<String> {
            table
                .iter()
                .flatten()
                .map(|(name, _)| name.clone())
                .collect()
        };
        ImageConfig {
            entrypoint: section.entrypoint.clone().unwrap_or_default(),
            cmd: section.cmd.clone().unwrap_or_default(),
            env: section.env.clone().unwrap_or_default(),
            user: section.user.clone().unwrap_or_default(),
            working_dir: section.working_dir.clone().unwrap_or_default(),
            exposed_ports: names(&section.exposed_ports),
            volumes: names(&section.volumes),
            stop_signal: section.stop_signal.clone().unwrap_or_default(),
            labels: section.labels.clone().unwrap_or_default(),
        }
    }

    /// Creates the config file for a locally built image.
    pub fn from_image_config(config: &ImageConfig, diff_ids: Vec<String>) -> Self {
        let list = |items: &[String]| (!items.is_empty()).then(|| items.to_vec());
        let text = |item: &str| (!item.is_empty()).then(|| item.to_string());
        let table = |names: &[String]| {
            let entry = |name: &String| (name.clone(), serde_json::json!({}));
            (!names.is_empty()).then(|| names.iter().map(entry).collect())
        };
        ConfigFile {
            architecture: architecture().to_string(),
            os: "linux".to_string(),
            config: Some(ConfigSection {
                entrypoint: list(&config.entrypoint),
                cmd: list(&config.cmd),
                env: list(&config.env),
                user: text(&config.user),
                working_dir: text(&config.working_dir),
                exposed_ports: table(&config.exposed_ports),
                volumes: table(&config.volumes),
                stop_signal: text(&config.stop_signal),
                labels: (!config.labels.is_empty()).then(|| config.labels.clone()),
            }),
            rootfs: RootFs {
                kind: "layers".to_string(),
                diff_ids,
            },
        }
    }
}

/// Returns the host's CPU architecture as a `GOARCH` value, which is what images use.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}
