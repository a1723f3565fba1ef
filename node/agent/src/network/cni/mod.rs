//! CNI plugins: an external primary network, and secondary networks with the API of Multus.

pub(crate) mod attachments;
mod config_files;
pub(crate) mod error;
pub(crate) mod maintenance;
pub(crate) mod plan;
mod plugin;
mod record;
mod setup;

use futures_util::future::BoxFuture;
use std::path::Path;
use trireme_network::NetworkError;

/// Calls DEL for all pods of a stopped node, whose data directory is `data`. Returns a message for each failure.
pub fn remove_cni_attachments(data: &Path) -> BoxFuture<'static, Vec<String>> {
    let attachments = attachments::Attachments::open(data);
    attachments.keep_only(&Default::default());
    Box::pin(async move {
        let mut errors = attachments.retry_deletions().await;
        errors.extend(attachments.release_namespaces().err().map(Into::into));
        errors.iter().map(ToString::to_string).collect()
    })
}

/// Unmounts the network namespaces that a stopped node has passed to its plugins.
pub fn release_cni_namespaces(data: &Path) -> Result<(), NetworkError> {
    attachments::Attachments::open(data).release_namespaces()
}
