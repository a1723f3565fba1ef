//! Server lifecycle: startup, joining and graceful shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::net::TcpSocket;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_api::{ApiConfig, GrpcServices, Limits};
use trireme_dashboard::{Dashboard, SharedView};
use trireme_identity::{NodeVerifier, OptionalClientAuth, server_config};
use trireme_proto::raft::keys_server::KeysServer;
use trireme_proto::raft::maintenance_server::MaintenanceServer;
use trireme_proto::raft::membership_server::MembershipServer;
use trireme_proto::v1::cluster_server::ClusterServer;
use trireme_proto::v1::credentials_server::CredentialsServer;
use trireme_proto::v1::heartbeats_server::HeartbeatsServer;
use trireme_proto::v1::mesh_server::MeshServer;
use trireme_raft::Replica;
use trireme_raft::fault_point::FaultPoint;
use trireme_server_xds::{MeshSource, Registry};
use trireme_state::RangeRequest;

use crate::access::revocation_list::Follower;
use crate::assembly::{Assembly, AssemblyInputs, assemble};
use crate::audit::AuditBackend;
use crate::backoff::{INITIAL_BACKOFF, sleep_with_backoff};
use crate::backup::{KeySource, Series};
use crate::cluster::ClusterService;
use crate::credentials::Credentials;
use crate::credentials_service::CredentialsService;
use crate::directory::{Directory, Identity, port_of};
use crate::dual_stack_cidr::{ClusterCidrs, enable_ipv6};
use crate::etcd::EtcdOptions;
use crate::existing_cluster::wait_until_duplicate;
use crate::heartbeats::{HeartbeatEndpoint, HeartbeatService};
use crate::keys_service::KeysService;
use crate::leader_tasks::{LeaderInputs, supervise_leader_tasks};
use crate::listener::{LISTEN_BACKLOG, bind, listen};
use crate::maintenance::controller::{Controller, Observer};
use crate::maintenance::service::MaintenanceService;
use crate::membership::{MembershipChanges, MembershipMonitor, MembershipService, become_member};
use crate::mesh_service::MeshService;
use crate::metrics::DaemonMetrics;
use crate::options::ServerOptions;
use crate::peers::Peers;
use crate::repair::{self, RepairRecord, store_error};
use crate::replica::{OpenReplica, PeerTransport, stop_after_remount};
use crate::rotation::Rotator;
use crate::secrets::{Keyring, root};
use crate::startup::{fence, load_or_create_identity};
use crate::status::LocalStatus;
use crate::store_space::StoreSpace;
use crate::token::TokenIndex;
use crate::{
    access_tasks, authentication, authorization, clone_check, dual_stack_cidr, peer_query,
    service_account_keys, token,
};

/// NodePort range, the same as Kubernetes' default.
const NODE_PORTS: std::ops::RangeInclusive<u16> = 30000..=32767;
/// The gRPC methods that allow anonymous callers. Each of these methods either is public or authenticates its requests
/// itself.
const ANONYMOUS_METHODS: [&str; 4] = [
    "/trireme.v1.Cluster/Join",
    "/trireme.v1.Cluster/Renew",
    "/trireme.v1.Cluster/Authority",
    "/trireme.raft.Membership/Exchange",
];
/// How long a stopping server waits for the leader transfer.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a server until `shutdown` is cancelled. `ready` is notified once the server is a cluster member and serves
/// requests.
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
    let audit_backend = options.audit.as_ref();
    let audit_backend =
        audit_backend.map(|audit| AuditBackend::start(audit, store_space.clone(), stop.clone()));
    let audit_backend = audit_backend.transpose()?;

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
    tokio::spawn(credentials.clone().run_renewal(stop.clone()));
    let trust = credentials.trust.clone();
    let client_tls = trireme_client::live_config(trust.clone(), credentials.server.clone())?;
    let client_auth = OptionalClientAuth::new(trust);

    // The API port is reserved now, but refuses connections until this server can serve requests, so that clients move
    // on to another server.
    let api_socket = bind(port_of(&identity.api_address)?)?;
    let etcd_socket = options
        .etcd
        .as_ref()
        .map(|etcd| bind(etcd.port))
        .transpose()?;
    let peer_listener = listen(port_of(&identity.peer_address)?)?;

    let transport = PeerTransport::start(
        credentials.peer_trust.clone(),
        credentials.peer.clone(),
        options.timing.clone(),
        Some(client_tls.clone()),
        peer_listener.into_std()?,
    )?;
    let OpenReplica {
        replica,
        server: peer_server,
        store,
    } = crate::replica::open(&directory, &mut identity, &transport, &shutdown).await?;
    tokio::spawn(repair::save_membership_changes(
        directory.clone(),
        replica.clone(),
    ));

    peer_query::serve(&replica, options.maintenance, options.endpoint.clone());

    let revocations = Follower {
        directory: directory.clone(),
        replica: replica.clone(),
        cluster: transport.cluster.clone(),
        trust: Some(credentials.trust.clone()),
        peer_trust: credentials.peer_trust.clone(),
    };
    let _revocations = AbortOnDropHandle::new(tokio::spawn(revocations.clone().run()));

    // Nodes and proxies already know the address of a server that is being repaired, and must not read its empty store.
    if RepairRecord::read(&directory)?.is_refilling(&identity) {
        finish_repair(&directory, &mut identity, &replica, &client_tls, &shutdown).await?;
    }

    revocations.load()?;
    let api_listener = api_socket.listen(LISTEN_BACKLOG)?;
    let keyring = Keyring::attach(&replica, &root::of(&directory)?)?;
    let service_account_key_pem = service_account_keys::read(&directory)?;
    let cluster_id = service_account_keys::cluster_id(&service_account_key_pem);
    let rotator = Rotator::new(
        &replica,
        &credentials,
        &keyring,
        &client_tls,
        &transport.cluster,
    )?;
    let (trust_publisher, published_trust) = watch::channel(Arc::default());
    let tokens = TokenIndex::new(replica.clone());
    let _token_index = AbortOnDropHandle::new(tokio::spawn(tokens.clone().run()));

    let changes = Arc::new(MembershipChanges {
        identity: identity.clone(),
        replica: replica.clone(),
        peers: Peers::new(client_tls.clone()),
    });
    let monitor = Arc::new(MembershipMonitor::new(
        &directory,
        &identity,
        &replica,
        Peers::new(client_tls.clone()),
        transport.cluster.clone(),
    ));
    let membership = MembershipService {
        changes: changes.clone(),
        monitor: monitor.clone(),
    };
    let cluster = ClusterService {
        changes,
        directory: directory.clone(),
        identity: identity.clone(),
        replica: replica.clone(),
        credentials: credentials.clone(),
        rotator: rotator.clone(),
        tokens,
        keyring: keyring.clone(),
        peers: Peers::new(client_tls.clone()),
        local_status: LocalStatus::new(&directory, &identity, &options),
    };

    let mesh_source = MeshSource::new();
    let registry = Registry::new();
    let mesh_service = MeshService {
        name: identity.name.clone(),
        replica: replica.clone(),
        registry: registry.clone(),
        source: mesh_source.clone(),
        peers: Peers::new(client_tls.clone()),
    };

    let shared_view = SharedView::default();
    let dashboard = Dashboard::new(
        replica.clone(),
        client_tls.clone(),
        shared_view.clone(),
        stop.clone(),
    );
    tokio::spawn(dashboard.clone().run_expiry());

    let heartbeats = Arc::new(HeartbeatService::new(
        replica.clone(),
        Peers::new(client_tls.clone()),
    ));
    let _heartbeat_relay = AbortOnDropHandle::new(tokio::spawn(heartbeats.clone().run_relay()));

    let services = GrpcServices::default()
        .with(HeartbeatsServer::new(HeartbeatEndpoint {
            service: heartbeats.clone(),
            shutdown: stop.clone(),
        }))
        .with(dashboard.reports(crate::mesh::admit(mesh_source.clone())))
        .with(ClusterServer::new(cluster))
        .with(CredentialsServer::new(CredentialsService {
            rotator: rotator.clone(),
        }))
        .with(KeysServer::new(KeysService {
            rotator: rotator.clone(),
            published: published_trust,
            shutdown: stop.clone(),
        }))
        .with(MaintenanceServer::new(MaintenanceService {
            replica: replica.clone(),
            cluster: transport.cluster.clone(),
        }))
        .with(MembershipServer::new(membership))
        .with(MeshServer::new(mesh_service));
    let inputs = AssemblyInputs {
        name: identity.name.clone(),
        api: ApiConfig {
            replica: replica.clone(),
            service_cidr: dual_stack_cidr::service_cidrs(&identity),
            node_port_range: NODE_PORTS,
            cluster_domain: identity.cluster_domain.clone(),
            node_tls: Arc::new(node_tls(client_tls.clone(), &credentials)),
            node_dialer: trireme_client::tcp_dialer(),
            service_account_key_pem,
            server_addresses: vec![],
            add_ons: true,
            trim: None,
            disabled: options.disabled.clone(),
            extra_grpc: services,
            open_grpc_methods: ANONYMOUS_METHODS.map(str::to_owned).to_vec(),
            client_verifier: Some(client_auth.clone()),
            limits: Limits::default(),
        },
        source: mesh_source.clone(),
        registry,
        history: options.history,
    };
    let Assembly {
        api,
        conditions,
        mesh_informer: informer_task,
        compaction: compaction_task,
    } = assemble(inputs, stop.clone())?;

    if let Some(file) = options.authentication {
        let known = authentication::load(&api, &file)?;
        let reloading = authentication::reload_on_change(api.clone(), file, known, stop.clone());
        tokio::spawn(reloading);
    }
    if let Some(source) = options.authorization {
        authorization::start(&api, source, stop.clone())?;
        let changes = api.subscribe_authorization();
        let reauthorizing = crate::mesh::reauthorize_on_change(changes, mesh_source.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(reauthorizing));
    }
    if let Some(audit_backend) = &audit_backend {
        api.enable_audit(audit_backend.audit.clone());
    }

    let last_backup = watch::Sender::new(None);
    let metrics = DaemonMetrics {
        repairs: RepairRecord::read(&directory)?.count,
        backup_interval: options.backups.as_ref().map(|schedule| schedule.interval),
        last_backup: last_backup.subscribe(),
        credentials: credentials.clone(),
    };
    api.add_metrics(move |encoder| metrics.write(encoder));
    api.serve_maintenance(options.maintenance);
    api.offload_to(Arc::new(trireme_api::BlockingPool));

    let tls = server_config(client_auth, credentials.server.clone(), &["h2", "http/1.1"])?;
    let api_server = tokio::spawn(trireme_api::serve(
        api_listener,
        tls,
        dashboard.port(api.clone()),
        stop.clone(),
    ));
    tracing::info!(
        name = identity.name,
        id = identity.id,
        api = identity.api_address,
        "serving"
    );

    let peers = Peers::new(client_tls.clone());
    crate::recovery_guard::check_first_start(&directory, &transport.cluster, &peers).await?;
    become_member(&directory, &mut identity, &replica, &client_tls, &shutdown).await?;
    let recording = clone_check::record_machine(directory.clone(), replica.clone());
    let _machine_recording = AbortOnDropHandle::new(tokio::spawn(recording));
    let etcd_threads = match options.etcd.as_ref().zip(etcd_socket) {
        Some((etcd, socket)) => start_etcd(etcd, socket, &credentials, &replica, &stop)?,
        None => Vec::new(),
    };
    credentials.write_kubeconfig()?;
    let _health = AbortOnDropHandle::new(tokio::spawn(
        options
            .endpoint
            .report_health(replica.clone(), identity.clone()),
    ));

    let started = replica.clone();
    let stopped = stop.clone();
    let identity_lease = api.clone().run_identity_lease(identity.name.clone());
    let _after_bootstrap = AbortOnDropHandle::new(tokio::spawn(async move {
        if wait_for_bootstrap(&started, &stopped).await.is_ok() {
            ready.notify_one();
            stopped.run_until_cancelled(identity_lease).await;
        }
    }));

    if let Some(schedule) = options.backups {
        let keys = KeySource {
            keyring: keyring.clone(),
            without_key: schedule.without_key,
        };
        let series = Series {
            schedule,
            server: identity.name.clone(),
            cluster_id,
            store_space,
        };
        let backups = series.run(
            replica.clone(),
            identity.clone(),
            keys,
            last_backup,
            stop.clone(),
        );
        tokio::spawn(backups);
    }
    tokio::spawn(keyring.run_reencryption(replica.clone(), stop.clone()));

    let observer = Observer {
        replica: replica.clone(),
        api: api.clone(),
        client: rotator.client.clone(),
    };
    let maintenance = Controller::new(observer, transport.cluster.clone()).run();
    let _maintenance = AbortOnDropHandle::new(tokio::spawn(
        shutdown.clone().run_until_cancelled_owned(maintenance),
    ));

    let ca_source = credentials.clone();
    let leader_inputs = LeaderInputs {
        identity: identity.clone(),
        directory: Some(directory.clone()),
        ca: Arc::new(move || ca_source.ca()),
        ca_rotations: credentials.ca_rotations(),
        tls: client_tls.clone(),
        dialer: trireme_client::tcp_dialer(),
        mesh_source,
        mesh_changes: conditions,
        heartbeats,
        nodes: options.nodes,
        disabled: options.disabled,
        omitted_controllers: &[],
        trim_plan: None,
        shared_view,
    };
    let failure = tokio::select! {
        () = supervise_leader_tasks(&replica, &api, &leader_inputs, &shutdown) => match shutdown.is_cancelled() {
            true => None,
            // Without a shutdown request, the leader tasks end only because Raft has stopped, which is a failure.
            false => Some(store_error(&directory, &identity, &replica, replica.failed().await, &shutdown).await),
        },
        failure = replica.failed() => Some(store_error(&directory, &identity, &replica, failure, &shutdown).await),
        error = access_tasks::run(&rotator, &api, trust_publisher) => Some(error),
        error = monitor.wait_until_invalid(&shutdown) => Some(error),
        error = stop_after_remount(&directory, &identity, &transport, store) => Some(error),
        () = wait_until_duplicate(&directory, &replica, &transport.other_cluster_detected) => {
            let reason = "it created a new cluster, but the servers of another cluster expect a member at its address";
            Some(fence(&directory, reason))
        }
    };
    if let Some(failure) = failure {
        return Err(failure);
    }

    // Shutdown order: the API keeps serving clients until leadership has been transferred. The Raft port keeps serving
    // peers until the last client request has completed, because completing a request may require communication with
    // the leader.
    transfer_leadership(&replica).await;
    stop.cancel();
    // The panic hook has already reported any panic in these tasks, and the server is stopping anyway.
    let _ = api_server.await;
    let _ = compaction_task.await;
    let _ = informer_task.await;
    peer_server.stop().await;
    replica.shutdown().await;
    for thread in etcd_threads {
        crate::threads::blocking(|| thread.join()).await;
    }
    if let Some(audit_backend) = audit_backend {
        audit_backend.flush().await;
    }
    tracing::info!("stopped");
    Ok(())
}

/// Checks the network options against the cluster's CIDRs, and stores the IPv6 CIDRs if the options add them.
fn apply_network_options(
    directory: &Directory,
    identity: &mut Identity,
    options: &ServerOptions,
    cidrs: &ClusterCidrs,
) -> Result<()> {
    cidrs.check_against(identity)?;
    options
        .nodes
        .check(&identity.cluster_cidr, &identity.service_cidr)?;
    if let Some(address) = options.address {
        dual_stack_cidr::check_address(&identity.cluster_cidr, address, true)?;
    }

    if enable_ipv6(identity, cidrs.ipv6)? {
        directory.write_identity(identity)?;
        tracing::info!(ranges = identity.ipv6, "enabled IPv6 for the cluster");
    }
    Ok(())
}

/// Loads the server's credentials. If the options move the server to another address, `identity` is updated and the
/// certificates are reissued.
async fn open_credentials(
    directory: &Directory,
    identity: &mut Identity,
    options: &ServerOptions,
) -> Result<Credentials> {
    let stored = identity.clone();
    let address_changed = relocate(identity, options)?;
    if address_changed {
        check_reachable(directory, identity)?;
        clone_check::check_move(directory, &stored, options).await?;
    }
    let credentials = Credentials::open(
        directory,
        identity,
        options.certificate_lifetime,
        address_changed,
        &options.endpoint,
    )?;

    if address_changed {
        tracing::info!(
            api = identity.api_address,
            peer = identity.peer_address,
            "moved"
        );
        // Save the identity only after the certificates have been reissued for the new address.
        identity.is_moving = true;
        directory.write_identity(identity)?;
    }
    Ok(credentials)
}

/// Rejects a move to an address at which the servers on other machines would reach themselves.
fn check_reachable(directory: &Directory, moved: &Identity) -> Result<()> {
    let is_local = |address: &str| {
        address.parse().is_ok_and(|address: SocketAddr| {
            address.ip().is_loopback() || address.ip().is_unspecified()
        })
    };
    if !is_local(&moved.peer_address) {
        return Ok(());
    }
    for member in repair::known_members(directory).values() {
        ensure!(
            member.name == moved.name || is_local(&member.peer_address),
            "server {} could not reach this server at {}; set --address to an address that other machines can reach",
            member.name,
            moved.peer_address
        );
    }
    Ok(())
}

/// Waits until a server whose store is being refilled is a voter again.
async fn finish_repair(
    directory: &Directory,
    identity: &mut Identity,
    replica: &Arc<Replica>,
    client_tls: &rustls::ClientConfig,
    shutdown: &CancellationToken,
) -> Result<()> {
    let mut leadership = replica.leadership();
    let failure = tokio::select! {
        // The request to become a member is forwarded to the leader's API port, so a leader must open that port.
        Ok(_) = leadership.wait_for(|now| now.is_leader), if !FaultPoint::RepairedLeaderWaits.fires() => None,
        joined = become_member(directory, identity, replica, client_tls, shutdown) => joined.map(|()| None)?,
        failure = replica.failed() => Some(failure),
    };
    if let Some(failure) = failure {
        return Err(store_error(directory, identity, replica, failure, shutdown).await);
    }

    replica.require_recipient(false);
    tracing::info!(
        id = identity.id,
        "repaired the store; this server is a voter again"
    );
    Ok(())
}

/// Starts serving the etcd API on its reserved port, and returns the threads that serve it.
fn start_etcd(
    options: &EtcdOptions,
    socket: TcpSocket,
    credentials: &Credentials,
    replica: &Arc<Replica>,
    stop: &CancellationToken,
) -> Result<Vec<std::thread::JoinHandle<()>>> {
    let port = options.port;
    let listener = socket
        .listen(LISTEN_BACKLOG)
        .with_context(|| format!("failed to listen on port {port} (is it in use?)"))?;
    let listener = listener.into_std()?;
    crate::etcd::start(
        options,
        listener,
        credentials,
        replica.clone(),
        stop.clone(),
    )
}

/// Applies the address and port options to `identity`. Returns true if they changed it.
fn relocate(identity: &mut Identity, options: &ServerOptions) -> Result<bool> {
    let mut address_changed = false;
    for (local, port) in [
        (&mut identity.api_address, options.api_port),
        (&mut identity.peer_address, options.peer_port),
    ] {
        let old: SocketAddr = local.parse().with_context(|| format!("{local:?}"))?;
        let new = SocketAddr::new(
            options.address.unwrap_or(old.ip()),
            port.unwrap_or(old.port()),
        );
        address_changed |= new != old;
        *local = new.to_string();
    }
    Ok(address_changed)
}

/// Waits until the `kube-system` namespace exists. A new cluster creates this namespace after electing a leader, and
/// clients write to the namespace as soon as the server reports that it is ready.
async fn wait_for_bootstrap(replica: &Replica, stopped: &CancellationToken) -> Result<()> {
    let key = trireme_model::kinds::NAMESPACE.key("", token::NAMESPACE);
    let request = RangeRequest {
        start: key.into_bytes().into(),
        limit: 1,
        ..RangeRequest::default()
    };
    let mut backoff = INITIAL_BACKOFF;
    while !replica
        .range(&request)
        .is_ok_and(|found| !found.kvs.is_empty())
    {
        sleep_with_backoff(&mut backoff, stopped).await?;
    }
    Ok(())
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

/// Returns the TLS configuration for streams to nodes, which are upgraded HTTP/1.1 connections.
fn node_tls(mut tls: rustls::ClientConfig, credentials: &Credentials) -> rustls::ClientConfig {
    let verifier = NodeVerifier(credentials.trust.clone());
    tls.dangerous().set_certificate_verifier(Arc::new(verifier));
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    tls
}
