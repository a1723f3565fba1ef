//! Tests of a three-server cluster over loopback TLS.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use trireme_raft::{Member, ProposeError, Release, Replica, Timing, WatchBatch};

use crate::fleet::{Fleet, TIMEOUT, create, prefix, put, txn, value, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_dies_and_nothing_is_lost() {
    let mut fleet = Fleet::of_three(Timing::default()).await;
    for n in 0..30u64 {
        // Any server accepts a proposal, and has applied it when it responds.
        let at = fleet.at(1 + n % 3);
        assert!(
            txn(at
                .propose(create(format!("/k{n:02}"), "before"))
                .await
                .unwrap())
            .succeeded
        );
        assert_eq!(value(at, &format!("/k{n:02}")).unwrap(), "before");
    }
    let first = fleet.leader().await;
    fleet.kill(first).await;
    let second = fleet.leader().await;
    assert_ne!(first, second);
    for n in 30..60u64 {
        let at = fleet.running.values().nth(n as usize % 2).unwrap();
        at.replica
            .propose(create(format!("/k{n:02}"), "after"))
            .await
            .unwrap();
    }
    fleet.start(first).await;
    fleet.at(first).read_barrier().await.unwrap();
    let all = fleet.at(first).range(&prefix("/k")).unwrap();
    assert_eq!(all.kvs.len(), 60);
    fleet.converged().await;

    // Restart all servers at once.
    fleet.kill_all().await;
    for id in [1, 2, 3] {
        fleet.start(id).await;
    }
    fleet.leader().await;
    fleet.at(2).read_barrier().await.unwrap();
    assert_eq!(fleet.at(2).range(&prefix("/k")).unwrap().kvs.len(), 60);
    // An empty store is at revision 1, so the 60 writes bring it to revision 61.
    assert_eq!(fleet.at(2).revision(), 61);
    fleet.converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_reachable_at_its_new_address() {
    let mut fleet = Fleet::of_three(Timing::default()).await;
    // Move each server to a new address in turn, while that server is the leader.
    for _ in 0..3 {
        let moving = fleet.leader().await;
        fleet.kill(moving).await;
        fleet.leader().await;
        let old = fleet.members.remove(&moving).unwrap();

        // Bind the server's old address, so that the restarted server has to listen on a different one.
        let _occupied = tokio::net::TcpListener::bind(&old.peer_address)
            .await
            .unwrap();
        fleet.start(moving).await;

        let member = fleet.members[&moving].clone();
        assert_ne!(member, old);
        let other = fleet
            .running
            .keys()
            .copied()
            .find(|id| *id != moving)
            .unwrap();
        fleet
            .at(other)
            .add_learner(moving, member.clone())
            .await
            .unwrap();
        fleet
            .at(other)
            .propose(put("/k", format!("{moving}")))
            .await
            .unwrap();
        fleet.converged().await;

        // The status is published shortly after the entries have been applied.
        wait_until(fleet.at(moving), "the new address is known", |status| {
            status.members[&moving] == member
        })
        .await;
        assert_eq!(fleet.at(moving).status().voters.len(), 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_far_behind_gets_a_snapshot() {
    let timing = Timing {
        snapshot_entries: 50,
        keep_entries: 5,
        ..Timing::default()
    };
    let mut fleet = Fleet::of_three(timing).await;
    let leader = fleet.leader().await;
    let lagging = (1..=3).find(|id| *id != leader).unwrap();
    fleet.at(leader).propose(put("/old", "gone")).await.unwrap();
    fleet.kill(lagging).await;
    for n in 0..300 {
        let value = vec![b'x'; 2000];
        fleet
            .at(leader)
            .propose(put(format!("/k{}", n % 100), value))
            .await
            .unwrap();
    }
    wait_until(fleet.at(leader), "the log is purged", |status| {
        status.purged_index > 200
    })
    .await;
    fleet.start(lagging).await;
    wait_until(fleet.at(lagging), "a snapshot is installed", |status| {
        status.snapshot_index > 200
    })
    .await;
    fleet.converged().await;
    assert_eq!(
        fleet.at(lagging).range(&prefix("/k")).unwrap().kvs.len(),
        100
    );

    // The installed snapshot survives a restart, and replication continues from it.
    fleet.kill(lagging).await;
    fleet.start(lagging).await;
    fleet
        .at(lagging)
        .propose(put("/new", "here"))
        .await
        .unwrap();
    assert_eq!(value(fleet.at(lagging), "/new").unwrap(), "here");
    assert_eq!(value(fleet.at(lagging), "/old").unwrap(), "gone");
    fleet.converged().await;

    // A new server also receives a snapshot.
    fleet.start(4).await;
    let member = fleet.members[&4].clone();
    fleet.at(lagging).add_learner(4, member).await.unwrap();
    wait_until(fleet.at(4), "a snapshot is installed", |status| {
        status.snapshot_index > 200
    })
    .await;
    fleet.converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_and_removed() {
    // Long election timeouts prevent spurious elections on a busy machine.
    let timing = Timing {
        election_min_ms: 1_000,
        election_max_ms: 1_500,
        ..Timing::default()
    };
    let mut fleet = Fleet::of_three(timing).await;
    fleet.at(1).propose(put("/a", "1")).await.unwrap();

    let leader = fleet.leader().await;
    let other = (1..=3).find(|id| *id != leader).unwrap();
    // Request the leader transfer on a follower, which must forward the request to the leader.
    fleet.at(other).transfer_leader(other).await.unwrap();
    assert_eq!(fleet.leader().await, other);
    fleet.start(4).await;

    let member = fleet.members[&4].clone();
    fleet
        .at(leader)
        .add_learner(4, member.clone())
        .await
        .unwrap();
    wait_until(fleet.at(1), "the learner is a member", |status| {
        status.learners == [4]
    })
    .await;
    fleet.at(leader).promote(4).await.unwrap();
    wait_until(fleet.at(1), "there are four voters", |status| {
        status.voters == [1, 2, 3, 4]
    })
    .await;
    assert_eq!(fleet.at(2).member(4), Some(member));
    fleet.at(4).remove(other).await.unwrap();
    fleet.kill(other).await;

    let now = fleet.leader().await;
    assert_ne!(now, other);
    fleet.at(4).propose(put("/a", "2")).await.unwrap();
    assert_eq!(value(fleet.at(4), "/a").unwrap(), "2");
    assert!(!fleet.at(4).status().members.contains_key(&other));

    let error = fleet.at(now).remove(99).await.unwrap_err();
    assert!(
        error.to_string().contains("99 is not a cluster member"),
        "{error}"
    );

    // Stop the leader and immediately request a membership change. The request must wait for a new leader and then
    // succeed.
    fleet.kill(now).await;
    let (left, _) = fleet
        .members
        .iter()
        .find(|(id, _)| ![now, other].contains(id))
        .unwrap();
    fleet.at(*left).remove(now).await.unwrap();
    fleet.converged().await;
}

/// A server that rejoins with an empty disk and a new ID must not vote or accept entries on behalf of the previous
/// server at its address. Otherwise, the previous server's ID could cast two votes in one term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_rejects_requests_for_its_predecessor_at_the_same_address() {
    let mut fleet = Fleet::of_three(Timing {
        propose_ms: 2_000,
        ..Timing::default()
    })
    .await;
    fleet.at(1).propose(put("/a", "1")).await.unwrap();
    fleet.converged().await;
    fleet.kill_all().await;
    for (predecessor, id) in [(2, 4), (3, 5)] {
        let address = fleet.members[&predecessor].peer_address.clone();
        let member = Member {
            name: format!("s{id}"),
            peer_address: address,
            api_address: String::new(),
        };
        fleet.members.insert(id, member);
        fleet.start(id).await;
    }
    fleet.start(1).await;
    let error = fleet.at(1).propose(put("/a", "2")).await.unwrap_err();
    assert!(matches!(error, ProposeError::NoLeader(_)), "{error}");
    assert_eq!(fleet.at(4).status().last_log_index, 0);

    // Server 1 becomes leader again once one of its original peers is back.
    fleet.kill(4).await;
    fleet.start(2).await;
    fleet.at(1).propose(put("/a", "3")).await.unwrap();
    fleet.at(2).read_barrier().await.unwrap();
    assert_eq!(value(fleet.at(2), "/a").unwrap(), "3");
    fleet.kill_all().await;
}

/// Collects the non-empty batches of a watch until it reaches revision `until`.
async fn collect(replica: &Arc<Replica>, after: u64, until: u64) -> Vec<WatchBatch> {
    let start = Bytes::from_static(b"/w");
    let end = Bytes::from_static(b"/x");
    let mut watch = replica.watch(start, end, after).unwrap();
    let mut seen = Vec::new();
    while watch.revision() < until {
        let batch = tokio::time::timeout(TIMEOUT, watch.next())
            .await
            .expect("timed out waiting for a watch event");
        let batch = batch.expect("the watch should still be open").unwrap();
        if !batch.events.is_empty() {
            seen.push(batch);
        }
    }
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_has_no_gaps_or_duplicates() {
    let timing = Timing {
        progress_ms: 50,
        ..Timing::default()
    };
    let mut fleet = Fleet::of_three(timing).await;
    let leader = fleet.leader().await;
    let (a, b) = match leader {
        1 => (2, 3),
        2 => (1, 3),
        _ => (1, 2),
    };
    let watching = tokio::spawn({
        let replica = fleet.at(a).clone();
        async move { collect(&replica, 0, 121).await }
    });
    let mut written = 0u64;
    for n in 0..120u64 {
        if n == 60 {
            fleet.kill(leader).await;
        }
        let key = if n % 4 == 3 {
            format!("/other{n}")
        } else {
            format!("/w{n}")
        };
        // Treat any error as a test failure instead of retrying. A create can be retried safely only after an error
        // that guarantees that the create was not applied.
        let reply = fleet.at(b).propose(create(key, "v")).await;
        let reply = match reply {
            Ok(reply) => txn(reply),
            Err(error) => panic!("{n}: {error}"),
        };
        written = reply.revision;
    }

    // An empty store is at revision 1, so the 120 writes bring it to revision 121.
    assert_eq!(written, 121);
    let seen = tokio::time::timeout(TIMEOUT, watching)
        .await
        .unwrap()
        .unwrap();
    let revisions: Vec<u64> = seen.iter().map(|batch| batch.revision).collect();
    let expected: Vec<u64> = (2..=121).filter(|n| (n - 2) % 4 != 3).collect();
    assert_eq!(revisions, expected);

    // A watch resumed from the middle on another replica returns the same events.
    let rest = collect(fleet.at(b), 50, 121).await;
    assert_eq!(
        rest,
        seen.into_iter()
            .filter(|batch| batch.revision > 50)
            .collect::<Vec<_>>()
    );
}

/// Checks that a server without a quorum fails requests quickly. The first request still waits for a leader until the
/// proposal timeout. Once the quorum has been lost for longer than that timeout, further requests fail quickly so that
/// clients fail over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_quorum_fails_fast() {
    let timing = Timing {
        propose_ms: 4_000,
        ..Timing::default()
    };
    let limit = Duration::from_millis(timing.propose_ms);
    let mut fleet = Fleet::of_three(timing).await;
    let leader = fleet.leader().await;
    let left = (1..=3).find(|id| *id != leader).unwrap();
    for id in (1..=3).filter(|id| *id != left) {
        fleet.kill(id).await;
    }

    let start = tokio::time::Instant::now();
    fleet.at(left).propose(put("/a", "1")).await.unwrap_err();
    assert!(start.elapsed() >= limit / 2, "{:?}", start.elapsed());
    let lost = async {
        while !fleet.at(left).has_lost_quorum() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(limit, lost)
        .await
        .expect("the server should detect the loss of quorum");

    let start = tokio::time::Instant::now();
    fleet.at(left).propose(put("/a", "1")).await.unwrap_err();
    fleet.at(left).read_barrier().await.unwrap_err();
    assert!(start.elapsed() < limit / 2, "{:?}", start.elapsed());
    for id in (1..=3).filter(|id| *id != left) {
        fleet.start(id).await;
    }

    fleet.leader().await;
    fleet.at(left).propose(put("/a", "2")).await.unwrap();
    assert!(!fleet.at(left).has_lost_quorum());
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_reads_on_the_leader_need_any_one_follower() {
    let mut fleet = Fleet::of_three(Timing {
        read_ms: 2_000,
        ..Timing::default()
    })
    .await;
    for follower in 0..2 {
        let leader = fleet.leader().await;
        let followers: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
        let written = txn(fleet.at(leader).propose(put("/a", "1")).await.unwrap()).revision;
        for victim in [followers[follower], followers[1 - follower]] {
            assert_eq!(fleet.at(leader).etcd_read_barrier().await.unwrap(), written);
            fleet.kill(victim).await;
        }
        fleet.at(leader).etcd_read_barrier().await.unwrap_err();
        for id in followers {
            fleet.start(id).await;
        }
    }
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_closes_its_store_while_its_heartbeats_are_paused() {
    let mut fleet = Fleet::of_three(Timing::default()).await;
    let leader = fleet.leader().await;
    for follower in (1..=3).filter(|id| *id != leader) {
        fleet.kill(follower).await;
    }
    // The pause starts 0.75 to 1.5 s after the quorum is lost, and lasts about 1.5 s.
    tokio::time::sleep(Duration::from_secs(2)).await;
    // This fails unless the store is closed.
    fleet.kill(leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_reports_unresponsive_peers() {
    let timing = Timing {
        propose_ms: 2_000,
        ..Timing::default()
    };
    let mut fleet = Fleet::of_three(timing).await;
    let leader = fleet.leader().await;
    let lost = (1..=3).find(|id| *id != leader).unwrap();
    wait_until(fleet.at(leader), "all peers have responded", |status| {
        status.unresponsive.is_empty()
    })
    .await;
    fleet.kill(lost).await;
    wait_until(
        fleet.at(leader),
        "the killed peer is reported as unresponsive",
        |status| status.unresponsive == [lost],
    )
    .await;
    fleet.start(lost).await;
    wait_until(
        fleet.at(leader),
        "the restarted peer responds again",
        |status| status.unresponsive.is_empty(),
    )
    .await;
    fleet.kill_all().await;
}

/// Checks that linearizable reads on a follower do not start to time out when they overlap continuously for longer than
/// the read timeout. This requires each ReadIndex request to the leader to get its own deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_continuously_overlapping_reads() {
    const READERS: u64 = 8;
    let timing = Timing {
        read_ms: 1_000,
        ..Timing::default()
    };
    let limit = Duration::from_millis(4 * timing.read_ms);
    let mut fleet = Fleet::of_three(timing).await;
    let leader = fleet.leader().await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let end = tokio::time::Instant::now() + limit;
    let readers = (0..READERS).map(|_| {
        let replica = fleet.at(follower).clone();
        tokio::spawn(async move {
            let mut count = 0;
            while tokio::time::Instant::now() < end {
                replica.read_barrier().await.unwrap();
                count += 1;
            }
            count
        })
    });
    let readers: Vec<_> = readers.collect();
    for reader in readers {
        assert!(reader.await.unwrap() > 0);
    }
    fleet.kill_all().await;
}

/// Checks that each proposal that a follower forwards gets its own reply. The follower forwards proposals in batches,
/// or individually if the leader's release does not support batches, and both cases are tested.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_forwarded_proposal_gets_its_own_reply() {
    const KEYS: usize = 100;
    for release in [Release::This, Release::First] {
        let mut fleet = Fleet::of_three(Timing {
            release,
            ..Timing::default()
        })
        .await;
        let leader = fleet.leader().await;
        let follower = fleet.at(leader % 3 + 1).clone();
        assert!(follower.cached_range(b"/race/").unwrap().kvs.is_empty());
        // Two proposals race for each key.
        let key = |racer: usize| format!("/race/{}", racer / 2);
        let racers =
            (0..2 * KEYS).map(|racer| follower.propose(create(key(racer), racer.to_string())));
        let replies = futures_util::future::join_all(racers).await;
        for (racer, reply) in replies.into_iter().enumerate() {
            let won = value(&follower, &key(racer)) == Some(racer.to_string().into());
            assert_eq!(txn(reply.unwrap()).succeeded, won, "racer {racer}");
        }
        assert_eq!(follower.cached_range(b"/race/").unwrap().kvs.len(), KEYS);
        drop(follower);
        fleet.kill_all().await;
    }
}
