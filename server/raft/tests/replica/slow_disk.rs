//! Tests leader transfer and alarms when a disk stalls or is persistently slow.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use trireme_raft::engine::{Checkpoint, Column, Done, Engine, IncomingCheckpoint, Write};
use trireme_raft::rocks::{Owner, RocksEngine};
use trireme_raft::{
    Alarm, ElectionCause, Member, ProposeError, ReplicaConfig, Role, Storage, Timing,
};
use trireme_state::{ClusterVersion, View};

use crate::fleet::{Fleet, TIMEOUT, listen, put, value, wait_until};

/// The faults of one server's disk.
#[derive(Default)]
struct Faults {
    is_stalled: AtomicBool,
    latency_ms: AtomicU64,
    pending_writes: AtomicU64,
}

/// A store whose syncs block the log writer thread according to its [`Faults`].
struct FaultyEngine(RocksEngine, Arc<Faults>);

impl Engine for FaultyEngine {
    fn persist(&self, batch: Vec<Write>, done: Done) {
        let faults = self.1.clone();
        faults.pending_writes.fetch_add(1, Ordering::Relaxed);
        let delayed = move |result| {
            let latency_ms = faults.latency_ms.load(Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(latency_ms));
            // The limit lets the store close after a failed assertion.
            let start = std::time::Instant::now();
            while faults.is_stalled.load(Ordering::Relaxed) && start.elapsed() < 2 * TIMEOUT {
                std::thread::sleep(Duration::from_millis(10));
            }
            done(result);
            faults.pending_writes.fetch_sub(1, Ordering::Relaxed);
        };
        self.0.persist(batch, Box::new(delayed));
    }

    fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.0.get(column, key)
    }

    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        self.0.scan(column, start, end, visit)
    }

    fn last(&self, column: Column) -> io::Result<Option<(Bytes, Bytes)>> {
        self.0.last(column)
    }

    fn write(&self, batch: Vec<Write>) -> io::Result<()> {
        self.0.write(batch)
    }

    fn with_state(&self, read: &mut dyn FnMut(&dyn View)) {
        self.0.with_state(read);
    }

    fn checkpoint(&self, done: Done<Arc<dyn Checkpoint>>) {
        self.0.checkpoint(done);
    }

    fn current_checkpoint(&self) -> Option<Arc<dyn Checkpoint>> {
        self.0.current_checkpoint()
    }

    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>> {
        self.0.receive()
    }

    fn install(&self, checkpoint: Arc<dyn Checkpoint>, with: Vec<Write>, done: Done) {
        self.0.install(checkpoint, with, done);
    }

    fn require_cluster_version(&self, version: ClusterVersion, done: Done) {
        self.0.require_cluster_version(version, done);
    }

    fn close(&self, done: Done) {
        self.0.close(done);
    }

    fn scrub(&self, done: Done) {
        self.0.scrub(done);
    }

    fn damage(&self) -> Option<String> {
        self.0.damage()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.0.free_bytes()
    }
}

/// Starts three voters with server 1 as the leader, and returns their disks' faults by server ID. The election timeout
/// is longer than the test's, so only a transfer can change the leader.
async fn start_three() -> (Fleet, BTreeMap<u64, Arc<Faults>>) {
    let mut fleet = Fleet::new(Timing {
        election_min_ms: 100_000,
        election_max_ms: 150_000,
        adaptive_election: false,
        keep_alive_ms: 5_000,
        ..Timing::default()
    });
    let mut disks = BTreeMap::new();
    for id in 1..=3 {
        let listener = listen().await;
        let member = Member {
            name: format!("s{id}"),
            peer_address: listener.local_addr().unwrap().to_string(),
            api_address: String::new(),
        };
        fleet.members.insert(id, member.clone());

        let faults = Arc::new(Faults::default());
        disks.insert(id, faults.clone());
        let engine = RocksEngine::open(&fleet.path(id), &Owner::new(id)).unwrap();
        let config = ReplicaConfig {
            storage: Storage::Engine(Arc::new(FaultyEngine(engine, faults))),
            dial: fleet.dial(),
            timing: fleet.timing.clone(),
            ..ReplicaConfig::single(id, fleet.path(id))
        };
        fleet.run(config, listener).await;

        let leader = fleet.at(1);
        if id == 1 {
            leader.initialize(fleet.members.clone()).await.unwrap();
            leader.wait_for_leader(TIMEOUT).await.unwrap();
        } else {
            leader.add_learner(id, member).await.unwrap();
            leader.promote(id).await.unwrap();
        }
    }
    (fleet, disks)
}

/// Writes through a server until a condition holds. A write may fail while leadership moves.
async fn write_until(fleet: &Fleet, id: u64, description: &str, condition: impl Fn() -> bool) {
    let writing = async {
        while !condition() {
            fleet.at(id).propose(put("/load", "1")).await.ok();
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    };
    let finished = tokio::time::timeout(TIMEOUT, writing).await;
    finished.unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_stalled_disk_steps_down_and_recovers() {
    let (mut fleet, disks) = start_three().await;
    disks[&1].is_stalled.store(true, Ordering::Relaxed);
    fleet.at(2).propose(put("/a", "1")).await.unwrap();
    wait_until(fleet.at(2), "leadership has moved", |status| {
        matches!(status.leader, Some(2 | 3))
    })
    .await;
    fleet.at(2).propose(put("/a", "2")).await.unwrap();

    wait_until(fleet.at(1), "the old leader reports the stall", |status| {
        status.role == Role::Follower && status.alarms == [Alarm::DiskStalled]
    })
    .await;
    assert!(fleet.at(1).has_lost_quorum());
    assert!(!fleet.at(1).leadership().borrow().is_leader);
    let rejected = fleet.at(1).propose(put("/a", "3")).await;
    assert!(matches!(rejected, Err(ProposeError::NoLeader(_))));
    let leader = fleet.at(2).status().leader.unwrap();
    let elections = fleet.at(leader).measurements().elections;
    assert_eq!(elections, [(ElectionCause::Transfer, 1)].into());

    disks[&1].is_stalled.store(false, Ordering::Relaxed);
    wait_until(fleet.at(1), "the old leader has recovered", |status| {
        status.leader == Some(leader) && status.alarms.is_empty()
    })
    .await;
    fleet.at(1).read_barrier().await.unwrap();
    assert_eq!(value(fleet.at(1), "/a").unwrap(), "2");
    assert!(!fleet.at(1).has_lost_quorum());
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_stays_when_all_disks_stall() {
    let (mut fleet, disks) = start_three().await;
    let term = fleet.at(1).status().term;
    // A write that only the leader has yet to finish would make its disk look like the only stalled one.
    let last_index = fleet.at(1).status().last_log_index;
    for (id, disk) in &disks {
        wait_until(fleet.at(*id), "the disk is idle", |status| {
            status.applied_index >= last_index && disk.pending_writes.load(Ordering::Relaxed) == 0
        })
        .await;
    }
    for disk in disks.values() {
        disk.is_stalled.store(true, Ordering::Relaxed);
    }
    let recovery = async {
        wait_until(fleet.at(1), "the stall is reported", |status| {
            status.alarms == [Alarm::DiskStalled]
        })
        .await;
        // So would a follower that recovers first.
        disks[&1].is_stalled.store(false, Ordering::Relaxed);
        wait_until(fleet.at(1), "the leader has recovered", |status| {
            status.alarms.is_empty()
        })
        .await;
        for disk in disks.values() {
            disk.is_stalled.store(false, Ordering::Relaxed);
        }
    };
    // The first write only makes the stall visible, and may time out.
    let _ = tokio::join!(fleet.at(1).propose(put("/a", "1")), recovery);
    fleet.at(2).propose(put("/a", "2")).await.unwrap();
    assert_eq!(fleet.at(1).status().term, term);
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_leaves_a_slow_disk_only_for_a_clearly_faster_one() {
    let (mut fleet, disks) = start_three().await;
    let term = fleet.at(1).status().term;
    // An idle server stops measuring its disk at 100 ms, and a transferee must be four times as fast as the leader.
    for disk in disks.values() {
        disk.latency_ms.store(400, Ordering::Relaxed);
    }
    // The alarm takes longer than a transfer would, so it marks the end of the period without a transfer.
    let is_slow = |id| fleet.at(id).status().alarms == [Alarm::DiskSlow];
    write_until(&fleet, 1, "all disks are slow", || (1..=3).all(is_slow)).await;
    assert_eq!(fleet.at(1).status().term, term);
    let measurements = fleet.at(1).measurements();
    assert!(measurements.sync_counts[9..].iter().sum::<u64>() >= 3);
    assert!(measurements.sync_total >= Duration::from_millis(1200));

    // No more writes follow, so server 3 has to notice by itself that its disk has recovered.
    disks[&3].latency_ms.store(0, Ordering::Relaxed);
    wait_until(fleet.at(3), "the fast server leads", |status| {
        status.role == Role::Leader && status.alarms.is_empty()
    })
    .await;
    fleet.kill_all().await;
}
