//! RuntimeClass support: finds the OCI runtime of a pod's handler.

use crate::config::RuntimeHandlers;
use crate::mesh::intercept;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;
use std::path::PathBuf;
use trireme_client::Client;
use trireme_container::Handler;
use trireme_model::kinds;

/// The handlers that select libcontainer, unless the configuration gives them a binary.
const BUILT_IN: [&str; 2] = ["runc", "youki"];
/// The handlers that exist whenever their binary is installed.
const DETECTED: [(&str, &str); 4] = [
    ("crun", "crun"),
    ("nvidia", "nvidia-container-runtime"),
    ("nvidia-cdi", "nvidia-container-runtime.cdi"),
    ("runsc", "runsc"),
];
/// NVIDIA's GPU Operator installs the container toolkit here, outside `PATH`.
const NVIDIA_DIRECTORY: &str = "/usr/local/nvidia/toolkit";

/// The reason that a pod's RuntimeClass cannot be used on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RuntimeClassError {
    #[error("failed to read RuntimeClass {name:?}: {cause}")]
    Read {
        name: String,
        cause: trireme_client::Error,
    },
    #[error("failed to get sandbox runtime: no runtime for {0:?} is configured")]
    UnknownHandler(String),
    #[error("failed to get sandbox runtime: the binary {} of {:?} does not exist", .0.path.display(), .0.name)]
    MissingBinary(Handler),
    #[error("the runtime handler {handler:?} does not support {feature}")]
    Unsupported {
        handler: String,
        feature: &'static str,
    },
}

impl RuntimeHandlers {
    /// Returns the node's handlers. The empty name is the default, and a handler without a binary is libcontainer.
    pub(crate) fn all(&self) -> BTreeMap<String, Option<Handler>> {
        let configured = self.binaries.keys().map(String::as_str);
        let names = [""]
            .into_iter()
            .chain(BUILT_IN)
            .chain(DETECTED.map(|(name, _)| name))
            .chain(configured);
        names
            .filter_map(|name| Some((name.to_owned(), self.find(name).ok()?)))
            .collect()
    }

    /// Returns true if a handler is built in, is configured, or would be detected.
    pub fn knows(&self, name: &str) -> bool {
        BUILT_IN.contains(&name)
            || self.binaries.contains_key(name)
            || DETECTED.iter().any(|(known, _)| *known == name)
    }

    fn find(&self, name: &str) -> Result<Option<Handler>, RuntimeClassError> {
        let name = if name.is_empty() { &self.default } else { name };
        let Some(path) = self.binaries.get(name).cloned().or_else(|| detect(name)) else {
            return match name.is_empty() || BUILT_IN.contains(&name) {
                true => Ok(None),
                false => Err(RuntimeClassError::UnknownHandler(name.to_owned())),
            };
        };

        let handler = Handler {
            name: name.to_owned(),
            path,
        };
        match handler.path.is_file() {
            true => Ok(Some(handler)),
            false => Err(RuntimeClassError::MissingBinary(handler)),
        }
    }
}

fn detect(name: &str) -> Option<PathBuf> {
    let (_, binary) = DETECTED.iter().find(|(known, _)| *known == name)?;
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
        .chain([NVIDIA_DIRECTORY.into()])
        .map(|directory| directory.join(binary))
        .find(|path| path.is_absolute() && path.is_file())
}

/// Returns the OCI runtime of a pod, or `None` for libcontainer.
pub(crate) async fn handler(
    client: &Client,
    handlers: &RuntimeHandlers,
    pod: &Pod,
) -> Result<Option<Handler>, RuntimeClassError> {
    let spec = pod.spec.as_ref();
    let class = match spec.and_then(|spec| spec.runtime_class_name.as_deref()) {
        None | Some("") => serde_json::Value::Null,
        Some(name) => client
            .get(kinds::RUNTIME_CLASS, "", name)
            .await
            .map_err(|cause| RuntimeClassError::Read {
                name: name.to_owned(),
                cause,
            })?,
    };
    let Some(handler) = handlers.find(class["handler"].as_str().unwrap_or_default())? else {
        return Ok(None);
    };

    let feature = if spec.and_then(|spec| spec.host_users) == Some(false) {
        "user namespaces"
    } else if handler.is_gvisor() && intercept::is_intercepted(pod) {
        // The rules exempt the sidecar by its UID, but all of gVisor's sockets belong to root.
        "mesh sidecars; use ambient mode"
    } else {
        return Ok(Some(handler));
    };
    Err(RuntimeClassError::Unsupported {
        handler: handler.name,
        feature,
    })
}
