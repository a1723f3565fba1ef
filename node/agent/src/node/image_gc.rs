//! Image garbage collection: removes unused images when disk usage exceeds the kubelet's threshold.

use crate::context::NodeContext;
use crate::context::pod_index::PodIndex;
use crate::host::checkpoint::PodDirectory;
use crate::host::machine;
use crate::images::Images;
use crate::volumes::image;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trireme_container::Runtime;
use trireme_node_lifecycle::EventType;

/// Interval between checks: the kubelet's `ImageGCPeriod`.
const GC_INTERVAL: Duration = Duration::from_secs(300);
/// Disk usage, in percent, at which unused images are removed.
const HIGH_THRESHOLD_PERCENT: u64 = 85;

/// The subsystems that image garbage collection needs: the image store, and the pods and containers whose images must
/// be kept.
pub(crate) struct ImageGc {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub runtime: Runtime,
    pub images: Arc<Images>,
}

fn used_percent(free: u64, total: u64) -> u64 {
    if total == 0 {
        return 0;
    }
    100 - free.min(total).saturating_mul(100) / total
}

/// Returns the images and layers that containers use or are about to use.
fn in_use(gc: &ImageGc) -> (BTreeSet<String>, BTreeSet<PathBuf>) {
    let mut names = BTreeSet::new();
    let mut layers = BTreeSet::new();
    for handle in gc.pods.all() {
        let snapshot = handle.snapshot.borrow().clone();
        for found in trireme_node_lifecycle::containers(&snapshot.pod) {
            names.extend(found.container.image);
        }
        let uid = snapshot.pod.metadata.uid.as_deref().unwrap_or_default();
        let directory = PodDirectory::new(&gc.context.config.data, uid);
        for (volume, source) in image::all(&snapshot.pod) {
            names.extend(source.reference.clone());
            layers.extend(image::layers(&directory, volume).unwrap_or_default());
        }
        for record in snapshot.runtime.containers.values() {
            if let Some((reference, id)) = &record.running_image {
                names.insert(reference.clone());
                names.insert(id.clone());
            }
        }
    }
    for container in gc.runtime.list().unwrap_or_default() {
        layers.extend(container.spec.layers);
    }
    (names, layers)
}

/// Checks disk usage periodically and removes unused images, until `shutdown`.
pub(crate) async fn run(gc: Arc<ImageGc>, shutdown: CancellationToken) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(GC_INTERVAL) => {}
            () = shutdown.cancelled() => return,
        }
        let Some((available, total)) = machine::disk_bytes(&gc.context.config.data) else {
            continue;
        };
        if used_percent(available, total) < HIGH_THRESHOLD_PERCENT {
            continue;
        }
        if remove_unused_images(&gc).await == Some(0) {
            let message = format!(
                "Disk usage is over {HIGH_THRESHOLD_PERCENT}% and no image can be removed: all images are in use"
            );
            let reason = "FreeDiskSpaceFailed";
            let name = &gc.context.config.name;
            gc.context
                .events
                .node(name, EventType::Warning, reason, message);
        }
    }
}

/// Removes the unused images. Returns the number of bytes freed.
pub(crate) async fn remove_unused_images(gc: &ImageGc) -> Option<u64> {
    let (names, layers) = in_use(gc);
    match gc.images.collect(&names, &layers).await {
        Ok(freed) => {
            tracing::info!(freed_bytes = freed, "removed unused images");
            Some(freed)
        }
        Err(error) => {
            tracing::warn!(error = error.to_string(), "failed to remove unused images");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::used_percent;

    #[test]
    fn disk_use_is_a_percentage() {
        assert_eq!(used_percent(15, 100), 85);
        assert_eq!(used_percent(0, 0), 0);
        assert_eq!(used_percent(200, 100), 0);
    }
}
