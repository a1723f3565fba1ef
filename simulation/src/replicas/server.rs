//! A server process that runs only a Raft replica and a client.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use trireme_daemon::decision::membership::Verdict;
use trireme_daemon::decision::repair::Problem;
use trireme_daemon::decision::startup::{
    self, CaFiles, Contents, ExistingCluster, File, Flags, JoinList, KeyId, Marker, Role,
};
use trireme_daemon::{MembershipView, member_from_proto};
use trireme_raft::repair::Unrepairable;
use trireme_raft::{Failure, Member, MembershipError, OpenError, Replica};

use super::cluster::Cluster;
use super::plan::{Bug, Suite};
use super::repair::replace_store;
use super::transport::Transport;
use super::{client, etcd_server, monitor, status_server};
use crate::disk::{EngineOpenError, SimulatedEngine};
use crate::machine::{API_PORT, InstalledServer, name};
use crate::server::{replica_config, sample, watch_leadership};
use crate::sim::{Exit, TcpListener};

/// Timeout of one request to add a server, and the pause before the next request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(5);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Runs a server process. If the server exits by itself, the driver restarts it.
pub async fn run(cluster: Rc<Cluster>, machine: u64) -> Exit {
    cluster.state(machine).runtime = Some(Handle::current());
    let reason = serve(&cluster, machine).await?;
    let record = &cluster.record;
    record.note(&name(machine), format_args!("exits: {reason}"));
    cluster.machines.mark_exited(machine);
    std::future::pending().await
}

/// Runs a second server under the ID of the member on `machine`, at an address that the membership does not list.
pub async fn run_duplicate(
    cluster: Rc<Cluster>,
    machine: u64,
    server: InstalledServer,
    member: Member,
) -> Exit {
    let keys = cluster.keys(machine);
    let transport = Transport::start(&cluster.plan, &keys, machine)?;
    let replica = open(&cluster, server, &transport).await?;
    let mut leadership = replica.leadership();
    tokio::select! {
        biased;
        _ = leadership.wait_for(|now| now.is_leader) => cluster.record.violation("a duplicate was elected"),
        _ = monitor::wait_until_invalid(&cluster, &replica, &member, &keys) => cluster.record_exclusion(replica.id()),
    }
    std::future::pending().await
}

/// Runs the real startup decision for a server that has its keys and data.
fn decide_startup(cluster: &Cluster, machine: u64) -> startup::Decision {
    let directory = cluster.directory(machine);
    let key = File::Valid(KeyId(0));
    let ca = CaFiles {
        certificate: key,
        key,
        next_key: File::Missing,
    };
    let identity = match directory.has_lost_identity {
        true => File::Missing,
        false => File::Valid(Role::Server {
            service_account_key: Some(KeyId(0)),
        }),
    };
    let contents = Contents {
        identity,
        identity_copy: identity,
        ca,
        peer_ca: ca,
        service_account_key: key,
        has_data: true,
        marker: directory.is_fenced.then_some(Marker::Fenced),
    };

    let flags = Flags {
        bootstrap: machine == 1,
        join: JoinList::Empty,
        has_token: false,
    };
    startup::decide(contents, flags, ExistingCluster::Unknown)
}

/// Opens the replica. A store that cannot be used is repaired first, if that is possible.
async fn open_or_repair(
    cluster: &Cluster,
    machine: u64,
    transport: &Transport,
) -> Result<Result<Arc<Replica>, Unrepairable>> {
    loop {
        let problem = if cluster.directory(machine).is_damaged {
            Problem::Damaged
        } else if cluster.directory(machine).is_store_unmounted {
            Problem::Empty
        } else {
            let server = cluster.installed(machine)?;
            let message = format_args!("starts as {}", server.id);
            cluster.record.note(&name(machine), message);
            match open(cluster, server, transport).await {
                Ok(replica) => return Ok(Ok(replica)),
                Err(error) => check_damage(cluster, machine, &error.damage().ok_or(error)?)?,
            }
            Problem::Damaged
        };
        if let Err(reason) = replace_store(cluster, machine, transport, problem).await? {
            return Ok(Err(reason));
        }
    }
}

/// Runs the server, and returns the reason why it exits. An error is an exit that no injected fault explains.
async fn serve(cluster: &Rc<Cluster>, machine: u64) -> Result<String> {
    match decide_startup(cluster, machine) {
        startup::Decision::Resume => {}
        startup::Decision::Refuse(refusal) => return Ok(format!("{refusal:?}")),
        other => bail!("a server with data decided to {other:?}"),
    }

    let keys = cluster.keys(machine);
    let transport = Transport::start(&cluster.plan, &keys, machine)?;
    let replica = match open_or_repair(cluster, machine, &transport).await? {
        Ok(replica) => replica,
        Err(reason @ Unrepairable::NoIntactCopy) => {
            cluster.has_unrepairable_exit.set(true);
            return Ok(reason.to_string());
        }
        Err(Unrepairable::Removed) => {
            let no_view = MembershipView::default();
            return stop_as_invalid(cluster, machine, Verdict::Removed, no_view);
        }
    };

    let disk = cluster.disk(machine)?;
    replica.require_recipient(cluster.directory(machine).is_refilling);
    let listener = TcpListener::bind(cluster.peer_port(machine))?;
    let stop = CancellationToken::new();
    tokio::task::spawn_local(transport.serve(replica.service(), listener, stop));
    let is_in_use = keys.id == cluster.expected_keys.borrow().id;
    if is_in_use {
        let record = cluster.record.clone();
        cluster.machines.started(machine, replica.clone());
        tokio::task::spawn_local(watch_leadership(replica.clone(), machine, record.clone()));
        tokio::task::spawn_local(sample(replica.clone(), disk, record));
    }
    tokio::task::spawn_local(save_members(cluster.clone(), machine, replica.clone()));
    tokio::task::spawn_local(report_health(cluster.clone(), machine, replica.clone()));
    if cluster.plan.suite == Suite::Status {
        let serving = status_server::serve(cluster.clone(), machine, replica.clone());
        tokio::task::spawn_local(serving);
    }
    if replica.id() == 1 && !replica.is_initialized().await? {
        let members = (1..=cluster.plan.servers).map(|machine| (machine, cluster.member(machine)));
        replica.initialize(members.collect()).await?;
    }

    let serving = async {
        rejoin(cluster, machine, &replica).await;
        if cluster.plan.is_witness(machine) || !is_in_use {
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
        invalid = watch_membership(cluster, machine, &replica) => {
            let (verdict, other) = invalid?;
            return stop_as_invalid(cluster, machine, verdict, other);
        }
    };
    stop_after_failure(cluster, machine, &replica, failure)
}

fn stop_after_failure(
    cluster: &Cluster,
    machine: u64,
    replica: &Replica,
    failure: Failure,
) -> Result<String> {
    let disk = cluster.disk(machine)?;
    match &failure {
        Failure::Damaged(cause) => {
            if replica.has_unique_writes() {
                // The servers cannot tell a silently changed value from a write that the quorum has lost.
                ensure!(
                    cluster.may_lose_writes.get() || disk.had_silent_damage(),
                    "a server has writes that the leader lacks: {cause}"
                );
                cluster.state(machine).stopped_with_unique_writes = true;
            }
            check_damage(cluster, machine, cause)?;
            cluster.directory(machine).is_damaged = true;
        }
        Failure::Stopped(_) if disk.has_failed_sync() => {}
        Failure::Stopped(_) => return Err(failure.into()),
    }
    Ok(failure.to_string())
}

/// Announces a new address, and then waits until the server is no longer a valid member. Only machine events cause either.
async fn watch_membership(
    cluster: &Rc<Cluster>,
    machine: u64,
    replica: &Arc<Replica>,
) -> Result<(Verdict, MembershipView)> {
    if cluster.plan.suite != Suite::Machines {
        return std::future::pending().await;
    }
    // The log is loaded after the replica has opened.
    while replica.status().members.is_empty() || cluster.directory(machine).is_refilling {
        tokio::time::sleep(LOG_POLL_INTERVAL).await;
    }
    let listener = TcpListener::bind(API_PORT)?;
    let serving = monitor::serve_views(cluster.clone(), machine, replica.clone(), listener);
    tokio::task::spawn_local(serving);

    let member = cluster.member(machine);
    let known = replica.member(replica.id());
    if cluster.directory(machine).is_moving || known.is_some_and(|known| known != member) {
        cluster.directory(machine).is_moving = true;
        request_membership(cluster, machine, replica.id()).await;
        cluster.directory(machine).is_moving = false;
    }

    if cluster.plan.bug == Some(Bug::ViewsIgnored) {
        return std::future::pending().await;
    }
    let keys = cluster.keys(machine);
    Ok(monitor::wait_until_invalid(cluster, replica, &member, &keys).await)
}

/// Acts on the verdict that the view `other` has led to. Fails if no machine event has hit the server.
fn stop_as_invalid(
    cluster: &Cluster,
    machine: u64,
    verdict: Verdict,
    other: MembershipView,
) -> Result<String> {
    ensure!(
        cluster.victims.borrow().contains(&machine),
        "an intact server took itself for invalid: {verdict:?}"
    );
    match verdict {
        Verdict::Replaced => {
            let mut directory = cluster.directory(machine);
            directory.is_damaged = true;
            directory.members = other.members.into_iter().map(member_from_proto).collect();
        }
        Verdict::Superseded => cluster.directory(machine).is_fenced = true,
        _ => cluster.record_exclusion(cluster.installed(machine)?.id),
    }
    Ok(format!("{verdict:?}"))
}

/// Fails if a store that is reported as damaged is in fact healthy.
fn check_damage(cluster: &Cluster, machine: u64, cause: &str) -> Result<()> {
    let disk = cluster.disk(machine)?;
    ensure!(
        !disk.is_intact() || disk.had_silent_damage() || cluster.may_lose_writes.get(),
        "a healthy server was quarantined: {cause}"
    );
    let record = &cluster.record;
    record.note(&name(machine), format_args!("is damaged: {cause}"));
    Ok(())
}

async fn open(
    cluster: &Cluster,
    server: InstalledServer,
    transport: &Transport,
) -> Result<Arc<Replica>, OpenError> {
    let InstalledServer { id, disk } = server;
    let timing = cluster.plan.timing.clone();
    let engine = match SimulatedEngine::open(disk, timing.release.max_cluster_version()) {
        Ok(engine) => engine,
        Err(EngineOpenError::Disk(error)) => return Err(error.into()),
        Err(error) => return Err(OpenError::Config(error.to_string())),
    };
    Replica::open(replica_config(id, engine, transport.dial.clone(), timing)).await
}

/// If the server has replaced its store, asks the leader to add it until it is a voter.
async fn rejoin(cluster: &Cluster, machine: u64, replica: &Replica) {
    if !cluster.directory(machine).is_refilling {
        return;
    }
    request_membership(cluster, machine, replica.id()).await;
    cluster.directory(machine).is_refilling = false;
    replica.require_recipient(false);
    cluster.record.note(&name(machine), "is a voter again");
}

/// Asks the leader until the server `id` is a voter at the machine's current address.
async fn request_membership(cluster: &Cluster, machine: u64, id: u64) {
    loop {
        let member = cluster.member(machine);
        if let Some(mut request) = cluster.on_leader(|leader| add_server(leader, id, member)) {
            let added = tokio::time::timeout(JOIN_TIMEOUT, &mut request).await;
            request.abort();
            if let Ok(Ok(Ok(()))) = added {
                return;
            }
        }
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Adds a server as a learner and promotes it, like the `AddServer` RPC.
async fn add_server(leader: Arc<Replica>, id: u64, member: Member) -> Result<(), MembershipError> {
    let barrier = leader.read_barrier().await;
    barrier.map_err(|_| MembershipError::NoLeader)?;

    // A promotion replaces only those earlier IDs that have the same address.
    update_address(leader.clone(), member.clone()).await?;
    if leader.member(id).is_none() {
        leader.add_learner(id, member).await?;
    }
    let status = leader.status();
    if status.in_joint_consensus || !status.voters.contains(&id) {
        leader.promote(id).await?;
    }
    Ok(())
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
        cluster.state(machine).is_healthy = replica.health().is_healthy();
        cluster.state(machine).unresponsive = replica.status().unresponsive;
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}
