//! A server process that runs only a Raft replica and a client. It repairs a damaged store with the steps of the real
//! server (`server/daemon/src/repair.rs`).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use trireme_raft::repair::{
    Unrepairable, new_server_id, rejection_service, wait_for_intact_quorum,
};
use trireme_raft::{
    Failure, Member, MembershipError, OpenError, PeerService, Replica, ReplicaConfig, Storage,
    serve_connection,
};

use super::cluster::{Cluster, Directory, Report};
use super::plan::{Bug, Suite};
use super::{client, etcd_server};
use crate::disk::{Disk, EngineOpenError, SimulatedEngine};
use crate::machine::{InstalledServer, PEER_PORT, name};
use crate::record::Record;
use crate::server::{wait_for_next_revision, watch_leadership};
use crate::sim::{Exit, TcpListener};
use crate::verdict;

/// Timeout of one request to add a server, and the pause before the next request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Runs a server process. If the server exits by itself, the driver restarts it.
pub async fn run(cluster: Rc<Cluster>, machine: u64) -> Exit {
    cluster.set_runtime(machine, Handle::current());
    let reason = serve(&cluster, machine).await?;
    let record = &cluster.record;
    record.note(&name(machine), format_args!("exits: {reason}"));
    cluster.machines.mark_exited(machine);
    std::future::pending().await
}

/// Runs the server, and returns the reason why it exits. An error is an exit that no injected fault explains.
async fn serve(cluster: &Rc<Cluster>, machine: u64) -> anyhow::Result<String> {
    let replica = loop {
        if !cluster.directory(machine).is_damaged {
            match open(cluster, machine).await {
                Ok(replica) => break replica,
                Err(error) => check_damage(cluster, machine, &error.damage().ok_or(error)?)?,
            }
        }
        match replace_store(cluster, machine).await? {
            Ok(()) => {}
            Err(reason @ Unrepairable::NoIntactCopy) => {
                cluster.unrepairable_exits.update(|count| count + 1);
                return Ok(reason.to_string());
            }
            Err(reason) => return Err(reason.into()),
        }
    };

    let disk = installed(cluster, machine)?.disk;
    cluster.machines.started(machine, replica.clone());
    replica.require_recipient(cluster.directory(machine).is_refilling);
    let listener = TcpListener::bind(cluster.peer_port(machine))?;
    let stop = CancellationToken::new();
    let record = cluster.record.clone();
    tokio::task::spawn_local(serve_peers(replica.service(), listener, stop));
    tokio::task::spawn_local(watch_leadership(replica.clone(), machine, record.clone()));
    tokio::task::spawn_local(sample(replica.clone(), disk.clone(), record));
    tokio::task::spawn_local(save_members(cluster.clone(), machine, replica.clone()));
    tokio::task::spawn_local(report_health(cluster.clone(), machine, replica.clone()));
    if replica.id() == 1 && !replica.is_initialized().await? {
        let members = (1..=cluster.plan.servers).map(|machine| (machine, cluster.member(machine)));
        replica.initialize(members.collect()).await?;
    }

    let serving = async {
        rejoin(cluster, machine, &replica).await;
        if cluster.peer_port(machine) != PEER_PORT {
            tokio::task::spawn_local(announce_address(cluster.clone(), machine));
        }
        if cluster.plan.is_witness(machine) {
            return std::future::pending().await;
        }
        if cluster.plan.suite == Suite::Etcd {
            tokio::task::spawn_local(etcd_server::serve(replica.clone()));
        }
        client::run(cluster, &replica).await
    };
    let failure = tokio::select! {
        biased;
        failure = replica.failed() => failure,
        never = serving => match never {},
    };
    match &failure {
        Failure::Damaged(cause) => {
            if replica.has_unique_writes() {
                // The servers cannot tell a silently changed value from a write that the quorum has lost.
                anyhow::ensure!(
                    cluster.may_lose_writes.get() || disk.had_silent_damage(),
                    "a server has writes that the leader lacks: {cause}"
                );
                cluster
                    .stopped_with_unique_writes
                    .borrow_mut()
                    .insert(machine);
            }
            check_damage(cluster, machine, cause)?;
            cluster.directory(machine).is_damaged = true;
        }
        Failure::Stopped(_) if disk.has_failed_sync() => {}
        Failure::Stopped(_) => return Err(failure.into()),
    }
    Ok(failure.to_string())
}

fn installed(cluster: &Cluster, machine: u64) -> anyhow::Result<InstalledServer> {
    let installed = cluster.machines.installed(machine);
    installed.ok_or_else(|| anyhow::anyhow!("no server is installed on the machine"))
}

/// Fails if a store that is reported as damaged is in fact healthy.
fn check_damage(cluster: &Cluster, machine: u64, cause: &str) -> anyhow::Result<()> {
    let disk = installed(cluster, machine)?.disk;
    anyhow::ensure!(
        !disk.is_intact() || disk.had_silent_damage() || cluster.may_lose_writes.get(),
        "a healthy server was quarantined: {cause}"
    );
    let record = &cluster.record;
    record.note(&name(machine), format_args!("is damaged: {cause}"));
    Ok(())
}

async fn open(cluster: &Cluster, machine: u64) -> Result<Arc<Replica>, OpenError> {
    let installed = installed(cluster, machine);
    let InstalledServer { id, disk } =
        installed.map_err(|error| OpenError::Config(error.to_string()))?;
    let record = &cluster.record;
    let timing = cluster.plan.timing.clone();
    record.note(&name(machine), format_args!("starts as {id}"));
    let engine = match SimulatedEngine::open(disk, timing.release.max_cluster_version()) {
        Ok(engine) => engine,
        Err(EngineOpenError::Disk(error)) => return Err(error.into()),
        Err(error) => return Err(OpenError::Config(error.to_string())),
    };
    Replica::open(ReplicaConfig {
        id,
        storage: Storage::Engine(Arc::new(engine)),
        dial: cluster.dial(),
        timing,
        free_space: None,
        cluster: None,
        member: false,
    })
    .await
}

/// Rejects all peers until they confirm that they have a quorum. Then deletes the store and takes a new server ID.
async fn replace_store(
    cluster: &Cluster,
    machine: u64,
) -> anyhow::Result<Result<(), Unrepairable>> {
    let plan = &cluster.plan;
    let old_id = installed(cluster, machine)?.id;
    let mut members = cluster.directory(machine).members.clone();
    if plan.bug != Some(Bug::WipedUnconfirmed) {
        let listener = TcpListener::bind(cluster.peer_port(machine))?;
        let stop = CancellationToken::new();
        let _close_connections = stop.clone().drop_guard();
        let dial = cluster.dial();
        let confirmed = tokio::select! {
            biased;
            confirmed = wait_for_intact_quorum(name(machine), members, dial, plan.timing.clone()) => confirmed,
            () = serve_peers(rejection_service(), listener, stop) => anyhow::bail!("the Raft port was closed"),
        };
        members = match confirmed {
            Ok(members) => members,
            Err(reason) => return Ok(Err(reason)),
        };
    }

    let id = match plan.bug {
        Some(Bug::OldIdReused) => old_id,
        _ => new_server_id(),
    };
    cluster.install(machine, id);
    *cluster.directory(machine) = Directory {
        members,
        is_damaged: false,
        is_refilling: true,
    };

    let mut recorded = cluster.record.lock();
    recorded.replaced += 1;
    recorded.note(&name(machine), "deletes its store");
    Ok(Ok(()))
}

/// If the server has replaced its store, asks the leader to add it until it is a voter.
async fn rejoin(cluster: &Cluster, machine: u64, replica: &Replica) {
    let id = replica.id();
    while cluster.directory(machine).is_refilling {
        let member = cluster.member(machine);
        if let Some(mut request) = cluster.on_leader(|leader| add_server(leader, id, member)) {
            let added = tokio::time::timeout(JOIN_TIMEOUT, &mut request).await;
            request.abort();
            if let Ok(Ok(Ok(()))) = added {
                cluster.directory(machine).is_refilling = false;
                replica.require_recipient(false);
                return cluster.record.note(&name(machine), "is a voter again");
            }
        }
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Adds a server as a learner and promotes it, like the `AddServer` RPC.
async fn add_server(leader: Arc<Replica>, id: u64, member: Member) -> Result<(), MembershipError> {
    // A promotion replaces only those earlier IDs that have the same address.
    update_address(leader.clone(), member.clone()).await?;
    if leader.member(id).is_none() {
        leader.add_learner(id, member).await?;
    }
    if !leader.status().voters.contains(&id) {
        leader.promote(id).await?;
    }
    Ok(())
}

/// Keeps the membership record of a server that has moved up to date.
async fn announce_address(cluster: Rc<Cluster>, machine: u64) {
    loop {
        let member = cluster.member(machine);
        if let Some(mut request) = cluster.on_leader(|leader| update_address(leader, member)) {
            // The next round repeats a request that has failed.
            let _ = tokio::time::timeout(JOIN_TIMEOUT, &mut request).await;
            request.abort();
        }
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Updates the outdated records of all IDs of a server.
async fn update_address(leader: Arc<Replica>, member: Member) -> Result<(), MembershipError> {
    for (id, known) in leader.status().members {
        if known.name == member.name && known != member {
            leader.add_learner(id, member.clone()).await?;
        }
    }
    Ok(())
}

async fn serve_peers(service: impl PeerService, listener: TcpListener, stop: CancellationToken) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::task::spawn_local(serve_connection(service.clone(), stream, stop.clone()));
    }
}

async fn save_members(cluster: Rc<Cluster>, machine: u64, replica: Arc<Replica>) {
    let mut known = BTreeMap::new();
    while let Some(members) = replica.members_changed(&known).await {
        known = members.clone();
        cluster.directory(machine).members = members;
    }
}

/// Publishes the server's health periodically. The driver cannot query it, because it depends on the server's own clock.
async fn report_health(cluster: Rc<Cluster>, machine: u64, replica: Arc<Replica>) {
    loop {
        let report = Report {
            is_healthy: replica.health().is_healthy(),
            unresponsive: replica.status().unresponsive,
        };
        cluster.set_report(machine, report);
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Records the state hash and the new writes after every batch that the replica applies.
async fn sample(replica: Arc<Replica>, disk: Arc<Disk>, record: Record) {
    let mut last = 0;
    loop {
        let status = replica.status();
        let index = status.applied_index;
        // During a snapshot install, the data on the disk changes before the applied index does.
        if index != last && !disk.has_diverged() && !disk.is_installing() {
            record.applied(status.id, index, disk.state_hash(), status.cluster_version);
            last = index;
        }
        if status.revision > record.lock().written_through {
            verdict::record_writes(&record, &disk);
        }
        wait_for_next_revision(&replica).await;
    }
}
