//! The repair of a simulated server's store. The decision is that of the real server, and the steps follow
//! `server/daemon/src/replication/store_replacement.rs`.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_daemon::decision::repair::{Decision, Peers, Problem, Store, decide};
use trireme_raft::Member;
use trireme_raft::repair::{
    LeaderAddress, Unrepairable, new_server_id, rejection_service, wait_for_intact_quorum,
};

use super::cluster::{Cluster, Directory};
use super::plan::Bug;
use super::transport::Transport;
use crate::machine::name;
use crate::sim::TcpListener;

const DECISION_INTERVAL: Duration = Duration::from_millis(500);

/// Rejects all peers until they confirm that they have a quorum, and then gives the server an empty store and a new ID.
/// Returns without doing so if the store's disk has been mounted.
pub async fn replace_store(
    cluster: &Cluster,
    machine: u64,
    transport: &Transport,
    problem: Problem,
) -> anyhow::Result<Result<(), Unrepairable>> {
    let known = cluster.directory(machine).members.clone();
    if cluster.plan.bug == Some(Bug::WipedUnconfirmed) {
        start_refill(cluster, machine, known);
        return Ok(Ok(()));
    }

    let listener = TcpListener::bind(cluster.peer_port(machine))?;
    let stop = CancellationToken::new();
    let _close_connections = stop.clone().drop_guard();
    let leader = LeaderAddress::default();
    let service = rejection_service(leader.clone());
    let mut rejecting = pin!(transport.clone().serve(service, listener, stop));
    let own_name = cluster.member(machine).name;
    let timing = cluster.plan.timing.clone();
    let dial = transport.dial.clone();
    let mut confirming = wait_for_intact_quorum(own_name, known, leader, dial, timing);

    let found_at = Instant::now();
    let mut response = None;
    loop {
        let store = describe_store(cluster, machine, problem, found_at);
        let peers = match response {
            None => Peers::NoResponse,
            Some(Ok(_)) => Peers::HaveQuorum,
            Some(Err(_)) => Peers::CannotHelp,
        };
        let decision = decide(store, peers);
        if !decision.is_waiting() {
            return Ok(match (decision, response) {
                (Decision::Refill, Some(Ok(members))) => {
                    start_refill(cluster, machine, members);
                    Ok(())
                }
                (Decision::Refuse { .. }, Some(Err(reason))) => Err(reason),
                _ => Ok(()),
            });
        }

        tokio::select! {
            biased;
            confirmed = &mut confirming, if decision == Decision::WaitForPeers => response = Some(confirmed),
            () = &mut rejecting => anyhow::bail!("the Raft port was closed"),
            () = tokio::time::sleep(DECISION_INTERVAL) => {}
        }
    }
}

fn describe_store(cluster: &Cluster, machine: u64, problem: Problem, found_at: Instant) -> Store {
    let directory = cluster.directory(machine);
    let is_mounted = !directory.is_store_unmounted && cluster.plan.bug != Some(Bug::MountIgnored);
    Store {
        problem,
        is_voter: !directory.is_refilling,
        is_remounted: problem == Problem::Empty && is_mounted,
        waited: found_at.elapsed(),
    }
}

fn start_refill(cluster: &Cluster, machine: u64, members: BTreeMap<u64, Member>) {
    let old_id = cluster.machines.installed(machine).map(|server| server.id);
    let reused_id = old_id.filter(|_| cluster.plan.bug == Some(Bug::OldIdReused));
    cluster.install(machine, reused_id.unwrap_or_else(new_server_id));
    *cluster.directory(machine) = Directory {
        members,
        is_refilling: true,
        ..Directory::default()
    };

    let mut recorded = cluster.record.recorded();
    recorded.replaced += 1;
    recorded.note(&name(machine), "deletes its store");
}
