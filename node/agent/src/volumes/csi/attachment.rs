//! Waits until a volume is attached to this node.

use super::MountRequest;
use super::error::{CsiError, ReadError};
use super::registration::refresh_node_info;
use crate::context::mailbox::PodMessage;
use crate::context::pod_index::PodSnapshot;
use crate::volumes::VolumeManager;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use std::collections::BTreeMap;
use std::time::Duration;
use trireme_model::kinds;
use trireme_model::typed::Typed;
use trireme_model::volumes::{attachment_name, status_name};
use trireme_node_lifecycle::Report;
use trireme_node_lifecycle::csi::{CsiVolume, exceeds_attach_limit, may_mount};

/// How long to wait for a volume to be attached, as in the kubelet. After the timeout, the CSI controller continues to
/// attach the volume, so the pod's next mount attempt may find the volume attached.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);

fn name(request: &MountRequest<'_>) -> String {
    let volume = request.volume;
    let node = &request.manager.context.config.name;
    attachment_name(&volume.driver, &volume.handle, node)
}

fn version(node: &Node) -> u64 {
    let version = node.metadata.resource_version.as_deref();
    version.and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn is_terminating(snapshot: &PodSnapshot) -> bool {
    let runtime = &snapshot.runtime;
    runtime.gone
        || runtime.termination.is_some()
        || snapshot.pod.metadata.deletion_timestamp.is_some()
}

/// Waits until a CSI volume is attached to this node. Returns the attachment metadata that must be passed to the driver
/// as `publish_context`.
pub(super) async fn wait(request: &MountRequest<'_>) -> Result<BTreeMap<String, String>, CsiError> {
    let CsiVolume { driver, handle, .. } = request.volume;
    let waiting = wait_until_attached(request.manager, request.pod, driver, handle);
    let describe = || not_attached(request.manager, driver, handle).to_string();
    let waited = request.warn_if_slow(waiting, describe).await;
    if matches!(waited, Err(CsiError::NotAttached { .. })) {
        let uid = request.pod.metadata.uid.as_deref().unwrap_or_default();
        reject_pod_if_over_limit(request, uid).await;
    }
    waited?;
    publish_context(request).await
}

fn not_attached(manager: &VolumeManager, driver: &str, handle: &str) -> CsiError {
    CsiError::NotAttached {
        driver: driver.to_owned(),
        attachment: attachment_name(driver, handle, &manager.context.config.name),
    }
}

/// Waits until the Node lists a volume both as in use and as attached.
pub(in crate::volumes) async fn wait_until_attached(
    manager: &VolumeManager,
    pod: &Pod,
    driver: &str,
    handle: &str,
) -> Result<(), CsiError> {
    let volume_name = status_name(driver, handle);
    let mut reported = manager.drivers.reported.subscribe();
    let mut node = manager.context.node.clone();
    let attach_completed = async {
        let since = match reported
            .wait_for(|reported| reported.contains_key(&volume_name))
            .await
        {
            Ok(reported) => reported.get(&volume_name).copied().unwrap_or_default(),
            Err(_) => return false,
        };
        // `since` is the resource version at which the Node first listed the volume in `volumesInUse`. Ignore older
        // versions of the Node, because they may list an attachment from an earlier use of the volume.
        let is_attached = |node: &Node| version(node) >= since && may_mount(node, &volume_name);
        let attached = node.wait_for(|node| node.as_deref().is_some_and(is_attached));
        attached.await.is_ok()
    };

    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let snapshot = manager.pods.get(uid).map(|handle| handle.snapshot);
    let terminating = async {
        match snapshot {
            Some(mut snapshot) => drop(snapshot.wait_for(is_terminating).await),
            None => std::future::pending().await,
        }
    };

    tokio::select! {
        attached = attach_completed => match attached {
            true => Ok(()),
            false => Err(CsiError::ShuttingDown),
        },
        () = terminating => Err(CsiError::PodTerminating),
        () = tokio::time::sleep(ATTACH_TIMEOUT) => Err(not_attached(manager, driver, handle)),
    }
}

/// Fails the pod and refreshes the CSINode object if the node cannot attach another volume (KEP-4876).
async fn reject_pod_if_over_limit(request: &MountRequest<'_>, uid: &str) {
    let Ok(attachment) = read(request).await else {
        return;
    };
    if !exceeds_attach_limit(&attachment, request.driver_spec) {
        return;
    }

    let driver = request.volume.driver.as_str();
    if let Err(error) = refresh_node_info(request.manager, driver).await {
        tracing::warn!(driver, %error, "failed to refresh the volume limit of a CSI driver");
    }
    let report = Report::AttachLimitExceeded(request.volume.name.clone());
    request
        .manager
        .pods
        .send(uid, PodMessage::report(report))
        .await;
}

async fn read(request: &MountRequest<'_>) -> Result<VolumeAttachment, CsiError> {
    let name = name(request);
    let failed = |cause| CsiError::ReadAttachment {
        name: name.clone(),
        cause,
    };
    let kind = kinds::VOLUME_ATTACHMENT;
    let object = request.manager.context.client.get(kind, "", &name).await;
    let object = object.map_err(|error| failed(ReadError::Api(error)))?;
    VolumeAttachment::read(object).map_err(|error| failed(ReadError::Decode(error)))
}

/// Returns the publish context: the VolumeAttachment's `attachmentMetadata`.
pub(super) async fn publish_context(
    request: &MountRequest<'_>,
) -> Result<BTreeMap<String, String>, CsiError> {
    let attachment = read(request).await?;
    if attachment.metadata.deletion_timestamp.is_some() {
        return Err(CsiError::Detaching(name(request)));
    }
    let status = attachment.status.unwrap_or_default();
    Ok(status.attachment_metadata.unwrap_or_default())
}
