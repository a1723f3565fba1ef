//! Server lifecycle: startup, joining and graceful shutdown.
//!
//! [`run`] lists the steps. They receive two tokens: `shutdown` is the request to stop, and `stop` ends the services
//! afterwards, once leadership has been transferred.

mod access_tasks;
mod api;
mod background;
mod member;
mod metrics;
mod network;
mod services;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_raft::Replica;

use self::api::ApiServer;
use self::background::{leader_inputs, report_readiness, start_backups, start_maintenance};
use self::member::Member;
use self::network::{Ports, apply_network_options, open_credentials, start_etcd, start_transport};
use self::tasks::Tasks;
use crate::api::audit::{AuditBackend, AuditOptions};
use crate::cluster::startup::{fence, load_or_create_identity};
use crate::grpc::keys_service::Published;
use crate::leader_tasks::supervise_leader_tasks;
use crate::network::dual_stack_cidr::ClusterCidrs;
use crate::options::ServerOptions;
use crate::replication::existing_cluster::wait_until_duplicate;
use crate::replication::repair::store_error;
use crate::replication::replica::{PeerServer, PeerTransport, stop_after_remount};
use crate::storage::directory::Directory;
use crate::storage::remount::PinnedDirectory;
use crate::storage::store_space::StoreSpace;

/// How long a stopping server waits for the leader transfer.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a server until `shutdown` is cancelled. `ready` is notified once the server is a cluster member and serves
/// requests.
///
/// After an error, the caller must exit or restart the process, because the store is not closed.
pub async fn run(
    options: ServerOptions,
    ready: Arc<Notify>,
    shutdown: CancellationToken,
) -> Result<()> {
    // Ignore the result: installation only fails if this crypto provider is already installed.
    let _ = trireme_identity::crypto_provider().install_default();
    let stop = CancellationToken::new();

    // Start auditing first, so that an invalid policy is rejected before anything else happens.
    let store_space = StoreSpace::of(Directory::at(&options.data).store());
    let audit = start_audit(options.audit.as_ref(), &store_space, &stop)?;

    // Load the identity and the credentials.
    let cidrs = ClusterCidrs::read(
        options.cluster_cidr.as_deref(),
        options.service_cidr.as_deref(),
    )?;
    let mut identity = load_or_create_identity(&options, &cidrs, &shutdown).await?;
    let directory = Directory::open(&options.data)?;
    if identity.is_witness() {
        return crate::witness::run(&options, &directory, identity, &ready, &shutdown).await;
    }
    apply_network_options(&directory, &mut identity, &options, &cidrs)?;
    let credentials = Arc::new(open_credentials(&directory, &mut identity, &options).await?);
    // Start renewing now, because certificates from a wrong clock would keep this server from joining or repairing.
    let renewal = credentials.clone().run_renewal(stop.clone());
    let _renewal = AbortOnDropHandle::new(tokio::spawn(renewal));
    let tls = trireme_client::live_config(credentials.trust.clone(), credentials.server.clone())?;

    // Start Raft. `tasks` is declared after `transport`, so the tasks are aborted before the Raft thread stops.
    let ports = Ports::reserve(&identity, options.etcd.as_ref())?;
    let transport = start_transport(ports.peer, &credentials, &tls, &options.timing)?;
    let raft =
        crate::replication::replica::open(&directory, &mut identity, &transport, &shutdown).await?;
    let replica = &raft.replica;
    let mut tasks = Tasks::default();
    let mut member = Member {
        directory: directory.clone(),
        identity,
        credentials,
        client_tls: tls,
        cluster: transport.cluster.clone(),
        replica: replica.clone(),
    };
    member.catch_up(&options, &mut tasks, &shutdown).await?;

    // Serve the API, join the cluster, and start the work of a member.
    let (mut server, trust) = ApiServer::start(
        ports.api,
        &member,
        audit.as_ref(),
        &options,
        &mut tasks,
        &stop,
    )?;
    member.join(&mut tasks, &shutdown).await?;
    let etcd_threads = match options.etcd.as_ref().zip(ports.etcd) {
        Some((etcd, socket)) => start_etcd(etcd, socket, &member.credentials, replica, &stop)?,
        None => Vec::new(),
    };
    member.credentials.write_kubeconfig()?;
    report_readiness(&member, &server.api, &options, ready, &mut tasks, &stop);
    start_backups(&member, &server, &options, store_space, &mut tasks, &stop);
    let keyring = server.keys.keyring.clone();
    tasks.spawn(keyring.run_reencryption(replica.clone(), stop.clone()));
    start_maintenance(&member, &server, &mut tasks, &shutdown);

    // Run until a shutdown request or a failure.
    supervise(
        &member, &server, trust, &transport, raft.store, &options, &shutdown,
    )
    .await?;
    shut_down(
        replica,
        &mut server,
        raft.server,
        etcd_threads,
        audit,
        &stop,
    )
    .await;
    Ok(())
}

fn start_audit(
    options: Option<&AuditOptions>,
    store_space: &StoreSpace,
    stop: &CancellationToken,
) -> Result<Option<AuditBackend>> {
    options
        .map(|options| AuditBackend::start(options, store_space.clone(), stop.clone()))
        .transpose()
}

/// Runs the leader's tasks and the access tasks until `shutdown` is cancelled. Returns an error as soon as the server
/// can no longer run.
async fn supervise(
    member: &Member,
    server: &ApiServer,
    trust_publisher: watch::Sender<Arc<Published>>,
    transport: &PeerTransport,
    store: &PinnedDirectory,
    options: &ServerOptions,
    shutdown: &CancellationToken,
) -> Result<()> {
    let Member {
        directory,
        identity,
        replica,
        ..
    } = member;
    let api = &server.api;
    let leader = leader_inputs(member, server, options);

    tokio::select! {
        () = supervise_leader_tasks(replica, api, &leader, shutdown) => match shutdown.is_cancelled() {
            true => Ok(()),
            // Without a shutdown request, the leader tasks end only because Raft has stopped, which is a failure.
            false => Err(store_error(directory, identity, replica, replica.failed().await, shutdown).await),
        },
        failure = replica.failed() => Err(store_error(directory, identity, replica, failure, shutdown).await),
        error = access_tasks::run(&server.keys.rotator, api, trust_publisher) => Err(error),
        error = server.services.monitor.wait_until_invalid(shutdown) => Err(error),
        error = stop_after_remount(directory, identity, transport, store) => Err(error),
        () = wait_until_duplicate(directory, replica, &transport.other_cluster_detected) => {
            let reason = "it created a new cluster, but the servers of another cluster expect a member at its address";
            Err(fence(directory, reason))
        }
    }
}

/// Stops the server gracefully.
///
/// The API keeps serving clients until leadership has been transferred. The Raft port keeps serving peers until the last
/// client request has completed, because completing a request may require communication with the leader.
async fn shut_down(
    replica: &Replica,
    api_server: &mut ApiServer,
    peer_server: PeerServer,
    etcd_threads: Vec<std::thread::JoinHandle<()>>,
    audit: Option<AuditBackend>,
    stop: &CancellationToken,
) {
    transfer_leadership(replica).await;
    stop.cancel();
    api_server.stopped().await;
    peer_server.stop().await;
    replica.shutdown().await;
    for thread in etcd_threads {
        crate::runtime::threads::blocking(|| thread.join()).await;
    }
    if let Some(audit) = audit {
        audit.flush().await;
    }
    tracing::info!("stopped");
}

/// Transfers leadership before shutdown, so that the cluster does not have to wait for an election timeout.
async fn transfer_leadership(replica: &Replica) {
    let status = replica.status();
    if status.leader != Some(status.id) {
        return;
    }
    let best = status
        .api_voters()
        .map(|(id, _)| id)
        .filter(|id| **id != status.id && !status.unresponsive.contains(id))
        .max_by_key(|id| status.matched.get(id).copied().unwrap_or(0));
    let Some(to) = best.copied() else { return };
    match tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, replica.transfer_leader(to)).await {
        Ok(Ok(())) => tracing::info!(to, "transferred leadership"),
        Ok(Err(error)) => tracing::warn!(%error, "failed to transfer leadership"),
        Err(_) => tracing::warn!("timed out transferring leadership"),
    }
}
