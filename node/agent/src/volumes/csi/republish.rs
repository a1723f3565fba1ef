//! Periodic `NodePublishVolume` calls for CSI drivers that set `requiresRepublish`. Such drivers provide volume content
//! that changes over time, such as certificates.

use super::{MountRequest, driver_spec};
use crate::context::pod_index::PodSnapshot;
use crate::host::checkpoint::PodDirectory;
use crate::volumes::VolumeManager;
use crate::volumes::remote::{Entry, Remote};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Republish interval, the same as the kubelet's pod sync interval.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);

/// Calls `NodePublishVolume` again for the mounted volumes of CSI drivers that set `requiresRepublish`. Repeats once a
/// minute until `shutdown`.
pub(crate) async fn run(manager: Arc<VolumeManager>, shutdown: CancellationToken) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(REPUBLISH_INTERVAL) => {}
            () = shutdown.cancelled() => return,
        }
        let pods = manager.pods.all().into_iter();
        let pods = pods.map(|handle| handle.snapshot.borrow().clone());
        let republished = pods.map(|snapshot| republish_pod(&manager, snapshot));
        tokio::select! {
            _ = join_all(republished) => {}
            () = shutdown.cancelled() => return,
        }
    }
}

async fn republish_pod(manager: &VolumeManager, snapshot: PodSnapshot) {
    let uid = snapshot.pod.metadata.uid.as_deref().unwrap_or_default();
    let directory = PodDirectory::new(&manager.context.config.data, uid);
    if snapshot.runtime.termination.is_some() {
        return;
    }

    for (name, entry) in Entry::all(&directory) {
        let Remote::Driver(volume) = &entry.record.remote else {
            continue;
        };
        if !entry.record.renewed || !entry.record.is_mounted() {
            continue;
        }

        let target = entry.record.remote.target_path(&directory);
        let republished = async {
            let spec = driver_spec(manager, &volume.driver).await?;
            let request = MountRequest {
                manager,
                pod: &snapshot.pod,
                volume,
                driver_spec: spec.as_ref(),
                target: &target,
            };
            request.republish(&entry).await
        };

        if let Err(error) = republished.await {
            tracing::warn!(
                uid,
                volume = name,
                error = error.to_string(),
                "failed to republish a CSI volume"
            );
        }
    }
}
