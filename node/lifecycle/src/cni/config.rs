//! A network configuration, and the input that each of its plugins gets.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A JSON object.
pub type Object = serde_json::Map<String, Value>;

/// The supported versions of the specification, the oldest first.
const VERSIONS: [&str; 7] = [
    "0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0",
];
/// Each plugin can use up its timeout. Real chains have two to four.
const MAX_PLUGINS: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(
        "the name {0:?} must start with a letter or digit, and contain only those, '_', '.' and '-'"
    )]
    Name(String),
    #[error("cniVersion {0:?} is not one of {all}", all = VERSIONS.join(", "))]
    Version(String),
    #[error("the plugin type {0:?} must be a file name")]
    PluginType(String),
    #[error("plugins must have 1 to {MAX_PLUGINS} entries")]
    PluginCount,
}

/// A network configuration list. The agent checkpoints it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Network {
    pub name: String,
    pub plugins: Vec<Plugin>,
    cni_version: String,
    cni_versions: Vec<String>,
    /// A boolean, or a string in older configurations.
    disable_check: Value,
    #[serde(rename = "disableGC")]
    disable_gc: Value,
}

/// The configuration of one plugin in a chain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plugin {
    /// The name of the executable.
    #[serde(rename = "type")]
    pub name: String,
    #[serde(flatten)]
    settings: Object,
}

impl Network {
    /// Parses a configuration list, or the configuration of a single plugin. `default_name` applies if it has no name.
    pub fn parse(text: &str, default_name: &str) -> Result<Network, ConfigError> {
        let document = Value::Object(serde_json::from_str(text.trim_start_matches('\u{feff}'))?);
        let mut network = Network::deserialize(&document)?;
        if document.get("plugins").is_none() {
            network.plugins.push(Plugin::deserialize(&document)?);
        }
        if network.name.is_empty() {
            default_name.clone_into(&mut network.name);
        }

        network.choose_version()?;
        if !is_file_name(&network.name) {
            return Err(ConfigError::Name(network.name));
        }
        if !(1..=MAX_PLUGINS).contains(&network.plugins.len()) {
            return Err(ConfigError::PluginCount);
        }
        if let Some(name) = network.executables().find(|name| !is_file_name(name)) {
            return Err(ConfigError::PluginType(name.to_owned()));
        }
        Ok(network)
    }

    fn choose_version(&mut self) -> Result<(), ConfigError> {
        let is_offered = |version: &&str| {
            self.cni_version == *version || self.cni_versions.iter().any(|other| other == version)
        };
        self.cni_version = match VERSIONS.into_iter().rfind(is_offered) {
            Some(newest) => newest.to_owned(),
            None if self.cni_version.is_empty() => VERSIONS[0].to_owned(),
            None => return Err(ConfigError::Version(self.cni_version.clone())),
        };
        Ok(())
    }

    /// Returns the names of the plugins.
    pub fn executables(&self) -> impl Iterator<Item = &str> {
        self.plugins.iter().map(|plugin| plugin.name.as_str())
    }

    /// Returns true if DEL gets the result of ADD.
    pub fn deletes_with_result(&self) -> bool {
        self.cni_version.as_str() >= "0.4.0"
    }

    pub fn supports_check(&self) -> bool {
        self.deletes_with_result() && !is_true(&self.disable_check)
    }

    pub fn supports_gc(&self) -> bool {
        self.cni_version.as_str() >= "1.1.0" && !is_true(&self.disable_gc)
    }

    pub fn has_capability(&self, name: &str) -> bool {
        self.plugins
            .iter()
            .any(|plugin| plugin.has_capability(name))
    }

    /// Passes a device of a device plugin to the plugins, under the keys that the SR-IOV and host-device plugins read.
    pub fn set_device(&mut self, id: &str) {
        for plugin in &mut self.plugins {
            for key in ["deviceID", "pciBusID"] {
                plugin.settings.insert(key.to_owned(), id.into());
            }
        }
    }

    /// Adds entries to `args.cni` of each plugin.
    pub fn add_args(&mut self, args: &Object) {
        for plugin in &mut self.plugins {
            for (key, value) in args {
                let existing = as_object(plugin.settings.entry("args").or_insert(Value::Null));
                as_object(&mut existing["cni"])[key] = value.clone();
            }
        }
    }

    /// Returns the standard input of a plugin. It gets only those capability arguments that it declares.
    pub fn request(
        &self,
        plugin: &Plugin,
        capability_args: &Object,
        previous_result: Option<&Value>,
    ) -> Value {
        let mut request = Value::Object(plugin.settings.clone());
        request["type"] = plugin.name.as_str().into();
        request["name"] = self.name.as_str().into();
        request["cniVersion"] = self.cni_version.as_str().into();

        let mut runtime_config = capability_args.clone();
        runtime_config.retain(|name, _| plugin.has_capability(name));
        if !runtime_config.is_empty() {
            request["runtimeConfig"] = runtime_config.into();
        }
        if let Some(result) = previous_result {
            request["prevResult"] = result.clone();
        }
        request
    }
}

impl Plugin {
    fn has_capability(&self, name: &str) -> bool {
        self.settings
            .get("capabilities")
            .is_some_and(|declared| declared[name] == true)
    }
}

/// Replaces a value of another type with an empty object.
fn as_object(value: &mut Value) -> &mut Value {
    if !value.is_object() {
        *value = Object::new().into();
    }
    value
}

fn is_true(value: &Value) -> bool {
    *value == true
        || value
            .as_str()
            .is_some_and(|text| text.eq_ignore_ascii_case("true"))
}

pub(super) fn is_file_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}
