//! Tests that the cluster keeps its quorum with slow links, after the loss of its leader and during membership changes.

use std::collections::BTreeMap;
use std::time::Duration;

use trireme_raft::{ElectionCause, Member, Timing};

use crate::fleet::slow_link::SlowLink;
use crate::fleet::{Fleet, TIMEOUT, put, value, wait_until};

/// Returns timings with the default heartbeat interval, and with election timeouts that are too long to expire by
/// accident on a busy test machine.
fn stable_leader() -> Timing {
    Timing {
        election_min_ms: 1_000,
        election_max_ms: 1_500,
        ..Timing::default()
    }
}

/// Checks that reads and writes work on slow network links after all traffic was paused. With a round-trip time of 44
/// ms, two round trips exceed the heartbeat interval. With 100 ms, one round trip exceeds it. The 700 ms pause also
/// exceeds several heartbeat intervals, so the responses to repeated heartbeats arrive late.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_writes_resume_after_a_pause_on_slow_links() {
    let link = SlowLink::default();
    let mut fleet = Fleet::new(Timing {
        keep_alive_ms: 5_000,
        ..stable_leader()
    });
    fleet.link = Some(link.clone());
    fleet.form_three().await;
    for (round_trip_ms, pause_ms) in [(44, 150), (100, 150), (44, 700)] {
        link.set_round_trip(Duration::from_millis(round_trip_ms));
        link.pause(Duration::from_millis(pause_ms)).await;
        // Read before writing, to check that heartbeats alone can confirm the leadership. A replicated write would also
        // confirm the leadership, and would therefore hide a heartbeat failure.
        for id in 1..=3 {
            let read = fleet.at(id).read_barrier().await;
            read.unwrap_or_else(|error| panic!("{round_trip_ms} ms, server {id}: {error}"));
        }
        fleet.at(2).propose(put("/a", "1")).await.unwrap();
    }
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_is_promoted_only_once_it_has_caught_up() {
    let mut fleet = Fleet::new(Timing::default());
    fleet.start(1).await;
    let first = BTreeMap::from([(1, fleet.members[&1].clone())]);
    fleet.at(1).initialize(first).await.unwrap();
    let leader = fleet.at(1).clone();
    for learner in [2, 3] {
        fleet.start(learner).await;
        let member = fleet.members[&learner].clone();
        leader.add_learner(learner, member).await.unwrap();
    }
    fleet.converged().await;

    // A learner that is down must not be promoted, whether it has the whole log (server 2) or is behind (server 3).
    for learner in [2, 3] {
        fleet.kill(learner).await;
        let promotion = tokio::time::timeout(Duration::from_secs(1), leader.promote(learner)).await;
        assert!(promotion.is_err(), "{promotion:?}");
        assert_eq!(leader.status().voters, [1]);
        leader.propose(put("/a", "1")).await.unwrap();
    }
    leader.remove(3).await.unwrap();

    fleet.start(2).await;
    leader.promote(2).await.unwrap();
    wait_until(&leader, "there are two voters", |status| {
        status.voters == [1, 2]
    })
    .await;
    drop(leader);
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_would_lose_the_quorum_is_rejected() {
    let mut fleet = Fleet::of_three(stable_leader()).await;
    fleet.kill(3).await;
    for live in [2, 1] {
        let error = fleet.at(1).remove(live).await.unwrap_err().to_string();
        assert!(
            error.contains("no quorum while s3 is not responding"),
            "{error}"
        );
    }
    fleet.at(1).propose(put("/a", "1")).await.unwrap();
    fleet.at(1).remove(3).await.unwrap();
    fleet.at(1).remove(2).await.unwrap();
    wait_until(fleet.at(1), "there is one voter", |status| {
        status.voters == [1]
    })
    .await;
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_reports_its_dead_predecessor_as_unresponsive() {
    let mut fleet = Fleet::of_three(Timing::default()).await;
    let dead = fleet.leader().await;
    fleet.kill(dead).await;
    let leader = fleet.leader().await;
    wait_until(
        fleet.at(leader),
        "only the dead leader is reported as unresponsive",
        |status| status.unresponsive == [dead],
    )
    .await;
    fleet.kill_all().await;
}

/// Returns the causes of the elections that a server has won, once it has won one.
async fn election_causes(fleet: &Fleet, id: u64) -> Vec<ElectionCause> {
    let causes = || Vec::from_iter(fleet.at(id).measurements().elections.into_keys());
    wait_until(fleet.at(id), "an election is counted", |_| {
        !causes().is_empty()
    })
    .await;
    causes()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_disconnects_is_replaced() {
    let mut fleet = Fleet::of_three(stable_leader()).await;
    assert_eq!(election_causes(&fleet, 1).await, [ElectionCause::Startup]);
    // A read barrier needs a heartbeat, and the first heartbeats open the streams whose closing is detected.
    for id in [2, 3, 2, 3] {
        fleet.at(id).read_barrier().await.unwrap();
    }
    fleet.kill(1).await;
    let causes = election_causes(&fleet, fleet.leader().await).await;
    assert_eq!(causes, [ElectionCause::LeaderDisconnected]);
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_falls_silent_is_replaced() {
    let mut fleet = Fleet::new(stable_leader());
    let link = SlowLink::default();
    fleet.link = Some(link.clone());
    fleet.start(1).await;
    fleet.at(1).initialize(fleet.members.clone()).await.unwrap();
    fleet.leader().await;
    // Only server 1's outgoing connections use the link that is paused.
    fleet.link = None;
    for id in [2, 3] {
        fleet.start(id).await;
        let member = fleet.members[&id].clone();
        fleet.at(1).add_learner(id, member).await.unwrap();
        fleet.at(1).promote(id).await.unwrap();
    }
    // A membership change closes streams. Send further heartbeats, so that the leader's last message is not a close.
    for id in [2, 3, 2, 3] {
        fleet.at(id).read_barrier().await.unwrap();
    }
    let replaced = wait_until(fleet.at(2), "there is a new leader", |status| {
        matches!(status.leader, Some(2 | 3))
    });
    tokio::select! {
        () = link.pause(2 * TIMEOUT) => {}
        () = replaced => {}
    }
    let causes = election_causes(&fleet, fleet.leader().await).await;
    assert_eq!(causes, [ElectionCause::HeartbeatTimeout]);
    fleet.kill_all().await;
}

/// Checks that servers with the default timings, none of which has measured the RTT yet, elect a leader and serve
/// requests at an RTT of 200 ms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_timings_work_from_a_cold_start_on_slow_links() {
    let round_trip = Duration::from_millis(200);
    let link = SlowLink::default();
    let mut fleet = Fleet::new(Timing::default());
    fleet.link = Some(link.clone());
    fleet.form_three().await;
    fleet.converged().await;
    fleet.kill_all().await;
    link.set_round_trip(round_trip);
    for id in 1..=3 {
        fleet.start(id).await;
    }
    fleet.leader().await;
    for id in 1..=3 {
        fleet.at(id).read_barrier().await.unwrap();
        fleet.at(id).propose(put("/a", "1")).await.unwrap();
    }
    for id in 1..=3 {
        wait_until(fleet.at(id), "the RTT is measured", |_| {
            let measured = fleet.at(id).measurements().round_trips;
            !measured.is_empty() && measured.values().all(|sample| *sample >= round_trip)
        })
        .await;
    }
    fleet.kill_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_accepts_no_connections_transfers_leadership() {
    let fleet = Fleet::of_three(Timing::default()).await;
    fleet.converged().await;
    let leader = fleet.leader().await;
    let follower = fleet.at(leader % 3 + 1);
    fleet.close_raft_port(leader);

    let writing = async { while follower.propose(put("/key", "x")).await.is_err() {} };
    let written = tokio::time::timeout(TIMEOUT, writing).await;
    assert!(written.is_ok(), "the follower's writes keep failing");
    assert_ne!(follower.status().leader, Some(leader));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_passes_on_its_newest_entries_and_does_not_remain_the_leader() {
    let mut fleet = Fleet::of_three(Timing::default()).await;
    let witness = Member {
        api_address: Member::WITNESS.to_owned(),
        ..fleet.members[&3].clone()
    };
    fleet.at(1).add_learner(3, witness).await.unwrap();
    assert!(fleet.at(1).transfer_leader(3).await.is_err());
    fleet.converged().await;

    // Only server 1 and the witness have the write.
    fleet.kill(2).await;
    while fleet.at(1).propose(put("/key", "x")).await.is_err() {}
    fleet.kill(1).await;
    fleet.start(2).await;

    wait_until(fleet.at(2), "server 2 leads", |status| {
        status.leader == Some(2)
    })
    .await;
    fleet.at(2).read_barrier().await.unwrap();
    assert!(value(fleet.at(2), "/key").is_some());
    fleet.at(2).remove(1).await.unwrap();
    assert!(fleet.at(2).remove(2).await.is_err());
    fleet.kill_all().await;
}
