//! Configures the API server, and serves it on the API port.

use std::sync::Arc;

use anyhow::Result;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use trireme_api::{Api, ApiConfig, GrpcServices, Limits};
use trireme_identity::{NodeVerifier, OptionalClientAuth, server_config};

use super::member::{Keys, Member};
use super::metrics::DaemonMetrics;
use super::services::Services;
use super::tasks::Tasks;
use crate::api::audit::AuditBackend;
use crate::api::{authentication, authorization};
use crate::assembly::{Assembly, AssemblyInputs};
use crate::backup::{BackupTime, Schedule};
use crate::grpc::keys_service::Published;
use crate::network::dual_stack_cidr;
use crate::network::listener::LISTEN_BACKLOG;
use crate::options::ServerOptions;
use crate::replication::repair::RepairRecord;
use crate::security::credentials::Credentials;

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

/// A running API server, and the components that it shares with the server's other tasks.
///
/// Dropping this value does not abort the tasks that [`stopped`](Self::stopped) awaits. After a failure, they keep the
/// replica alive until the process exits or restarts, because closing a store on a failed disk can block.
pub(super) struct ApiServer {
    pub api: Arc<Api>,
    pub keys: Keys,
    pub services: Services,
    /// Signals that the status conditions of mesh objects need to be recomputed.
    pub mesh_changes: watch::Receiver<u64>,
    /// Publishes the time of the newest scheduled backup to the metrics.
    pub last_backup: watch::Sender<Option<BackupTime>>,
    serving: JoinHandle<()>,
    compaction: JoinHandle<()>,
    mesh_informer: JoinHandle<()>,
}

impl ApiServer {
    /// Serves the API and the dashboard on the reserved port until `stop` is cancelled. Also returns the sender of the
    /// trust information that the Keys service streams to its clients.
    pub fn start(
        socket: TcpSocket,
        member: &Member,
        audit: Option<&AuditBackend>,
        options: &ServerOptions,
        tasks: &mut Tasks,
        stop: &CancellationToken,
    ) -> Result<(ApiServer, watch::Sender<Arc<Published>>)> {
        let listener = socket.listen(LISTEN_BACKLOG)?;
        let keys = Keys::load(member)?;
        let (trust_publisher, trust) = watch::channel(Arc::default());
        let (services, grpc) = Services::start(member, &keys, trust, options, tasks, stop);
        let assembly = assemble(member, &keys, &services, grpc, options, stop)?;

        let api = assembly.api;
        control_access(&api, &services, audit, options, tasks, stop)?;
        let last_backup = add_metrics(&api, member, options.backups.as_ref())?;
        api.serve_maintenance(options.maintenance);
        api.offload_to(Arc::new(trireme_api::BlockingPool));

        let client_auth = OptionalClientAuth::new(member.credentials.trust.clone());
        let certificate = member.credentials.server.clone();
        let tls = server_config(client_auth, certificate, &["h2", "http/1.1"])?;
        let port = services.dashboard.clone().port(api.clone());
        let serving = tokio::spawn(trireme_api::serve(listener, tls, port, stop.clone()));
        tracing::info!(
            name = member.identity.name,
            id = member.identity.id,
            api = member.identity.api_address,
            "serving"
        );

        let server = ApiServer {
            api,
            keys,
            services,
            mesh_changes: assembly.conditions,
            last_backup,
            serving,
            compaction: assembly.compaction,
            mesh_informer: assembly.mesh_informer,
        };
        Ok((server, trust_publisher))
    }

    /// Waits for the tasks to end after `stop` has been cancelled. Call it only once.
    pub async fn stopped(&mut self) {
        // The panic hook has already reported any panic in these tasks, and the server is stopping anyway.
        let _ = (&mut self.serving).await;
        let _ = (&mut self.compaction).await;
        let _ = (&mut self.mesh_informer).await;
    }
}

/// Builds the API server, and starts the mesh informer and compaction.
fn assemble(
    member: &Member,
    keys: &Keys,
    services: &Services,
    grpc: GrpcServices,
    options: &ServerOptions,
    stop: &CancellationToken,
) -> Result<Assembly> {
    let client_auth = OptionalClientAuth::new(member.credentials.trust.clone());
    let inputs = AssemblyInputs {
        name: member.identity.name.clone(),
        api: ApiConfig {
            replica: member.replica.clone(),
            service_cidr: dual_stack_cidr::service_cidrs(&member.identity),
            node_port_range: NODE_PORTS,
            cluster_domain: member.identity.cluster_domain.clone(),
            node_tls: Arc::new(node_tls(member.client_tls.clone(), &member.credentials)),
            node_dialer: trireme_client::tcp_dialer(),
            service_account_key_pem: keys.service_account_key_pem.clone(),
            server_addresses: vec![],
            add_ons: true,
            trim: None,
            disabled: options.disabled.clone(),
            extra_grpc: grpc,
            open_grpc_methods: ANONYMOUS_METHODS.map(str::to_owned).to_vec(),
            client_verifier: Some(client_auth),
            limits: Limits::default(),
        },
        source: services.mesh_source.clone(),
        registry: services.registry.clone(),
        history: options.history,
    };
    Ok(crate::assembly::assemble(inputs, stop.clone())?)
}

/// Returns the TLS configuration for streams to nodes, which are upgraded HTTP/1.1 connections.
fn node_tls(mut tls: rustls::ClientConfig, credentials: &Credentials) -> rustls::ClientConfig {
    let verifier = NodeVerifier(credentials.trust.clone());
    tls.dangerous().set_certificate_verifier(Arc::new(verifier));
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    tls
}

/// Applies the authentication, authorization and audit options, and follows changes to their files.
fn control_access(
    api: &Arc<Api>,
    services: &Services,
    audit: Option<&AuditBackend>,
    options: &ServerOptions,
    tasks: &mut Tasks,
    stop: &CancellationToken,
) -> Result<()> {
    if let Some(file) = options.authentication.clone() {
        let known = authentication::load(api, &file)?;
        let reloading = authentication::reload_on_change(api.clone(), file, known, stop.clone());
        tasks.spawn(reloading);
    }
    if let Some(source) = options.authorization.clone() {
        if let Some(reloading) = authorization::load(api, source)? {
            tasks.spawn(stop.clone().run_until_cancelled_owned(reloading));
        }
        let changes = api.subscribe_authorization();
        let reauthorizing =
            crate::mesh::reauthorize_on_change(changes, services.mesh_source.clone());
        tasks.spawn(stop.clone().run_until_cancelled_owned(reauthorizing));
    }
    if let Some(backend) = audit {
        api.enable_audit(backend.audit.clone());
    }
    Ok(())
}

/// Adds the daemon's metrics to the API server. Returns the sender for the time of the newest scheduled backup.
fn add_metrics(
    api: &Arc<Api>,
    member: &Member,
    backups: Option<&Schedule>,
) -> Result<watch::Sender<Option<BackupTime>>> {
    let last_backup = watch::Sender::new(None);
    let metrics = DaemonMetrics {
        repairs: RepairRecord::read(&member.directory)?.count,
        backup_interval: backups.map(|schedule| schedule.interval),
        last_backup: last_backup.subscribe(),
        credentials: member.credentials.clone(),
    };
    api.add_metrics(move |encoder| metrics.write(encoder));
    Ok(last_backup)
}
