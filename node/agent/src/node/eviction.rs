//! Eviction manager: evicts pods under node pressure and pods that exceed their ephemeral storage limits.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;
use trireme_node_lifecycle::eviction::{self, Observation, Shortage, Signal, Usage};
use trireme_node_lifecycle::{Report, manifest};

use crate::context::NodeContext;
use crate::context::mailbox::PodMessage;
use crate::context::metrics;
use crate::context::pod_index::{PodHandle, PodIndex, PodSnapshot};
use crate::host::checkpoint::PodDirectory;
use crate::host::machine;
use crate::node::image_gc::{self, ImageGc};
use crate::pod::running_containers::running;
use crate::volumes;
use trireme_container::Runtime;

/// The delay between scans of the pods' disk usage is at least this multiple of the previous scan's duration.
const SCAN_BACKOFF_FACTOR: u32 = 20;
/// Maximum wait for an evicted pod to stop before another pod is evicted.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The subsystems that the eviction loop needs in order to measure pods and reclaim resources.
pub(crate) struct EvictionManager {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub runtime: Runtime,
    pub image_gc: Arc<ImageGc>,
}

/// Returns the node's available and total amounts for each eviction signal.
pub(crate) fn observe_signals(data: &Path) -> Vec<Observation> {
    let observation = |signal, pair: Option<(u64, u64)>| {
        pair.map(|(available, total)| Observation {
            signal,
            available,
            total,
        })
    };
    let processes = machine::processes().map(|(used, limit)| (limit.saturating_sub(used), limit));
    let found = [
        observation(Signal::Memory, machine::memory_bytes()),
        observation(Signal::Disk, machine::disk_bytes(data)),
        // Some file systems report no inode count.
        observation(
            Signal::Inodes,
            machine::inodes(data).filter(|(_, total)| *total > 0),
        ),
        observation(Signal::Processes, processes),
    ];
    found.into_iter().flatten().collect()
}

pub(crate) async fn run(manager: Arc<EvictionManager>, shutdown: CancellationToken) {
    let mut last_scan = (Instant::now(), Duration::ZERO);
    loop {
        tokio::select! {
            () = tokio::time::sleep(manager.context.config.eviction_period) => {}
            () = shutdown.cancelled() => return,
        }
        // Scanning files is expensive, so the delay before the next scan is proportional to the duration of the last
        // scan. For example, a scan that takes 1 s is followed by a delay of 20 s.
        if last_scan.0.elapsed() >= last_scan.1 * SCAN_BACKOFF_FACTOR {
            let started = Instant::now();
            evict_over_storage_limit(&manager).await;
            last_scan = (Instant::now(), started.elapsed());
        }
        relieve_pressure(&manager).await;
    }
}

/// Evicts the pods that exceed their ephemeral storage limits.
async fn evict_over_storage_limit(manager: &Arc<EvictionManager>) {
    for (handle, snapshot) in eviction_candidates(manager) {
        if !eviction::has_storage_limit(&snapshot.pod) {
            continue;
        }
        let usage = measure(manager, &snapshot, true).await;
        if let Some(outcome) = eviction::check_storage_limits(&snapshot.pod, &usage) {
            metrics::count_evictions(None, 1);
            let _ = handle
                .mailbox
                .send(PodMessage::report(Report::Evicted(outcome)))
                .await;
        }
    }
}

/// Evicts one pod if a node-pressure eviction threshold is met. The thresholds that are met, such as memory or disk,
/// are tried in order until one of them leads to an eviction.
async fn relieve_pressure(manager: &Arc<EvictionManager>) {
    let observations = observe_signals(&manager.context.config.data);
    for shortage in manager.context.config.eviction.shortages(&observations) {
        if reclaim(manager, shortage).await {
            return;
        }
    }
}

/// Tries to free a node resource that is below its eviction threshold. For disk space and inodes, removes unused images
/// first. If the resource is still short, evicts an eligible pod. Returns true if a pod was evicted.
async fn reclaim(manager: &Arc<EvictionManager>, mut shortage: Shortage) -> bool {
    let thresholds = &manager.context.config.eviction;
    let data = &manager.context.config.data;
    let on_disk = matches!(shortage.signal, Signal::Disk | Signal::Inodes);
    if on_disk {
        // Remove unused images before evicting a pod.
        image_gc::remove_unused_images(&manager.image_gc).await;
        let again = thresholds.shortages(&observe_signals(data));
        match again
            .into_iter()
            .find(|current| current.signal == shortage.signal)
        {
            Some(remaining) => shortage = remaining,
            None => return false,
        }
    }

    let candidates = eviction_candidates(manager);
    let mut measured = Vec::new();
    for (_, snapshot) in &candidates {
        measured.push(measure(manager, snapshot, on_disk).await);
    }

    let pods: Vec<(&Pod, &Usage)> = candidates
        .iter()
        .zip(&measured)
        .map(|((_, snapshot), usage)| (&*snapshot.allocated, usage))
        .collect();
    let Some((index, outcome)) = eviction::select_victim(&shortage, &pods) else {
        tracing::warn!(%shortage, "node is under resource pressure, but no pod is eligible for eviction");
        return false;
    };

    let (handle, snapshot) = &candidates[index];
    metrics::count_evictions(Some(shortage.signal), 1);
    tracing::warn!(
        pod = snapshot.pod.metadata.name,
        namespace = snapshot.pod.metadata.namespace,
        %shortage,
        "evicting"
    );

    let _ = handle
        .mailbox
        .send(PodMessage::report(Report::Evicted(outcome)))
        .await;
    let mut snapshot = handle.snapshot.clone();

    // Wait until the evicted pod's containers have stopped. The wait also ends if the pod's worker task exits.
    let stopped = snapshot
        .wait_for(|snapshot| snapshot.runtime.outcome.is_some() && !snapshot.runtime.any_alive());
    let _ = tokio::time::timeout(TERMINATION_TIMEOUT, stopped).await;
    true
}

/// Returns the pods that are eligible for eviction: running and not already terminating.
fn eviction_candidates(manager: &EvictionManager) -> Vec<(PodHandle, PodSnapshot)> {
    let all = manager.pods.all().into_iter().map(|handle| {
        let snapshot = handle.snapshot.borrow().clone();
        (handle, snapshot)
    });
    all.filter(|(_, snapshot)| {
        let runtime = &snapshot.runtime;
        let is_active = runtime.outcome.is_none() && runtime.termination.is_none();
        // Static pods are exempt, because they would not be rescheduled.
        runtime.any_alive() && is_active && !manifest::is_static(&snapshot.pod)
    })
    .collect()
}

async fn measure(manager: &Arc<EvictionManager>, snapshot: &PodSnapshot, files: bool) -> Usage {
    let manager = manager.clone();
    let snapshot = snapshot.clone();
    let measured = tokio::task::spawn_blocking(move || measure_now(&manager, &snapshot, files));
    measured.await.unwrap_or_default()
}

fn measure_now(manager: &EvictionManager, snapshot: &PodSnapshot, files: bool) -> Usage {
    let mut usage = Usage::default();
    let uid = snapshot.pod.metadata.uid.clone().unwrap_or_default();
    let directory = PodDirectory::new(&manager.context.config.data, &uid);
    let mut tree = DiskUsage::default();
    for container in running(&manager.runtime, snapshot) {
        if let Some(stats) = &container.stats {
            let memory = stats.memory_working_set_bytes;
            usage.memory_bytes.insert(container.name.clone(), memory);
            usage.processes = usage.processes.saturating_add(stats.processes);
        }
        if files {
            let mut bytes = tree.bytes(&manager.runtime.upper_dir(&container.id));
            if let Some(logs) = directory.log(&container.name, container.attempt).parent() {
                bytes = bytes.saturating_add(tree.bytes(logs));
            }
            usage.disk_bytes.insert(container.name, bytes);
        }
    }

    if files {
        let volumes = volumes::volumes(&snapshot.pod);
        for volume in volumes.filter(|volume| {
            let source = volume.empty_dir.as_ref();
            source
                .is_some_and(|empty_dir| empty_dir.medium.as_deref().unwrap_or_default().is_empty())
        }) {
            let bytes = tree.bytes(&volumes::host_path(&directory, volume));
            usage.volume_bytes.insert(volume.name.clone(), bytes);
        }
    }
    usage.files = tree.files;
    usage
}

/// Disk usage counter for directory trees.
#[derive(Default)]
struct DiskUsage {
    files: u64,
    /// Hard-linked files that were already counted, by device and inode.
    linked: BTreeSet<(u64, u64)>,
}

impl DiskUsage {
    /// Returns the disk usage of a directory tree. Files deleted during the scan are not counted.
    fn bytes(&mut self, root: &Path) -> u64 {
        let mut bytes = 0u64;
        let mut left: Vec<PathBuf> = vec![root.to_owned()];
        while let Some(path) = left.pop() {
            let Ok(metadata) = path.symlink_metadata() else {
                continue;
            };
            if metadata.is_dir() {
                let entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
                left.extend(entries.map(|entry| entry.path()));
            } else if metadata.nlink() > 1 && !self.linked.insert((metadata.dev(), metadata.ino()))
            {
                continue;
            }
            self.files += 1;
            bytes = bytes.saturating_add(metadata.blocks().saturating_mul(512));
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_hard_links_once_and_ignores_symlinks() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let nested = directory.path().join("a/b");
        std::fs::create_dir_all(&nested).expect("directories");
        let bytes = || DiskUsage::default().bytes(directory.path());
        let empty = bytes();
        std::fs::write(nested.join("file"), vec![1; 1 << 20]).expect("write a file");
        let with_file = bytes();
        assert!(with_file >= empty + (1 << 20), "{empty} {with_file}");
        std::fs::hard_link(nested.join("file"), nested.join("again")).expect("create a hard link");
        std::os::unix::fs::symlink("/", nested.join("out")).expect("create a symlink");
        assert!(bytes() < with_file + (1 << 19));
        assert_eq!(DiskUsage::default().bytes(&nested.join("none")), 0);
    }
}
