//! Snapshot transfers from a leader to a new learner: slow disks, broken connections, damage, full disks and continuous
//! writes.

mod gate;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use trireme_raft::disk_space::{FreeSpace, RESERVE_BYTES};
use trireme_raft::{Failure, Member, Release, Replica, ReplicaConfig, Storage, Timing};

use crate::fleet::{Fleet, TIMEOUT, listen, put, wait_until};
use gate::Gate;

const LEADER: u64 = 1;
const LEARNER: u64 = 2;
const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = 128 << 10;
const STATE_BYTES: u64 = 6 * MIB;

fn timing() -> Timing {
    Timing {
        log_bytes: MIB,
        keep_entries: 2,
        snapshot_entries: 16,
        // A busy machine must not break connections, and only the transfer may find the damage that a test causes.
        keep_alive_ms: 60_000,
        dial_ms: 10_000,
        scrub_ms: 3_600_000,
        ..Timing::default()
    }
}

/// A leader whose log has been purged, and a new server that therefore needs a snapshot.
struct Pair {
    fleet: Fleet,
    /// Controls the connections from the leader.
    gate: Gate,
    /// The free disk space that the learner sees.
    free_bytes: Arc<AtomicU64>,
    keys: AtomicU64,
    logs: Logs,
    _subscriber: tracing::subscriber::DefaultGuard,
}

impl Pair {
    async fn start() -> Pair {
        Pair::start_with(timing(), timing(), STATE_BYTES).await
    }

    async fn start_with(leader: Timing, learner: Timing, state_bytes: u64) -> Pair {
        let (logs, _subscriber) = Logs::capture();
        let mut pair = Pair {
            logs,
            _subscriber,
            fleet: Fleet::new(timing()),
            gate: Gate::default(),
            free_bytes: Arc::new(AtomicU64::new(1 << 40)),
            keys: AtomicU64::new(0),
        };
        let free = pair.free_bytes.clone();
        let free: FreeSpace = Arc::new(move || Ok(free.load(Ordering::Acquire)));
        pair.start_server(LEADER, leader, Arc::new(|| Ok(1 << 40)))
            .await;
        pair.start_server(LEARNER, learner, free).await;
        let members = BTreeMap::from([(LEADER, pair.fleet.members[&LEADER].clone())]);
        pair.leader().initialize(members).await.unwrap();
        pair.write(state_bytes).await;
        while pair.leader().status().purged_index == 0 {
            pair.write(VALUE_BYTES).await;
        }
        pair.take_snapshot().await;
        pair
    }

    async fn start_server(&mut self, id: u64, timing: Timing, free_space: FreeSpace) {
        let listener = listen().await;
        let member = Member {
            name: format!("s{id}"),
            peer_address: listener.local_addr().unwrap().to_string(),
            api_address: String::new(),
        };
        self.fleet.members.insert(id, member);
        let config = ReplicaConfig {
            storage: Storage::Directory(self.fleet.path(id)),
            dial: self.gate.wrap(self.fleet.dial()),
            timing,
            free_space: Some(free_space),
            ..ReplicaConfig::single(id, "")
        };
        self.fleet.run(config, listener).await;
    }

    fn leader(&self) -> &Replica {
        self.fleet.at(LEADER)
    }

    fn learner(&self) -> &Replica {
        self.fleet.at(LEARNER)
    }

    /// Writes incompressible values to new keys.
    async fn write(&self, bytes: u64) {
        for _ in 0..bytes / VALUE_BYTES {
            let mut value = vec![0u8; VALUE_BYTES as usize];
            rand::fill(&mut value[..]);
            let key = format!("/k{:08}", self.keys.fetch_add(1, Ordering::Relaxed));
            self.leader().propose(put(key, value)).await.unwrap();
        }
    }

    /// Makes the leader's snapshot cover its whole log, and waits until the older checkpoints are deleted.
    async fn take_snapshot(&self) {
        let last = self.leader().status().last_log_index;
        while self.leader().status().snapshot_index < last {
            self.leader().snapshot_now().await.unwrap();
            // A request is ignored while another snapshot is being built.
            let is_taken = || self.leader().status().snapshot_index >= last;
            let _ = tokio::time::timeout(Duration::from_secs(2), poll(is_taken)).await;
        }
        eventually("the leader has one checkpoint", || {
            entries(&self.fleet.path(LEADER), "making-").is_empty()
                && entries(&self.fleet.path(LEADER), "snapshot-").len() == 1
        })
        .await;
    }

    fn checkpoint(&self) -> PathBuf {
        entries(&self.fleet.path(LEADER), "snapshot-").remove(0)
    }

    fn incoming(&self) -> Vec<PathBuf> {
        entries(&self.fleet.path(LEARNER), "incoming-")
    }

    fn incoming_bytes(&self) -> u64 {
        self.incoming()
            .iter()
            .map(|directory| size(directory))
            .sum()
    }

    async fn add_learner(&self) {
        let member = self.fleet.members[&LEARNER].clone();
        self.leader().add_learner(LEARNER, member).await.unwrap();
    }

    /// Starts the transfer, and holds it back after about `bytes`.
    async fn transfer_until(&self, bytes: u64) {
        self.gate.hold_at(bytes);
        self.add_learner().await;
        self.gate.wait_until_held().await;
        let is_written = || self.incoming_bytes() + MIB / 2 >= bytes.max(MIB);
        eventually("the learner has written the data", is_written).await;
    }

    async fn finish(mut self) {
        self.gate.open();
        self.fleet.converged().await;
        assert!(self.learner().status().snapshot_index > 0);
        eventually("no partial data is left", || self.incoming().is_empty()).await;
        self.fleet.kill_all().await;
    }
}

async fn poll(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn eventually(description: &str, condition: impl Fn() -> bool) {
    let waited = tokio::time::timeout(TIMEOUT, poll(condition)).await;
    waited.unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}

/// Returns the sorted entries of a directory whose names start with `prefix`.
fn entries(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let all = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let found = all.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    let mut found: Vec<PathBuf> = found.map(|entry| entry.path()).collect();
    found.sort();
    found
}

fn length(file: &Path) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.len())
}

fn size(directory: &Path) -> u64 {
    entries(directory, "").iter().map(|file| length(file)).sum()
}

/// Returns the SST files that contain written values.
fn tables(checkpoint: &Path) -> Vec<PathBuf> {
    let mut files = entries(checkpoint, "");
    files.retain(|file| {
        file.extension().is_some_and(|extension| extension == "sst") && length(file) > VALUE_BYTES
    });
    files
}

fn flip_bit(path: &Path) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    let offset = length(path) / 2;
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

/// Damages the SST files of a checkpoint, but not the store's hard links to those files.
fn damage_copy(checkpoint: &Path) {
    for path in tables(checkpoint) {
        let content = std::fs::read(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, content).unwrap();
        flip_bit(&path);
    }
}

/// A file on a disk that hangs: a named pipe, which blocks `open` until it is released.
struct HangingFile {
    release: mpsc::Sender<()>,
    /// Returns the open pipe, and whether it was released before the timeout.
    watchdog: std::thread::JoinHandle<(File, bool)>,
}

impl HangingFile {
    fn replace(path: PathBuf) -> HangingFile {
        use rustix::fs::{CWD, FileType, Mode, mknodat};
        std::fs::remove_file(&path).ok();
        mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
        let (release, released) = mpsc::channel();
        let watchdog = std::thread::spawn(move || {
            let is_in_time = released.recv_timeout(TIMEOUT).is_ok();
            let pipe = File::options().read(true).write(true).open(path);
            (pipe.unwrap(), is_in_time)
        });
        HangingFile { release, watchdog }
    }

    fn release(self) -> File {
        self.release.send(()).ok();
        let (pipe, is_in_time) = self.watchdog.join().unwrap();
        assert!(is_in_time, "the hanging file blocked the runtime");
        pipe
    }
}

#[derive(Clone, Default)]
struct Logs(Arc<Mutex<Vec<u8>>>);

impl Logs {
    /// Captures the warnings of the current thread, which runs both servers.
    fn capture() -> (Logs, tracing::subscriber::DefaultGuard) {
        let logs = Logs::default();
        let writer = logs.clone();
        let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
        let subscriber = subscriber.with_writer(move || writer.clone()).finish();
        (logs, tracing::subscriber::set_default(subscriber))
    }

    fn count(&self, parts: &[&str]) -> usize {
        let text = String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned();
        let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
        text.lines().filter(has_all).count()
    }
}

impl std::io::Write for Logs {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_hanging_read_or_write_does_not_block_raft() {
    for is_on_leader in [true, false] {
        let pair = Pair::start().await;
        pair.transfer_until(MIB).await;
        // The options file is sent last, directly after the manifest.
        let mut path = entries(&pair.checkpoint(), "OPTIONS").pop().unwrap();
        let incoming = pair.incoming().remove(0);
        if !is_on_leader {
            path = incoming.join(path.file_name().unwrap());
        }
        let hanging = HangingFile::replace(path);
        pair.gate.open();
        let has_manifest = || !entries(&incoming, "MANIFEST").is_empty();
        eventually("the transfer reaches the hanging file", has_manifest).await;
        pair.write(MIB).await;
        assert_eq!(pair.learner().status().snapshot_index, 0);
        let _pipe = hanging.release();
        pair.finish().await;
    }
}

#[tokio::test]
async fn a_transfer_resumes_after_each_broken_connection() {
    let pair = Pair::start().await;
    let total = size(&pair.checkpoint());
    pair.transfer_until(2 * MIB).await;
    // No connection lasts long enough to carry even half of the snapshot.
    for _ in 0..total / MIB {
        pair.gate.disconnect();
        pair.gate.hold_at(pair.gate.sent() + 2 * MIB);
        pair.gate.reconnect();
        tokio::select! {
            () = pair.gate.wait_until_held() => {}
            () = poll(|| pair.learner().status().snapshot_index > 0) => return pair.finish().await,
        }
        // Let the data that has passed the gate reach the disk.
        let mut written = 0;
        while written != pair.incoming_bytes() {
            written = pair.incoming_bytes();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    panic!("{} bytes did not complete {total} bytes", pair.gate.sent());
}

#[tokio::test]
async fn a_newer_snapshot_reuses_the_unchanged_files() {
    let leader = Timing {
        snapshot_idle_ms: 1,
        ..timing()
    };
    let pair = Pair::start_with(leader, timing(), 2 * MIB).await;
    let old = pair.checkpoint();
    pair.transfer_until(size(&old) * 3 / 4).await;
    pair.gate.disconnect();
    // The leader builds a new snapshot, because it no longer waits for the learner.
    pair.take_snapshot().await;
    let new = pair.checkpoint();
    assert_ne!(new, old);
    let received = entries(&pair.incoming()[0], "").into_iter();
    let shared = received.filter(|file| new.join(file.file_name().unwrap()).exists());
    let shared: u64 = shared.map(|file| length(&file)).sum();
    assert!(shared > MIB / 2, "only {shared} bytes can be reused");
    let before = pair.gate.sent();
    let total = size(&new);
    pair.gate.open();
    pair.fleet.converged().await;
    let sent = pair.gate.sent() - before;
    assert!(sent < total - shared / 2, "sent {sent} of {total} bytes");
    pair.finish().await;
}

#[tokio::test]
async fn the_data_of_an_abandoned_transfer_is_deleted() {
    let learner = Timing {
        snapshot_idle_ms: 500,
        ..timing()
    };
    let pair = Pair::start_with(timing(), learner, STATE_BYTES).await;
    pair.transfer_until(2 * MIB).await;
    pair.gate.disconnect();
    eventually("the data is deleted", || pair.incoming().is_empty()).await;
    pair.finish().await;
}

#[tokio::test]
async fn a_damaged_checkpoint_is_replaced() {
    let delete: fn(&Path) = |checkpoint| std::fs::remove_file(checkpoint.join("CURRENT")).unwrap();
    let flip: fn(&Path) = |checkpoint| flip_bit(&entries(checkpoint, "MANIFEST")[0]);
    for (damage, rejections) in [(damage_copy as fn(&Path), 1), (flip, 1), (delete, 0)] {
        let pair = Pair::start_with(timing(), timing(), 2 * MIB).await;
        let logs = pair.logs.clone();
        damage(&pair.checkpoint());
        pair.add_learner().await;
        pair.finish().await;
        assert_eq!(logs.count(&["rejecting a damaged"]), rejections);
        assert_eq!(logs.count(&["discarding a damaged"]), 1);
    }
}

#[tokio::test]
async fn a_leader_whose_store_is_damaged_stops_sending_it() {
    let mut pair = Pair::start_with(timing(), timing(), MIB).await;
    for table in tables(&pair.checkpoint()) {
        flip_bit(&table);
    }
    pair.add_learner().await;
    let failure = tokio::time::timeout(TIMEOUT, pair.leader().failed()).await;
    assert!(matches!(failure, Ok(Failure::Damaged(_))), "{failure:?}");
    assert_eq!(pair.learner().status().snapshot_index, 0);
    pair.fleet.kill_all().await;
}

#[tokio::test]
async fn a_transfer_waits_for_enough_space_to_import_the_snapshot() {
    let pair = Pair::start().await;
    let logs = pair.logs.clone();
    let total = size(&pair.checkpoint());
    let only_the_files = RESERVE_BYTES + total + MIB;
    pair.free_bytes.store(only_the_files, Ordering::Release);
    pair.add_learner().await;
    eventually("both servers log the reason", || {
        logs.count(&["rejecting a Raft snapshot", "MiB is free"]) == 1
            && logs.count(&["cannot receive the Raft snapshot", "MiB is free"]) == 1
    })
    .await;
    assert_eq!(pair.incoming_bytes(), 0);
    let enough = RESERVE_BYTES + 2 * total + MIB;
    pair.free_bytes.store(enough, Ordering::Release);
    pair.finish().await;
}

#[tokio::test]
async fn the_entries_after_a_snapshot_are_retained_until_the_learner_has_them() {
    let pair = Pair::start().await;
    pair.transfer_until(MIB).await;
    let snapshot = pair.leader().status().snapshot_index;
    pair.write(5 * MIB).await;
    assert!(pair.leader().status().purged_index <= snapshot);
    pair.gate.open();
    pair.fleet.converged().await;
    wait_until(pair.leader(), "the log is purged again", |status| {
        status.purged_index > snapshot
    })
    .await;
    pair.finish().await;
}

#[tokio::test]
async fn the_log_is_bounded_while_a_transfer_is_stuck() {
    let pair = Pair::start_with(timing(), timing(), 3 * MIB).await;
    let logs = pair.logs.clone();
    pair.transfer_until(MIB).await;
    let snapshot = pair.leader().status().snapshot_index;
    pair.write(10 * MIB).await;
    wait_until(pair.leader(), "the log is purged", |status| {
        status.purged_index > snapshot
    })
    .await;
    assert_eq!(logs.count(&["has outgrown its limit"]), 1);
    pair.finish().await;
}

#[tokio::test]
async fn snapshots_are_exchanged_with_a_release_that_cannot_resume() {
    let old = Timing {
        release: Release::First,
        ..timing()
    };
    let pair = Pair::start_with(old.clone(), timing(), 2 * MIB).await;
    pair.add_learner().await;
    pair.finish().await;

    // An old release does not verify snapshots, so the leader must find the damage before it sends anything.
    let pair = Pair::start_with(timing(), old, 2 * MIB).await;
    let logs = pair.logs.clone();
    damage_copy(&pair.checkpoint());
    pair.add_learner().await;
    pair.finish().await;
    assert_eq!(logs.count(&["discarding a damaged"]), 1);
    assert_eq!(logs.count(&["rejecting a damaged"]), 0);
}

/// Returns the resident memory of this process.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:"));
    let kib = line
        .and_then(|line| line.split_whitespace().nth(1))
        .unwrap();
    kib.parse::<u64>().unwrap() << 10
}

/// `TRIREME_SNAPSHOT_MIB` sets the size of the store. The test needs about four times as much disk space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes a 4 GiB store, and must run alone because it measures the process's memory"]
async fn a_large_store_is_transferred_during_writes_and_connection_failures() {
    /// Allows for the write buffers and caches of both servers.
    const MAX_MEMORY_GROWTH_BYTES: u64 = 256 * MIB;
    let mib: u64 = std::env::var("TRIREME_SNAPSHOT_MIB").map_or(4096, |text| text.parse().unwrap());
    let timing = Timing {
        log_bytes: Timing::default().log_bytes.min(mib * MIB / 8),
        // A scrub of this store keeps a checkpoint of its own for longer than `take_snapshot` waits.
        scrub_ms: timing().scrub_ms,
        ..Timing::default()
    };
    let mut pair = Pair::start_with(timing.clone(), timing, mib * MIB).await;
    let total = size(&pair.checkpoint());
    let start = std::time::Instant::now();
    let memory = resident_bytes();
    let is_voter = AtomicBool::new(false);
    let writing = async {
        let mut peak = memory;
        while !is_voter.load(Ordering::Acquire) {
            pair.write(VALUE_BYTES).await;
            peak = peak.max(resident_bytes());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        peak - memory
    };

    let joining = async {
        pair.add_learner().await;
        for quarter in 1..=3 {
            poll(|| pair.gate.sent() > total * quarter / 4).await;
            pair.gate.disconnect();
            pair.gate.reconnect();
        }
        // Like a joining server, repeat the promotion when it times out.
        while pair.leader().promote(LEARNER).await.is_err() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        is_voter.store(true, Ordering::Release);
    };

    let limit = TIMEOUT + Duration::from_secs(mib);
    let joined = tokio::time::timeout(limit, async { tokio::join!(writing, joining) }).await;
    let (growth, ()) = joined.expect("timed out waiting for the promotion");
    let sent = pair.gate.sent();
    let seconds = start.elapsed().as_secs();
    println!(
        "snapshot: {} MiB, sent: {} MiB, memory growth: {} MiB, time: {seconds} s",
        total / MIB,
        sent / MIB,
        growth / MIB
    );

    let written = pair.keys.load(Ordering::Relaxed) * VALUE_BYTES - mib * MIB;
    assert!(sent < total + total / 4 + written + 32 * MIB);
    assert!(growth < MAX_MEMORY_GROWTH_BYTES);
    pair.learner().read_barrier().await.unwrap();
    let digest = |replica: &Replica| replica.digest().unwrap().1;
    assert_eq!(digest(pair.learner()), digest(pair.leader()));
    pair.fleet.kill_all().await;
}
