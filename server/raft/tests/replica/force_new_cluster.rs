//! Tests of creating a single-server cluster from a backup or from the store of the last surviving server.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use trireme_raft::engine::Engine;
use trireme_raft::force_new_cluster::{self, Pair};
use trireme_raft::rocks::{Owner, RocksEngine};
use trireme_raft::{Member, Replica, ReplicaConfig, Timing};
use trireme_state::{RangeError, Revision};

use crate::fleet::{Fleet, TIMEOUT, create, prefix, wait_until};

/// Returns all raw keys and values in a replica's state machine, as a backup would contain them.
fn state(replica: &Replica) -> Vec<io::Result<Pair>> {
    let mut pairs = Vec::new();
    replica.with_state(&mut |view| {
        pairs.extend(view.scan(&[], &[0xFF]).map(|pair| Ok(pair.unwrap())));
    });
    pairs
}

/// Leaves a snapshot of the last applied entry in the store of a stopped server.
fn take_snapshot(store: &Path, owner: &Owner) {
    let engine = RocksEngine::open(store, owner).unwrap();
    let (sender, receiver) = std::sync::mpsc::channel();
    let closed = sender.clone();
    engine.checkpoint(Box::new(move |result| {
        sender.send(result.map(drop)).unwrap()
    }));
    receiver.recv().unwrap().unwrap();
    engine.close(Box::new(move |result| closed.send(result).unwrap()));
    receiver.recv().unwrap().unwrap();
}

fn contents(replica: &Replica) -> BTreeMap<Bytes, Bytes> {
    let found = replica.range(&prefix("/")).unwrap().kvs;
    found.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

/// Asserts that a replica works after disaster recovery: it serves the `expected` data and accepts writes. A watch that
/// resumes from a revision before the recovery must fail as compacted, so that its client relists.
async fn assert_recovered(
    replica: &Replica,
    expected: &BTreeMap<Bytes, Bytes>,
    last_revision: Revision,
) {
    assert!(replica.wait_for_leader(TIMEOUT).await.is_some());
    assert_eq!(&contents(replica), expected);
    assert_eq!(replica.status().voters, [replica.id()]);
    replica.propose(create("/later", "x")).await.unwrap();
    // Simulate a client that saw revisions slightly newer than the recovered data before the failure. Its watch must
    // fail as compacted.
    let watch = replica.watch("/".into(), "0".into(), last_revision + 10);
    let error = watch
        .err()
        .expect("a watch that resumes from the discarded history should fail");
    assert!(matches!(error, RangeError::Compacted { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_from_a_backup() {
    let mut fleet = Fleet::new(Timing::default());
    fleet.start(1).await;
    let members = BTreeMap::from([(1, fleet.members[&1].clone())]);
    fleet.at(1).initialize(members).await.unwrap();
    for number in 0..50 {
        let put = create(format!("/{number}"), "x".repeat(number * 100));
        fleet.at(1).propose(put).await.unwrap();
    }
    let expected = contents(fleet.at(1));
    let last_revision = fleet.at(1).revision();
    let copy = state(fleet.at(1));

    let scratch = tempfile::tempdir().unwrap();
    let owner = Owner::new(7);
    let member = Member::default();
    force_new_cluster::restore_store(
        scratch.path(),
        &owner,
        member.clone(),
        &mut copy.into_iter(),
    )
    .unwrap();
    let again =
        force_new_cluster::restore_store(scratch.path(), &owner, member, &mut std::iter::empty());
    assert_eq!(again.unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    let mut config = ReplicaConfig::single(7, scratch.path());
    config.member = true;
    let replica = Replica::open(config).await.unwrap();
    assert_recovered(&replica, &expected, last_revision).await;
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_from_the_last_survivor() {
    let mut fleet = Fleet::of_three(Timing::default()).await;
    for number in 0..50 {
        let put = create(format!("/{number}"), "x");
        fleet.at(1).propose(put).await.unwrap();
    }
    let last_revision = fleet.at(1).revision();
    wait_until(fleet.at(2), "server 2 has applied all writes", |status| {
        status.revision == last_revision
    })
    .await;
    let expected = contents(fleet.at(1));
    fleet.kill_all().await;

    let store = fleet.path(2);
    let owner = Owner {
        member: true,
        ..Owner::new(2)
    };
    take_snapshot(&store, &owner);
    for _ in 0..2 {
        let survivor = force_new_cluster::inspect(&store, &owner).unwrap();
        assert_eq!(
            (survivor.revision, survivor.members.len()),
            (last_revision, 3)
        );
    }
    let member = fleet.members[&2].clone();
    let survivor = force_new_cluster::force_new_cluster(&store, &owner, member).unwrap();
    assert_eq!(survivor.revision, last_revision);
    fleet.start(2).await;
    assert_recovered(fleet.at(2), &expected, last_revision).await;
    // A server that lost its disk rejoins under a new ID.
    fleet.start(4).await;
    let newcomer = fleet.members[&4].clone();
    fleet.at(2).add_learner(4, newcomer).await.unwrap();
    fleet.at(2).promote(4).await.unwrap();
    fleet.converged().await;
    fleet.kill_all().await;
}
