//! Tests the health verdict of replicas in a running cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio_util::sync::CancellationToken;
use trireme_raft::{Check, PeerState, Replica, ReplicaConfig, Timing, replication_problem};

use crate::fleet::{Fleet, TIMEOUT, put, wait_until};

fn timing() -> Timing {
    Timing {
        read_ms: 2_000,
        ..Timing::default()
    }
}

async fn wait_until_healthy(replica: &Replica) {
    wait_until(replica, "it is healthy", |_| replica.health().is_healthy()).await;
}

async fn wait_until_failed(replica: &Replica, check: Check) {
    let has_failed = |_: &_| replica.health().problem(check).is_some();
    wait_until(replica, check.as_str(), has_failed).await;
    assert!(!replica.health().is_ready());
}

#[tokio::test]
async fn follower_that_gets_heartbeats_but_stores_no_entries_is_unready_until_it_catches_up() {
    let mut fleet = Fleet::of_three(timing()).await;
    fleet.kill(3).await;
    let free_bytes = Arc::new(AtomicU64::new(u64::MAX));
    let reported = free_bytes.clone();
    let config = ReplicaConfig {
        dial: fleet.dial(),
        timing: timing(),
        free_space: Some(Arc::new(move || Ok(reported.load(Ordering::Relaxed)))),
        ..ReplicaConfig::single(3, fleet.path(3))
    };
    let listener = tokio::net::TcpListener::bind(&fleet.members[&3].peer_address).await;
    fleet.run(config, listener.unwrap()).await;
    let intact = fleet.at(1);
    let stuck = fleet.at(3);
    wait_until_healthy(stuck).await;

    free_bytes.store(0, Ordering::Relaxed);
    wait_until(stuck, "the disk is full", |status| status.disk_full).await;
    intact.propose(put("key", "1")).await.unwrap();
    wait_until_failed(stuck, Check::Replication).await;
    wait_until(intact, "another server also sees the lag", |_| {
        replication_problem(stuck.status().applied_index, intact.overdue_index()).is_some()
    })
    .await;
    wait_until_healthy(intact).await;

    free_bytes.store(u64::MAX, Ordering::Relaxed);
    wait_until_healthy(stuck).await;
}

#[tokio::test]
async fn leader_without_a_quorum_is_unready_and_can_tell_a_damaged_peer_from_a_stopped_one() {
    let mut fleet = Fleet::of_three(timing()).await;
    wait_until_healthy(fleet.at(1)).await;
    fleet.kill(2).await;
    fleet.kill(3).await;
    let stop = CancellationToken::new();
    fleet.reject_peers(3, stop.clone()).await;
    wait_until_failed(fleet.at(1), Check::Store).await;
    assert_eq!(fleet.at(1).peer_state(2).await, PeerState::Unknown);
    let damage_is_seen = async {
        while fleet.at(1).peer_state(3).await != PeerState::Damaged {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, damage_is_seen).await.unwrap();

    fleet.start(2).await;
    wait_until_healthy(fleet.at(1)).await;
    stop.cancel();
}
