//! Watches the namespaces that are labelled for ambient mode. A node is not authorized to see any other namespaces.

use super::{Ambient, enrollment};
use crate::context::mailbox::PodMessage;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeSet;
use std::time::Duration;
use trireme_client::{Change, Error, Informer, InformerOptions, ListOptions};
use trireme_model::ambient::{AMBIENT, LABEL};
use trireme_model::{kinds, meta};

pub(super) const FILE: &str = "namespaces.json";
/// Delay before retrying a failed list.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

fn selector() -> String {
    format!("{LABEL}={AMBIENT}")
}

async fn list(ambient: &Ambient) -> Result<BTreeSet<String>, Error> {
    let options = ListOptions {
        label_selector: selector(),
        ..ListOptions::default()
    };
    let list = ambient
        .context
        .client
        .list(kinds::NAMESPACE, &options)
        .await?;
    Ok(list
        .items
        .iter()
        .map(|namespace| meta::name(namespace).to_owned())
        .collect())
}

/// Lists the ambient mode namespaces, retrying until the request succeeds. The request fails while the API servers run
/// the first Trireme release, which does not authorize nodes to list namespaces.
async fn list_with_retry(ambient: &Ambient) -> BTreeSet<String> {
    loop {
        match list(ambient).await {
            Ok(names) => return names,
            Err(error) => tracing::debug!(%error, "failed to list the ambient mode namespaces"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Queries the API server and returns true if the pod's namespace has the ambient mode label. Used when the node's
/// cache, which may be stale, does not list the namespace.
pub(super) async fn is_labelled_on_server(ambient: &Ambient, pod: &Pod) -> bool {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    list_with_retry(ambient).await.contains(namespace)
}

pub(super) async fn watch_namespaces(ambient: &Ambient) {
    list_with_retry(ambient).await;
    let options = InformerOptions {
        label_selector: selector(),
        ..InformerOptions::default()
    };
    let (_informer, mut changes) =
        Informer::start(ambient.context.client.clone(), kinds::NAMESPACE, options);
    let mut names = BTreeSet::new();
    let mut is_complete = false;
    while let Some(change) = changes.recv().await {
        match change {
            Change::Upsert(namespace) => drop(names.insert(meta::name(&namespace).to_owned())),
            Change::Delete(namespace) => drop(names.remove(meta::name(&namespace))),
            Change::Progress { .. } => is_complete = true,
        }
        if is_complete && *ambient.namespaces.borrow() != names {
            apply(ambient, &names).await;
        }
    }
}

async fn apply(ambient: &Ambient, names: &BTreeSet<String>) {
    let directory = &ambient.directory;
    let written = enrollment::create_private_dir(directory).and_then(|()| {
        trireme_atomic_file::replace(&directory.join(FILE), &serde_json::to_vec(names)?)
    });
    if let Err(error) = written {
        tracing::warn!(%error, "failed to checkpoint the ambient mode namespaces");
    }
    let before = ambient.namespaces.send_replace(names.clone());
    for handle in ambient.pods.all() {
        let namespace = handle.snapshot.borrow().pod.metadata.namespace.clone();
        if namespace
            .is_some_and(|namespace| before.contains(&namespace) != names.contains(&namespace))
        {
            // Sending fails only if the worker has just exited.
            let _ = handle.mailbox.send(PodMessage::MeshChanged).await;
        }
    }
}
