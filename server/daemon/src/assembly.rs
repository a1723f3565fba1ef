//! What a server is above its replica, joined as it always is: the API with the discovery service beside it, the
//! mesh that follows the objects, and compaction.
//!
//! Needs neither a directory nor TLS, so that simulated servers are made of the same parts in the same way.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use trireme_api::{Api, ApiConfig, ConfigError};
use trireme_xds_server::{Ads, MeshSource, Registry};

use crate::{compaction, mesh, workload_certs};

/// What there has to be before.
pub struct AssemblyInputs {
    /// The server's.
    pub name: String,
    /// The gRPC services in it are served beside the discovery service.
    pub api: ApiConfig,
    /// This server's mesh, still empty.
    pub source: MeshSource,
    /// Of the workloads that are configured here.
    pub registry: Arc<Registry>,
    /// How long a revision stays readable.
    pub history: Duration,
}

/// Runs until the token that it was made with is cancelled.
pub struct Assembly {
    pub api: Arc<Api>,
    /// Changes when conditions of the mesh's objects are to be looked at again.
    pub conditions: watch::Receiver<u64>,
    pub mesh_informer: JoinHandle<()>,
    pub compaction: JoinHandle<()>,
}

/// # Errors
/// Where the API's configuration is wrong.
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
    api.extra_grpc = api.extra_grpc.with(ads.into_service());
    let replica = api.replica.clone();
    let api = Api::new(api)?;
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
