//! Tests that damage is found while a replica runs, and that a damaged server can replace itself without weakening the
//! quorum.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;
use trireme_raft::damage::damage_of;
use trireme_raft::engine::{Column, Engine, Write};
use trireme_raft::repair::{Unrepairable, new_server_id, wait_for_intact_quorum};
use trireme_raft::rocks::{Owner, RocksEngine};
use trireme_raft::{Alarm, Failure, Member, Timing};
use trireme_state::layout::{Record, live_key};

use crate::fleet::{Fleet, TIMEOUT, put, value, wait_until};

fn timing() -> Timing {
    Timing {
        compare_ms: 50,
        ..Timing::simulated()
    }
}

fn persist(engine: &RocksEngine, column: Column, key: Bytes, value: Bytes) {
    let (done, result) = mpsc::channel();
    let write = Write::Put { column, key, value };
    engine.persist(
        vec![write],
        Box::new(move |result| done.send(result).unwrap()),
    );
    result.recv().unwrap().unwrap();
}

/// Scrubs a store, and returns the cause of the damage that the scrub has found.
fn scrub(engine: &RocksEngine) -> Option<String> {
    let (done, result) = mpsc::channel();
    engine.scrub(Box::new(move |result| done.send(result).unwrap()));
    let error = result.recv().unwrap().err()?;
    Some(damage_of(&error).unwrap_or_else(|| panic!("the scrub failed: {error}")))
}

/// Returns an open store whose data is in an SST file and in the block cache.
fn running_store() -> (TempDir, RocksEngine) {
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    let mut random = StdRng::seed_from_u64(1);
    let keys = (0..20).map(|number| Bytes::from(format!("test/{number}")));
    for key in keys.clone() {
        let mut value = vec![0; 100_000];
        random.fill_bytes(&mut value);
        persist(&engine, Column::State, key, value.into());
    }
    assert_eq!(scrub(&engine), None);
    for key in keys {
        assert!(engine.get(Column::State, &key).unwrap().is_some());
    }
    (store, engine)
}

/// Returns the largest file of the store whose name contains `part`.
fn largest_file(store: &Path, part: &str) -> PathBuf {
    let entries =
        [store.to_owned(), store.join("db")].map(|directory| std::fs::read_dir(directory).unwrap());
    let entries = entries.into_iter().flatten().map(Result::unwrap);
    let matching = entries.filter(|entry| entry.file_name().to_str().unwrap().contains(part));
    let largest = matching.max_by_key(|entry| entry.metadata().unwrap().len());
    largest.unwrap().path()
}

/// Flips one bit in place, at the given percentage of the file's length.
fn flip_bit(path: &Path, percent: usize) {
    use std::os::unix::fs::FileExt;
    let bytes = std::fs::read(path).unwrap();
    let offset = bytes.len() * percent / 100;
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[offset] ^ 1], offset as u64)
        .unwrap();
}

fn truncate(path: &Path) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_len((file.metadata().unwrap().len() / 2) | 1)
        .unwrap();
}

#[test]
fn scrub_finds_damage_that_the_caches_hide() {
    type Fault = fn(&Path);
    let faults: [(&str, Fault); 3] = [
        ("bit flip", |path| flip_bit(path, 50)),
        ("truncation", truncate),
        ("deletion", |path| std::fs::remove_file(path).unwrap()),
    ];
    for part in [".sst", "MANIFEST", "CURRENT", "store.json"] {
        for (name, fault) in faults {
            // The store of an earlier release has no `store.json`, so a store without that file is valid.
            if (part, name) == ("store.json", "deletion") {
                continue;
            }
            let (store, engine) = running_store();
            fault(&largest_file(store.path(), part));
            assert!(scrub(&engine).is_some(), "{name} of {part}");
        }
    }
}

#[test]
fn scrub_heals_a_damaged_write_ahead_log() {
    let (store, engine) = running_store();
    for key in ["a", "b", "c"] {
        persist(&engine, Column::State, key.into(), vec![7; 1000].into());
    }
    flip_bit(&largest_file(store.path(), ".log"), 10);
    assert_eq!(scrub(&engine), None);
    drop(engine);
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    assert!(engine.get(Column::State, b"a").unwrap().is_some());
}

#[test]
fn every_bit_flip_in_the_metadata_file_is_damage_or_harmless() {
    let store = TempDir::new().unwrap();
    let owner = Owner {
        cluster: Some("0123abcd".into()),
        ..Owner::new(1)
    };
    drop(RocksEngine::open(store.path(), &owner).unwrap());
    let path = store.path().join("store.json");
    let intact = std::fs::read(&path).unwrap();
    for offset in 0..intact.len() {
        let mut bytes = intact.clone();
        bytes[offset] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        if let Err(error) = RocksEngine::open(store.path(), &owner) {
            assert!(damage_of(&error).is_some(), "byte {offset}: {error}");
        }
    }
}

async fn fleet_with_a_key() -> Fleet {
    let fleet = Fleet::of_three(timing()).await;
    fleet.at(1).propose(put("key", "right")).await.unwrap();
    fleet.converged().await;
    fleet
}

/// Stops a server, changes the value of the key in its store, and starts the server again.
async fn diverge(fleet: &mut Fleet, id: u64, value: &'static str) {
    fleet.kill(id).await;
    let engine = RocksEngine::open(&fleet.path(id), &Owner::new(id)).unwrap();
    let key = live_key(b"key");
    let stored = engine.get(Column::State, &key).unwrap().unwrap();
    let record = Record {
        value: value.into(),
        ..Record::decode(&key, stored).unwrap()
    };
    persist(&engine, Column::State, key, record.encode());
    drop(engine);
    fleet.start(id).await;
}

/// Returns the leader once it has raised the divergence alarm. A restarted server can cause an election meanwhile.
async fn leader_with_divergence(fleet: &Fleet) -> u64 {
    let polling = async {
        loop {
            let leader = fleet.leader().await;
            let alarms = fleet.at(leader).status().alarms;
            if alarms.contains(&Alarm::Divergence) {
                return leader;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let leader = tokio::time::timeout(TIMEOUT, polling).await;
    leader.expect("timed out waiting for the divergence alarm")
}

async fn damage_found_on(fleet: &Fleet, id: u64) -> String {
    match tokio::time::timeout(TIMEOUT, fleet.at(id).failed()).await {
        Ok(Failure::Damaged(cause)) => cause,
        other => panic!("server {id} was not quarantined: {other:?}"),
    }
}

#[tokio::test]
async fn diverged_follower_is_quarantined_and_the_others_continue() {
    let mut fleet = fleet_with_a_key().await;
    diverge(&mut fleet, 3, "wrong").await;
    let cause = damage_found_on(&fleet, 3).await;
    assert!(cause.contains("differ from those of a quorum"), "{cause}");
    fleet.at(2).propose(put("later", "1")).await.unwrap();
    wait_until(fleet.at(1), "the alarm is cleared", |status| {
        status.alarms.is_empty()
    })
    .await;
}

#[tokio::test]
async fn divergence_without_an_agreeing_quorum_only_raises_an_alarm() {
    let mut fleet = fleet_with_a_key().await;
    fleet.kill(2).await;
    diverge(&mut fleet, 3, "wrong").await;
    let leader = leader_with_divergence(&fleet).await;
    let has_alarm =
        |status: &trireme_raft::ReplicaStatus| status.alarms.contains(&Alarm::Divergence);
    // The correct copy is unknown, so neither server is healthy. The follower keeps serving requests.
    assert!(!fleet.at(leader).health().is_ready());
    let follower = fleet.at(if leader == 1 { 3 } else { 1 });
    wait_until(follower, "the follower reports the divergence", |_| {
        let health = follower.health();
        health.is_ready() && health.problem(trireme_raft::Check::Integrity).is_some()
    })
    .await;
    // Make the diverged server the leader. Once the third server breaks the tie, the leader must quarantine itself.
    fleet.at(1).transfer_leader(3).await.unwrap();
    wait_until(fleet.at(3), "the new leader raises the alarm", has_alarm).await;
    fleet.start(2).await;
    damage_found_on(&fleet, 3).await;
    fleet.kill(3).await;
    fleet.leader().await;
    fleet.at(1).propose(put("later", "1")).await.unwrap();
}

#[tokio::test]
async fn undecided_divergence_ends_when_one_member_is_left() {
    let mut fleet = fleet_with_a_key().await;
    fleet.at(1).remove(2).await.unwrap();
    fleet.kill(2).await;
    diverge(&mut fleet, 3, "wrong").await;
    let leader = leader_with_divergence(&fleet).await;
    let other = if leader == 1 { 3 } else { 1 };
    let replica = fleet.at(leader);
    replica.remove(other).await.unwrap();
    wait_until(replica, "the integrity check passes", |_| {
        let health = replica.health();
        health.problem(trireme_raft::Check::Integrity).is_none()
    })
    .await;
}

#[tokio::test]
async fn follower_that_lost_acknowledged_entries_is_quarantined() {
    let mut fleet = fleet_with_a_key().await;
    fleet.kill(3).await;
    let older = fleet.directory.path().join("older");
    let copy = std::process::Command::new("cp")
        .arg("-a")
        .args([&fleet.path(3), &older])
        .status();
    assert!(copy.unwrap().success());
    fleet.start(3).await;
    fleet.at(1).propose(put("acknowledged", "1")).await.unwrap();
    wait_until(
        fleet.at(1),
        "server 3 has acknowledged the entry",
        |status| status.matched.get(&3) == Some(&status.last_log_index),
    )
    .await;
    // The older copy is consistent in itself, so only the leader can tell that entries are missing.
    fleet.kill(3).await;
    std::fs::remove_dir_all(fleet.path(3)).unwrap();
    std::fs::rename(&older, fleet.path(3)).unwrap();
    fleet.start(3).await;
    let cause = damage_found_on(&fleet, 3).await;
    assert!(cause.contains("has acknowledged entry"), "{cause}");
}

async fn intact_quorum(fleet: &Fleet, id: u64) -> Result<BTreeMap<u64, Member>, Unrepairable> {
    let name = fleet.members[&id].name.clone();
    wait_for_intact_quorum(
        name,
        fleet.members.clone(),
        Default::default(),
        fleet.dial(),
        timing(),
    )
    .await
}

#[tokio::test]
async fn repaired_server_replaces_its_old_id_in_one_change() {
    let mut fleet = fleet_with_a_key().await;
    fleet.kill(3).await;
    assert_eq!(intact_quorum(&fleet, 3).await.as_ref(), Ok(&fleet.members));
    let id = new_server_id();
    let member = fleet.members[&3].clone();
    fleet.members.insert(id, member.clone());
    fleet.start(id).await;
    fleet.at(2).add_learner(id, member).await.unwrap();
    assert_eq!(fleet.at(1).status().voters, [1, 2, 3]);
    fleet.at(2).promote(id).await.unwrap();
    let status = fleet.at(1).status();
    assert_eq!(status.voters, [1, 2, id]);
    assert_eq!(status.members.len(), 3);
    fleet.kill(1).await;
    fleet.leader().await;
    fleet.at(id).propose(put("later", "1")).await.unwrap();
    assert_eq!(value(fleet.at(id), "key").unwrap(), "right");
}

#[tokio::test]
async fn damaged_server_waits_until_the_others_have_a_quorum() {
    let mut fleet = fleet_with_a_key().await;
    fleet.kill(2).await;
    fleet.kill(3).await;
    let name = fleet.members[&3].name.clone();
    let mut waiting = wait_for_intact_quorum(
        name,
        fleet.members.clone(),
        Default::default(),
        fleet.dial(),
        timing(),
    );
    // Server 1 is reachable and may still consider itself the leader, but it cannot confirm that.
    let read_timeout = Duration::from_millis(timing().read_ms + 1000);
    let early = tokio::time::timeout(read_timeout, &mut waiting).await;
    assert!(early.is_err(), "{early:?}");
    fleet.start(2).await;
    assert!(
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .unwrap()
            .is_ok()
    );
}

#[tokio::test]
async fn repair_is_rejected_after_removal_and_without_an_intact_copy() {
    let mut fleet = fleet_with_a_key().await;
    fleet.kill(3).await;
    fleet.at(1).remove(3).await.unwrap();
    assert_eq!(intact_quorum(&fleet, 3).await, Err(Unrepairable::Removed));
    fleet.kill_all().await;
    let stop = CancellationToken::new();
    for id in [1, 2] {
        fleet.reject_peers(id, stop.clone()).await;
    }
    let verdict = intact_quorum(&fleet, 3).await;
    assert_eq!(verdict, Err(Unrepairable::NoIntactCopy));
}

#[tokio::test]
async fn a_damaged_peer_that_has_exited_still_counts_as_damaged() {
    let mut fleet = fleet_with_a_key().await;
    fleet.kill_all().await;
    let stop = CancellationToken::new();
    for id in [1, 2] {
        fleet.reject_peers(id, stop.clone()).await;
    }
    let mut waiting = Box::pin(intact_quorum(&fleet, 3));
    // The server stays up for long enough that its peers can learn of its own damage.
    let early = tokio::time::timeout(Duration::from_secs(3), &mut waiting).await;
    assert!(early.is_err(), "{early:?}");
    stop.cancel();
    let verdict = tokio::time::timeout(TIMEOUT, waiting).await;
    assert_eq!(
        verdict.expect("still waiting"),
        Err(Unrepairable::NoIntactCopy)
    );
}
