//! Drivers that want to be asked again for what they have mounted, because its content changes: certificates, say.

use super::{Order, declared};
use crate::context::pod_index::PodSeen;
use crate::host::checkpoint::PodDirectory;
use crate::volumes::VolumeManager;
use crate::volumes::remote::{Entry, Remote};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The kubelet's, when it looks after a pod.
const PERIOD: Duration = Duration::from_secs(60);

/// Asks once a minute, until `shutdown`.
pub(crate) async fn keep(manager: Arc<VolumeManager>, shutdown: CancellationToken) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(PERIOD) => {}
            () = shutdown.cancelled() => return,
        }
        let pods = manager.pods.all().into_iter();
        let pods = pods.map(|handle| handle.seen.borrow().clone());
        let renewed = pods.map(|seen| renew(&manager, seen));
        tokio::select! {
            _ = join_all(renewed) => {}
            () = shutdown.cancelled() => return,
        }
    }
}

async fn renew(manager: &VolumeManager, seen: PodSeen) {
    let uid = seen.pod.metadata.uid.as_deref().unwrap_or_default();
    let directory = PodDirectory::new(&manager.context.config.data, uid);
    if seen.runtime.termination.is_some() {
        return;
    }
    for (name, entry) in Entry::all(&directory) {
        let Remote::Driver(volume) = &entry.record.remote else {
            continue;
        };
        if !entry.record.renewed || !entry.record.is_mounted() {
            continue;
        }
        let place = entry.record.remote.place(&directory);
        let renewed = async {
            let declared = declared(manager, &volume.driver).await?;
            let order = Order {
                manager,
                pod: &seen.pod,
                volume,
                declared: declared.as_ref(),
                place: &place,
            };
            order.renew(&entry).await
        };
        let renewed: Result<(), String> = renewed.await;
        if let Err(error) = renewed {
            tracing::warn!(
                uid,
                volume = name,
                error,
                "a volume's content is not renewed"
            );
        }
    }
}
