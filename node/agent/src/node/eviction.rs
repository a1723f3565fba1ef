//! Ends pods when the node runs short, and those that take more of its disk than they may.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;
use trireme_node_lifecycle::eviction::{self, Shortage, Signal, Supply, Usage};
use trireme_node_lifecycle::{Report, manifest};

use crate::context::NodeContext;
use crate::context::mailbox::Mail;
use crate::context::pod_index::{PodHandle, PodIndex, PodSeen};
use crate::host::checkpoint::PodDirectory;
use crate::host::machine;
use crate::node::image_gc::{self, ImageGc};
use crate::pod::running_containers::running;
use crate::volumes;
use trireme_container::Runtime;

/// Looking through the files of pods may take this part of the time at most.
const LOOKING_SHARE: u32 = 20;
/// Longest that a pod that has to go is waited for, before another one has to.
const PATIENCE: Duration = Duration::from_secs(30);

/// What the eviction loop needs to measure pods and to reclaim resources.
pub(crate) struct EvictionManager {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub runtime: Runtime,
    pub image_gc: Arc<ImageGc>,
}

/// What the node has now.
pub(crate) fn supplies(data: &Path) -> Vec<Supply> {
    let of = |signal, pair: Option<(u64, u64)>| {
        pair.map(|(available, total)| Supply {
            signal,
            available,
            total,
        })
    };
    let processes = machine::processes().map(|(used, most)| (most.saturating_sub(used), most));
    let found = [
        of(Signal::Memory, machine::memory_bytes()),
        of(Signal::Disk, machine::disk_bytes(data)),
        // Some file systems count none.
        of(
            Signal::Inodes,
            machine::inodes(data).filter(|(_, total)| *total > 0),
        ),
        of(Signal::Processes, processes),
    ];
    found.into_iter().flatten().collect()
}

pub(crate) async fn watch(manager: Arc<EvictionManager>, shutdown: CancellationToken) {
    let mut looked = (Instant::now(), Duration::ZERO);
    loop {
        tokio::select! {
            () = tokio::time::sleep(manager.context.config.eviction_period) => {}
            () = shutdown.cancelled() => return,
        }
        // Files are many: who has looked for a second waits for twenty.
        if looked.0.elapsed() >= looked.1 * LOOKING_SHARE {
            let began = Instant::now();
            end_greedy(&manager).await;
            looked = (Instant::now(), began.elapsed());
        }
        relieve(&manager).await;
    }
}

/// Ends the pods that take more of the disk than they may.
async fn end_greedy(manager: &Arc<EvictionManager>) {
    for (handle, seen) in living(manager) {
        if !eviction::is_bounded(&seen.pod) {
            continue;
        }
        let usage = measure(manager, &seen, true).await;
        if let Some(outcome) = eviction::over_its_limit(&seen.pod, &usage) {
            let _ = handle
                .mail
                .send(Mail::report(Report::Evicted(outcome)))
                .await;
        }
    }
}

/// Ends one pod where something is short. What no pod can give back holds up nothing else.
async fn relieve(manager: &Arc<EvictionManager>) {
    let supplies = supplies(&manager.context.config.data);
    for shortage in manager.context.config.eviction.short(&supplies) {
        if make_room(manager, shortage).await {
            return;
        }
    }
}

/// Ends a pod for what is short, unless something else gives it back; answers whether one had to go.
async fn make_room(manager: &Arc<EvictionManager>, mut shortage: Shortage) -> bool {
    let thresholds = &manager.context.config.eviction;
    let data = &manager.context.config.data;
    let on_disk = matches!(shortage.signal, Signal::Disk | Signal::Inodes);
    if on_disk {
        // Images that nobody uses go before pods do.
        image_gc::free(&manager.image_gc).await;
        let again = thresholds.short(&supplies(data));
        match again.into_iter().find(|it| it.signal == shortage.signal) {
            Some(still) => shortage = still,
            None => return false,
        }
    }
    let living = living(manager);
    let mut measured = Vec::new();
    for (_, seen) in &living {
        measured.push(measure(manager, seen, on_disk).await);
    }
    let pods: Vec<(&Pod, &Usage)> = living
        .iter()
        .zip(&measured)
        .map(|((_, seen), usage)| (&*seen.given, usage))
        .collect();
    let Some((index, outcome)) = eviction::victim(&shortage, &pods) else {
        tracing::warn!(%shortage, "the node is short, and no pod can be made to go");
        return false;
    };
    let (handle, seen) = &living[index];
    tracing::warn!(
        pod = seen.pod.metadata.name,
        namespace = seen.pod.metadata.namespace,
        %shortage,
        "evicting"
    );
    let _ = handle
        .mail
        .send(Mail::report(Report::Evicted(outcome)))
        .await;
    let mut seen = handle.seen.clone();
    // Its worker ends with it.
    let gone = seen.wait_for(|seen| seen.runtime.outcome.is_some() && !seen.runtime.any_alive());
    let _ = tokio::time::timeout(PATIENCE, gone).await;
    true
}

/// Pods whose containers run, and that nobody has told to go.
fn living(manager: &EvictionManager) -> Vec<(PodHandle, PodSeen)> {
    let all = manager.pods.all().into_iter().map(|handle| {
        let seen = handle.seen.borrow().clone();
        (handle, seen)
    });
    all.filter(|(_, seen)| {
        let runtime = &seen.runtime;
        let goes_on = runtime.outcome.is_none() && runtime.termination.is_none();
        // Nobody would start a static pod elsewhere.
        runtime.any_alive() && goes_on && !manifest::is_static(&seen.pod)
    })
    .collect()
}

async fn measure(manager: &Arc<EvictionManager>, seen: &PodSeen, files: bool) -> Usage {
    let (manager, seen) = (manager.clone(), seen.clone());
    let measured = tokio::task::spawn_blocking(move || measure_now(&manager, &seen, files));
    measured.await.unwrap_or_default()
}

fn measure_now(manager: &EvictionManager, seen: &PodSeen, files: bool) -> Usage {
    let mut usage = Usage::default();
    let uid = seen.pod.metadata.uid.clone().unwrap_or_default();
    let directory = PodDirectory::new(&manager.context.config.data, &uid);
    let mut tree = Tree::default();
    for one in running(&manager.runtime, seen) {
        if let Some(stats) = &one.stats {
            let memory = stats.memory_working_set_bytes;
            usage.memory_bytes.insert(one.name.clone(), memory);
            usage.processes = usage.processes.saturating_add(stats.processes);
        }
        if files {
            let mut bytes = tree.bytes(&manager.runtime.changes(&one.id));
            if let Some(logs) = directory.log(&one.name, one.attempt).parent() {
                bytes = bytes.saturating_add(tree.bytes(logs));
            }
            usage.disk_bytes.insert(one.name, bytes);
        }
    }
    if files {
        let volumes = volumes::volumes(&seen.pod);
        for volume in volumes.filter(|volume| {
            let source = volume.empty_dir.as_ref();
            source.is_some_and(|it| it.medium.as_deref().unwrap_or_default().is_empty())
        }) {
            let bytes = tree.bytes(&volumes::host_path(&directory, volume));
            usage.volume_bytes.insert(volume.name.clone(), bytes);
        }
    }
    usage.files = tree.files;
    usage
}

/// Files that were counted.
#[derive(Default)]
struct Tree {
    files: u64,
    /// Those with several names, by device and number.
    linked: BTreeSet<(u64, u64)>,
}

impl Tree {
    /// What a directory and all below it take of the disk. What goes while it is looked at takes nothing.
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
    fn a_tree_is_counted_once_whatever_leads_into_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let place = directory.path().join("a/b");
        std::fs::create_dir_all(&place).expect("directories");
        let bytes = || Tree::default().bytes(directory.path());
        let empty = bytes();
        std::fs::write(place.join("file"), vec![1; 1 << 20]).expect("a file");
        let one = bytes();
        assert!(one >= empty + (1 << 20), "{empty} {one}");
        std::fs::hard_link(place.join("file"), place.join("again")).expect("a link");
        std::os::unix::fs::symlink("/", place.join("out")).expect("a link");
        assert!(bytes() < one + (1 << 19));
        assert_eq!(Tree::default().bytes(&place.join("none")), 0);
    }
}
