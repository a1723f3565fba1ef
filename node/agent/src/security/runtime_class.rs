//! RuntimeClass support: checks that this node has the class's handler.

use trireme_client::Client;
use trireme_model::kinds;

/// The RuntimeClass handler names that this node accepts. They all select the default container runtime, which is the
/// only runtime on the node.
pub(crate) const HANDLERS: [&str; 3] = ["", "runc", "youki"];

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
}

/// Fails if the pod's RuntimeClass has an unsupported handler. Admission has already checked that the class existed
/// when the pod was created.
pub(crate) async fn check(client: &Client, class: &str) -> Result<(), RuntimeClassError> {
    if class.is_empty() {
        return Ok(());
    }
    let found = client.get(kinds::RUNTIME_CLASS, "", class).await;
    let found = found.map_err(|cause| RuntimeClassError::Read {
        name: class.to_owned(),
        cause,
    })?;
    let handler = found["handler"].as_str().unwrap_or_default();
    match HANDLERS.contains(&handler) {
        true => Ok(()),
        false => Err(RuntimeClassError::UnknownHandler(handler.to_owned())),
    }
}
