//! Tests of servers that are reverted to an earlier copy of their store, as by a VM snapshot.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use trireme_proto::raft::Payload;
use trireme_proto::raft::raft_client::RaftClient;
use trireme_raft::{Failure, Timing};

use crate::fleet::{Fleet, TIMEOUT, put, value, wait_until};

fn copy(from: &Path, to: &Path) {
    if to.exists() {
        std::fs::remove_dir_all(to).unwrap();
    }
    let status = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(status.unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_writes_that_the_leader_lacks_stops_and_keeps_them() {
    check_that_forgotten_writes_are_kept(Timing::default(), 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_does_not_replace_writes_that_the_leader_lacks() {
    let timing = Timing {
        snapshot_entries: 40,
        keep_entries: 5,
        ..Timing::default()
    };
    check_that_forgotten_writes_are_kept(timing, 120).await;
}

/// Lets a reverted server and a lagging one forget the writes of server 1, which returns after `later_writes` others.
async fn check_that_forgotten_writes_are_kept(timing: Timing, later_writes: usize) {
    let mut fleet = Fleet::of_three(timing).await;
    let snapshot = fleet.directory.path().join("snapshot");
    fleet.converged().await;
    fleet.kill(2).await;
    copy(&fleet.path(2), &snapshot);
    fleet.start(2).await;
    fleet.kill(3).await;
    for number in 0..20 {
        let write = put(format!("/paid-{number}"), "x");
        while fleet.at(1).propose(write.clone()).await.is_err() {}
    }

    fleet.kill_all().await;
    copy(&snapshot, &fleet.path(2));
    fleet.start(2).await;
    fleet.start(3).await;
    // The new leader's term must exceed that of server 1, which could otherwise win an election.
    for _ in 0..3 {
        let leader = fleet.leader().await;
        let follower = if leader == 2 { 3 } else { 2 };
        let _ = fleet.at(leader).transfer_leader(follower).await;
    }
    let leader = fleet.leader().await;
    for _ in 0..later_writes {
        while fleet.at(leader).propose(put("/later", "x")).await.is_err() {}
    }
    fleet.start(1).await;

    let failure = tokio::time::timeout(TIMEOUT, fleet.at(1).failed()).await;
    assert!(matches!(failure, Ok(Failure::Damaged(_))), "{failure:?}");
    assert!(fleet.at(1).has_unique_writes());
    assert!(value(fleet.at(1), "/paid-19").is_some());
    assert!(value(fleet.at(1), "/later").is_none());
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_server_from_before_the_others_joined_does_not_disturb_them() {
    let mut fleet = Fleet::new(Timing::default());
    let snapshot = fleet.directory.path().join("snapshot");
    fleet.start(1).await;
    let members = BTreeMap::from([(1, fleet.members[&1].clone())]);
    fleet.at(1).initialize(members).await.unwrap();
    fleet.at(1).propose(put("/first", "x")).await.unwrap();
    fleet.kill(1).await;
    copy(&fleet.path(1), &snapshot);

    fleet.start(1).await;
    for id in [2, 3] {
        fleet.start(id).await;
        let member = fleet.members[&id].clone();
        fleet.at(1).add_learner(id, member).await.unwrap();
        fleet.at(1).promote(id).await.unwrap();
    }
    fleet.converged().await;
    fleet.kill_all().await;

    // Each restart raises the reverted server's term.
    copy(&snapshot, &fleet.path(1));
    for _ in 0..5 {
        fleet.start(1).await;
        fleet.at(1).propose(put("/alone", "x")).await.unwrap();
        fleet.kill(1).await;
    }
    fleet.start(1).await;
    fleet.at(1).propose(put("/alone", "x")).await.unwrap();
    let own_term = fleet.at(1).status().term;

    fleet.start(2).await;
    fleet.start(3).await;
    while fleet.at(2).propose(put("/kept", "x")).await.is_err() {}
    let leader = fleet.at(2).status().leader.unwrap();
    wait_until(fleet.at(leader), "server 1 is unresponsive", |status| {
        status.unresponsive == [1]
    })
    .await;
    assert_eq!(fleet.at(1).status().term, own_term);
    assert_eq!(fleet.at(1).status().voters, [1]);
    assert!(value(fleet.at(2), "/alone").is_none());
    fleet.kill_all().await;
}

#[tokio::test]
async fn the_only_voter_rejects_other_servers_before_it_has_elected_itself() {
    let mut fleet = Fleet::new(Timing::default());
    fleet.start(1).await;
    let members = BTreeMap::from([(1, fleet.members[&1].clone())]);
    fleet.at(1).initialize(members).await.unwrap();
    fleet.at(1).propose(put("/first", "x")).await.unwrap();
    fleet.kill(1).await;

    fleet.start(1).await;
    while fleet.at(1).status().voters.is_empty() {
        tokio::task::yield_now().await;
    }
    let mut peer = RaftClient::new(fleet.at(1).service());
    let rejection = peer.vote(Payload::default()).await.unwrap_err();
    assert!(rejection.message().contains("only voter"), "{rejection}");
    drop(peer);
    fleet.kill_all().await;
}
