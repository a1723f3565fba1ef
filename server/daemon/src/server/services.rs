//! Builds the gRPC services that the daemon adds to the API port.

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_api::GrpcServices;
use trireme_dashboard::{Dashboard, SharedView};
use trireme_proto::raft::keys_server::KeysServer;
use trireme_proto::raft::maintenance_server::MaintenanceServer;
use trireme_proto::raft::membership_server::MembershipServer;
use trireme_proto::v1::cluster_server::ClusterServer;
use trireme_proto::v1::credentials_server::CredentialsServer;
use trireme_proto::v1::heartbeats_server::HeartbeatsServer;
use trireme_proto::v1::mesh_server::MeshServer;
use trireme_server_xds::{MeshSource, Registry};

use super::member::{Keys, Member};
use super::tasks::Tasks;
use crate::cluster::heartbeats::{HeartbeatEndpoint, HeartbeatService};
use crate::cluster::membership::{MembershipChanges, MembershipMonitor, MembershipService};
use crate::cluster::status::LocalStatus;
use crate::grpc::cluster::ClusterService;
use crate::grpc::credentials_service::CredentialsService;
use crate::grpc::keys_service::{KeysService, Published};
use crate::grpc::mesh_service::MeshService;
use crate::maintenance::service::MaintenanceService;
use crate::options::ServerOptions;
use crate::security::token::TokenIndex;

/// The components that the gRPC services share with the API server and the leader's tasks.
pub(super) struct Services {
    pub monitor: Arc<MembershipMonitor>,
    pub mesh_source: MeshSource,
    pub registry: Arc<Registry>,
    pub shared_view: SharedView,
    pub dashboard: Arc<Dashboard>,
    pub heartbeats: Arc<HeartbeatService>,
}

impl Services {
    /// Builds the services and starts their tasks.
    pub fn start(
        member: &Member,
        keys: &Keys,
        published_trust: watch::Receiver<Arc<Published>>,
        options: &ServerOptions,
        tasks: &mut Tasks,
        stop: &CancellationToken,
    ) -> (Services, GrpcServices) {
        let replica = &member.replica;
        let tokens = TokenIndex::new(replica.clone());
        tasks.spawn(tokens.clone().run());
        let membership = membership_service(member);
        let monitor = membership.monitor.clone();
        let cluster = cluster_service(member, keys, &membership.changes, tokens, options);

        let mesh_source = MeshSource::new();
        let registry = Registry::new();
        let mesh = MeshService {
            name: member.identity.name.clone(),
            replica: replica.clone(),
            registry: registry.clone(),
            source: mesh_source.clone(),
            peers: member.peers(),
        };

        let shared_view = SharedView::default();
        let dashboard = Dashboard::new(
            replica.clone(),
            member.client_tls.clone(),
            shared_view.clone(),
            stop.clone(),
        );
        tasks.spawn(dashboard.clone().run_expiry());

        let heartbeats = Arc::new(HeartbeatService::new(replica.clone(), member.peers()));
        tasks.spawn(heartbeats.clone().run_relay());

        let grpc = GrpcServices::default()
            .with(HeartbeatsServer::new(HeartbeatEndpoint {
                service: heartbeats.clone(),
                shutdown: stop.clone(),
            }))
            .with(dashboard.reports(crate::mesh::admit(mesh_source.clone())))
            .with(ClusterServer::new(cluster))
            .with(CredentialsServer::new(CredentialsService {
                rotator: keys.rotator.clone(),
            }))
            .with(KeysServer::new(KeysService {
                rotator: keys.rotator.clone(),
                published: published_trust,
                shutdown: stop.clone(),
            }))
            .with(MaintenanceServer::new(MaintenanceService {
                replica: replica.clone(),
                cluster: member.cluster.clone(),
            }))
            .with(MembershipServer::new(membership))
            .with(MeshServer::new(mesh));
        let services = Services {
            monitor,
            mesh_source,
            registry,
            shared_view,
            dashboard,
            heartbeats,
        };
        (services, grpc)
    }
}

fn membership_service(member: &Member) -> MembershipService {
    let changes = Arc::new(MembershipChanges {
        identity: member.identity.clone(),
        replica: member.replica.clone(),
        peers: member.peers(),
    });
    let monitor = Arc::new(MembershipMonitor::new(
        &member.directory,
        &member.identity,
        &member.replica,
        member.peers(),
        member.cluster.clone(),
    ));
    MembershipService { changes, monitor }
}

fn cluster_service(
    member: &Member,
    keys: &Keys,
    changes: &Arc<MembershipChanges>,
    tokens: Arc<TokenIndex>,
    options: &ServerOptions,
) -> ClusterService {
    ClusterService {
        changes: changes.clone(),
        directory: member.directory.clone(),
        identity: member.identity.clone(),
        replica: member.replica.clone(),
        credentials: member.credentials.clone(),
        rotator: keys.rotator.clone(),
        tokens,
        keyring: keys.keyring.clone(),
        peers: member.peers(),
        local_status: LocalStatus::new(&member.directory, &member.identity, options),
    }
}
