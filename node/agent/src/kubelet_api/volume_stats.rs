//! The `kubelet_volume_stats_*` metrics: the usage of the file systems of mounted PersistentVolumeClaims.

use crate::context::pod_index::PodIndex;
use crate::host::checkpoint::PodDirectory;
use crate::volumes::{self, claim};
use futures_util::future::join_all;
use rustix::fs::{StatVfs, statvfs};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use trireme_metrics::{Encoder, Labels, Metric, MetricType};
use trireme_model::volumes::claim_of;
use trireme_sync::lock;

/// A volume that does not respond in this time is omitted. Prometheus' default scrape timeout is 10 s.
const STAT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct VolumeStats {
    /// One permit for each path that is being measured, so that a hung file system blocks only one thread.
    permits: Mutex<BTreeMap<PathBuf, Arc<Semaphore>>>,
}

impl VolumeStats {
    pub async fn encode(&self, data: &Path, pods: &PodIndex, encoder: &mut Encoder<'_>) {
        encode_counts(pods, encoder);
        let measure = |(labels, path)| async move {
            Some((
                labels,
                self.run_blocking(path, |path| statvfs(path).ok()).await?,
            ))
        };
        let measured = join_all(mounted_claims(data, pods).into_iter().map(measure)).await;
        let mut gauge = |name: &str, help: &str, value: fn(&StatVfs) -> u64| {
            let mut family = encoder.family(name, MetricType::Gauge, help);
            for (labels, stat) in measured.iter().flatten() {
                family.sample(labels, value(stat));
            }
        };
        gauge(
            "kubelet_volume_stats_capacity_bytes",
            "Size of the volume's file system.",
            |stats| stats.f_blocks.saturating_mul(stats.f_frsize),
        );
        gauge(
            "kubelet_volume_stats_available_bytes",
            "Available bytes in the volume's file system.",
            |stats| stats.f_bavail.saturating_mul(stats.f_frsize),
        );
        gauge(
            "kubelet_volume_stats_used_bytes",
            "Used bytes in the volume's file system.",
            |stats| {
                stats
                    .f_blocks
                    .saturating_sub(stats.f_bfree)
                    .saturating_mul(stats.f_frsize)
            },
        );
        gauge(
            "kubelet_volume_stats_inodes",
            "Inodes in the volume's file system.",
            |stats| stats.f_files,
        );
        gauge(
            "kubelet_volume_stats_inodes_free",
            "Free inodes in the volume's file system.",
            |stats| stats.f_ffree,
        );
        gauge(
            "kubelet_volume_stats_inodes_used",
            "Used inodes in the volume's file system.",
            |stats| stats.f_files.saturating_sub(stats.f_ffree),
        );
    }

    /// Calls `stat`, which may never return. It gets its own thread, because the runtime waits for its blocking pool at
    /// shutdown.
    async fn run_blocking<T: Send + 'static>(
        &self,
        path: PathBuf,
        stat: impl FnOnce(&Path) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let semaphore = {
            let mut permits = lock(&self.permits);
            permits.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            permits
                .entry(path.clone())
                .or_insert_with(|| Arc::new(Semaphore::new(1)))
                .clone()
        };
        let result = async {
            let permit = semaphore.acquire_owned().await.ok()?;
            let (sender, receiver) = oneshot::channel();
            let call = move || {
                let _ = sender.send(stat(&path));
                drop(permit);
            };
            std::thread::Builder::new().spawn(call).ok()?;
            receiver.await.ok()?
        };
        tokio::time::timeout(STAT_TIMEOUT, result).await.ok()?
    }
}

/// Returns the labels and the path of each claim with a file system. A claim that several pods use appears once.
fn mounted_claims(data: &Path, pods: &PodIndex) -> BTreeMap<Labels, PathBuf> {
    let mut claims = BTreeMap::new();
    for snapshot in pods.admitted() {
        if snapshot.runtime.volumes != trireme_node_lifecycle::VolumeState::Ready {
            continue;
        }
        let metadata = &snapshot.pod.metadata;
        let [namespace, pod, uid] = [&metadata.namespace, &metadata.name, &metadata.uid]
            .map(|field| field.as_deref().unwrap_or_default());
        let directory = PodDirectory::new(data, uid);
        for volume in volumes::volumes(&snapshot.pod) {
            if let Some(name) = claim_of(pod, volume)
                && let Some(found) = claim::resolved(&directory, &volume.name)
                && !found.block
            {
                let labels = Labels::new()
                    .with("namespace", namespace)
                    .with("persistentvolumeclaim", &name);
                claims.insert(labels, found.path);
            }
        }
    }
    claims
}

fn encode_counts(pods: &PodIndex, encoder: &mut Encoder<'_>) {
    let counts = Metric::gauge(
        "volume_manager_total_volumes",
        "Volumes that pods need, and volumes of pods whose volumes are all set up, by `state`.",
    );
    for snapshot in pods.admitted() {
        let is_ready = snapshot.runtime.volumes == trireme_node_lifecycle::VolumeState::Ready;
        for volume in volumes::usage::used(&snapshot.pod) {
            let labels = |state| {
                Labels::of("plugin_name", volumes::plugin_name(volume)).with("state", state)
            };
            counts.add(&labels("desired_state_of_world"), 1);
            counts.add(&labels("actual_state_of_world"), is_ready.into());
        }
    }
    counts.encode(encoder);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hung_volume_blocks_one_thread_and_no_other_volume() {
        let stats = VolumeStats::default();
        let (release, hung) = std::sync::mpsc::channel::<u8>();
        let results = tokio::join!(
            stats.run_blocking("/a".into(), move |_| hung.recv().ok()),
            stats.run_blocking("/a".into(), |_| Some(1)),
            stats.run_blocking("/b".into(), |_| Some(2)),
        );
        assert_eq!(results, (None, None, Some(2)));
        drop(release);
        assert_eq!(stats.run_blocking("/a".into(), |_| Some(3)).await, Some(3));
    }
}
