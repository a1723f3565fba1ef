//! Waiting until a driver's controller has brought a volume to this node.

use super::Order;
use crate::context::pod_index::PodSeen;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use std::collections::BTreeMap;
use std::time::Duration;
use trireme_model::kinds;
use trireme_model::typed::Typed;
use trireme_model::volumes::{attachment_name, status_name};
use trireme_node_lifecycle::drivers::may_mount;

/// The kubelet's limit. The controller goes on, and the pod's next try finds what it has done.
const LIMIT: Duration = Duration::from_secs(120);

fn name(order: &Order<'_>) -> String {
    let (volume, node) = (order.volume, &order.manager.context.config.name);
    attachment_name(&volume.driver, &volume.handle, node)
}

fn version(node: &Node) -> u64 {
    let version = node.metadata.resource_version.as_deref();
    version.and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn is_ending(seen: &PodSeen) -> bool {
    let runtime = &seen.runtime;
    runtime.gone || runtime.termination.is_some() || seen.pod.metadata.deletion_timestamp.is_some()
}

/// Waits for the volume; answers what the controller says of it to those who mount it.
pub(super) async fn wait(order: &Order<'_>) -> Result<BTreeMap<String, String>, String> {
    let (manager, volume) = (order.manager, order.volume);
    let wanted = status_name(&volume.driver, &volume.handle);
    let (mut told, mut node) = (
        manager.drivers.told.subscribe(),
        manager.context.node.clone(),
    );
    let arrived = async {
        let since = match told.wait_for(|told| told.contains_key(&wanted)).await {
            Ok(told) => told.get(&wanted).copied().unwrap_or_default(),
            Err(_) => return false,
        };
        // What was seen before may be from a time when the volume was somebody else's.
        let is_there = |node: &Node| version(node) >= since && may_mount(node, &wanted);
        let there = node.wait_for(|node| node.as_deref().is_some_and(is_there));
        there.await.is_ok()
    };
    let uid = order.pod.metadata.uid.as_deref().unwrap_or_default();
    let seen = manager.pods.get(uid).map(|handle| handle.seen);
    let ended = async {
        match seen {
            Some(mut seen) => drop(seen.wait_for(is_ending).await),
            None => std::future::pending().await,
        }
    };
    let why = || {
        let (attachment, driver) = (name(order), &volume.driver);
        format!(
            "VolumeAttachment {attachment} waits for the controller of driver {driver} to attach it to this node"
        )
    };
    let waiting = async {
        tokio::select! {
            there = arrived => match there {
                true => Ok(()),
                false => Err("the agent is ending".to_owned()),
            },
            () = ended => Err("the pod is ending".to_owned()),
            () = tokio::time::sleep(LIMIT) => Err(why()),
        }
    };
    order.patiently(waiting, why).await?;
    context(order).await
}

/// What the controller said when it attached the volume.
pub(super) async fn context(order: &Order<'_>) -> Result<BTreeMap<String, String>, String> {
    let name = name(order);
    let failed = |cause: String| format!("failed to read VolumeAttachment {name}: {cause}");
    let kind = kinds::VOLUME_ATTACHMENT;
    let object = order.manager.context.client.get(kind, "", &name).await;
    let attachment = object
        .map_err(|error| failed(error.to_string()))
        .and_then(|it| VolumeAttachment::read(it).map_err(|error| failed(error.to_string())))?;
    if attachment.metadata.deletion_timestamp.is_some() {
        return Err(format!(
            "VolumeAttachment {name}: it is being detached from this node"
        ));
    }
    let status = attachment.status.unwrap_or_default();
    Ok(status.attachment_metadata.unwrap_or_default())
}
