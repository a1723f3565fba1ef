//! The names and the configuration of Rancher's local-path-provisioner, which k3s bundles. Trireme's provisioner serves its
//! StorageClasses while it is not installed.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use crate::meta;

pub const NAME: &str = "rancher.io/local-path";
pub const DEPLOYMENT: &str = "local-path-provisioner";
pub const CONFIG_MAP: &str = "local-path-config";
/// The namespaces of k3s's installation and of the project's own manifest. A tenant's objects must have no effect.
pub const NAMESPACES: [&str; 2] = ["kube-system", "local-path-storage"];
/// The StorageClass parameter that selects the directory.
pub const NODE_PATH_PARAMETER: &str = "nodePath";

const CONFIG_KEY: &str = "config.json";
const OTHER_NODES: &str = "DEFAULT_PATH_FOR_NON_LISTED_NODES";

/// The content of `config.json`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Config {
    node_path_map: Vec<NodePaths>,
    shared_file_system_path: String,
    storage_class_configs: BTreeMap<String, Config>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct NodePaths {
    node: String,
    paths: Vec<String>,
}

/// Returns true for the ConfigMap that configures the provisioner.
pub fn is_configuration(config_map: &Value) -> bool {
    NAMESPACES.contains(&meta::namespace(config_map)) && meta::name(config_map) == CONFIG_MAP
}

impl Config {
    pub fn from_config_map(config_map: &Value) -> serde_json::Result<Config> {
        let text = config_map["data"][CONFIG_KEY].as_str().unwrap_or("{}");
        let config: Config = serde_json::from_str(text.trim_start_matches('\u{feff}'))?;

        let configs = config.storage_class_configs.values().chain([&config]);
        let relative = configs
            .flat_map(|config| &config.node_path_map)
            .flat_map(|entry| &entry.paths)
            .find(|path| !path.starts_with('/'));
        if let Some(path) = relative {
            return Err(serde::de::Error::custom(format!(
                "the path {path:?} is not absolute"
            )));
        }
        Ok(config)
    }

    /// Returns the directories for a class's volumes on a node. If there are none, the node takes no such volumes.
    pub fn paths(&self, class: &str, node: &str) -> &[String] {
        let config = self.storage_class_configs.get(class).unwrap_or(self);
        let entry_of = |name: &str| config.node_path_map.iter().find(|entry| entry.node == name);
        let entry = entry_of(node).or_else(|| entry_of(OTHER_NODES));
        entry.map_or(&[], |entry| &entry.paths)
    }
}

/// Describes the settings in the ConfigMap that Trireme's provisioner lacks.
pub fn warnings(config_map: &Value) -> Vec<String> {
    let config = match Config::from_config_map(config_map) {
        Ok(config) => config,
        Err(error) => {
            return vec![format!(
                "data[{CONFIG_KEY}] is invalid, so no volume is provisioned: {error}"
            )];
        }
    };
    let mut configs = config.storage_class_configs.values().chain([&config]);
    match configs.any(|config| !config.shared_file_system_path.is_empty()) {
        true => vec![format!(
            "sharedFileSystemPath needs {DEPLOYMENT}; without it, no such volume is provisioned"
        )],
        false => Vec::new(),
    }
}
