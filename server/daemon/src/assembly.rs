//! Assembles the components of a server that run on top of its Raft replica. These are the API server with the xDS
//! service and the network feed, the informer that feeds the service mesh, and revision compaction.
//!
//! This needs neither a data directory nor TLS, so the simulator can build its servers from the same components in the
//! same way. It also gets the leader's tasks and the heartbeat service from here.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use trireme_api::{Api, ApiConfig, ConfigError, ExternalPlugins};
use trireme_proto::v1::network_feed_server::NetworkFeedServer;
use trireme_server_xds::{Ads, MeshSource, Registry};

pub use crate::cluster::heartbeats::{HeartbeatEndpoint, HeartbeatService};
pub use crate::cluster::peers::Peers;
pub use crate::leader_tasks::{API_SERVICE_CONTROLLER, LeaderInputs, supervise_leader_tasks};
use crate::mesh;
use crate::mesh::policy_admission::PolicyTargets;
use crate::mesh::workload_certs;
use crate::network::network_feed::NetworkFeedService;
pub use crate::runtime::threads::use_single_thread;
use crate::storage::compaction;

/// The inputs of [`assemble`].
pub struct AssemblyInputs {
    /// The server's name.
    pub name: String,
    /// API server configuration. Its gRPC services are served together with the xDS service.
    pub api: ApiConfig,
    /// The source from which this server's xDS service reads the service mesh configuration. It is empty at first, and
    /// is filled by the mesh informer.
    pub source: MeshSource,
    /// Registry of the workloads that are connected to this server for xDS.
    pub registry: Arc<Registry>,
    /// How long a revision stays readable before it is compacted.
    pub history: Duration,
}

/// The assembled components. Their tasks run until the token passed to [`assemble`] is cancelled.
pub struct Assembly {
    pub api: Arc<Api>,
    /// Signals that the status conditions of mesh objects need to be recomputed.
    pub conditions: watch::Receiver<u64>,
    pub mesh_informer: JoinHandle<()>,
    pub compaction: JoinHandle<()>,
}

/// Builds the API server and starts the mesh informer and compaction.
///
/// # Errors
/// Returns an error if the API configuration is invalid.
pub fn assemble(
    inputs: AssemblyInputs,
    shutdown: CancellationToken,
) -> Result<Assembly, ConfigError> {
    let AssemblyInputs {
        name,
        mut api,
        source,
        registry,
        history,
    } = inputs;
    source.set_issuer(Box::new(workload_certs::issue));

    let ads = Ads::new(
        &name,
        Arc::new(source.clone()),
        mesh::admit(source.clone()),
        registry,
        shutdown.clone(),
    );
    let replica = api.replica.clone();
    let network_feed = NetworkFeedService::new(replica.clone(), shutdown.clone());
    api.extra_grpc = api
        .extra_grpc
        .with(ads.into_service())
        .with(NetworkFeedServer::new(network_feed));

    let plugins = ExternalPlugins {
        mutating: Vec::new(),
        validating: vec![Arc::new(PolicyTargets {
            replica: replica.clone(),
        })],
    };
    let api = Api::with_admission_plugins(api, plugins)?;
    let (changed, conditions) = watch::channel(0);
    source.set_identifier(mesh::identify(&api));
    let mesh_informer = mesh::run_informer(
        replica.clone(),
        Arc::downgrade(&api),
        source,
        changed,
        shutdown.clone(),
    );
    Ok(Assembly {
        api,
        conditions,
        mesh_informer: tokio::spawn(mesh_informer),
        compaction: tokio::spawn(compaction::run(replica, history, shutdown)),
    })
}
