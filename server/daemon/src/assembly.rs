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

use crate::{compaction, mesh, workloads};

/// What there has to be before.
pub struct Materials {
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
    pub following: JoinHandle<()>,
    pub compacting: JoinHandle<()>,
}

/// # Errors
/// Where the API's configuration is wrong.
pub fn assemble(materials: Materials, ended: CancellationToken) -> Result<Assembly, ConfigError> {
    let Materials {
        name,
        mut api,
        source,
        registry,
        history,
    } = materials;
    source.issue_by(Box::new(workloads::issue));
    let ads = Ads::new(
        &name,
        Arc::new(source.clone()),
        mesh::admit(source.clone()),
        registry,
        ended.clone(),
    );
    api.extra_grpc = api.extra_grpc.with(ads.into_service());
    let replica = api.replica.clone();
    let api = Api::new(api)?;
    let (changed, conditions) = watch::channel(0);
    source.identify_by(mesh::identify(&api));
    let following = mesh::follow(
        replica.clone(),
        Arc::downgrade(&api),
        source,
        changed,
        ended.clone(),
    );
    Ok(Assembly {
        api,
        conditions,
        following: tokio::spawn(following),
        compacting: tokio::spawn(compaction::run(replica, history, ended)),
    })
}
