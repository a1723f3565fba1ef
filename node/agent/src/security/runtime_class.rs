//! Runtime classes: which of them this node can run.

use trireme_client::Client;
use trireme_model::kinds;

/// What nodes elsewhere call the ordinary way to run containers, which is the only one here.
pub(crate) const HANDLERS: [&str; 3] = ["", "runc", "youki"];

/// Refuses a pod of a class that asks for another way. The class was there when the pod was made.
pub(crate) async fn check(client: &Client, class: &str) -> Result<(), String> {
    if class.is_empty() {
        return Ok(());
    }
    let found = client.get(kinds::RUNTIME_CLASS, "", class).await;
    let found = found.map_err(|error| format!("failed to read RuntimeClass {class:?}: {error}"))?;
    let handler = found["handler"].as_str().unwrap_or_default();
    match HANDLERS.contains(&handler) {
        true => Ok(()),
        false => Err(format!(
            "failed to get sandbox runtime: no runtime for {handler:?} is configured"
        )),
    }
}
