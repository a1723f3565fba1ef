//! The tasks that run only on the Raft leader, such as the controllers.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use trireme_api::Api;
use trireme_client::{Client, ClientConfig, Dialer};
use trireme_dashboard::SharedView;
use trireme_identity::CertificateAuthority;
use trireme_model::components::Component;
use trireme_raft::Replica;
use trireme_server_xds::MeshSource;

use crate::cluster::heartbeats::HeartbeatService;
use crate::controllers::control_loop::{ControlLoop, Standby};
use crate::controllers::event::LocalSink;
use crate::controllers::execute::{Executor, Pacer, PodTurns};
use crate::mesh::conditions;
use crate::options::node_options::NodeOptions;
use crate::runtime::retry::{LIFECYCLE_BACKOFF, sleep_with_backoff};
use crate::runtime::threads::resume_panic;
use crate::security::initial_token;
use crate::storage::directory::{Directory, Identity, port_of};

/// The name by which [`LeaderInputs::omitted_controllers`] refers to the task that maintains APIServices.
pub const API_SERVICE_CONTROLLER: &str = "apiservice-controller";

/// What the leader's tasks need from the rest of the server.
#[derive(Clone)]
pub struct LeaderInputs {
    pub identity: Identity,
    /// The data directory, from which the initial join token is published.
    pub directory: Option<Directory>,
    /// Returns the cluster's current CA.
    pub ca: Arc<dyn Fn() -> Arc<CertificateAuthority> + Send + Sync>,
    pub ca_rotations: tokio::sync::watch::Receiver<u64>,
    /// The client settings for this server's own API.
    pub tls: rustls::ClientConfig,
    pub dialer: Dialer,
    pub mesh_source: MeshSource,
    /// Signals when the status conditions of mesh resources need to be recomputed.
    pub mesh_changes: tokio::sync::watch::Receiver<u64>,
    pub heartbeats: Arc<HeartbeatService>,
    pub nodes: NodeOptions,
    pub disabled: Vec<Component>,
    /// The names of the controllers that do not run. The simulator omits those whose objects it never reads.
    pub omitted_controllers: &'static [&'static str],
    /// Lets the simulator remove the writes and Events that it never reads from each plan.
    pub trim_plan: Option<fn(&mut trireme_controllers::Plan)>,
    pub shared_view: SharedView,
}

/// Starts the leader's tasks when this server becomes the leader, and stops them when it loses leadership.
pub fn supervise_leader_tasks<'a>(
    replica: &'a Arc<Replica>,
    api: &'a Arc<Api>,
    inputs: &'a LeaderInputs,
    shutdown: &'a CancellationToken,
) -> BoxFuture<'a, ()> {
    Box::pin(supervise(replica, api, inputs, shutdown))
}

async fn supervise(
    replica: &Arc<Replica>,
    api: &Arc<Api>,
    inputs: &LeaderInputs,
    shutdown: &CancellationToken,
) {
    let mut leadership = replica.leadership();
    // Restart the leader's tasks after a key rotation, so that they publish the new CA and replace stale tokens.
    let mut ca_rotations = inputs.ca_rotations.clone();
    let mut leader_tasks: Option<((u64, u64), CancellationToken, JoinHandle<()>)> = None;
    let mut standby: Option<(DropGuard, JoinHandle<Option<Standby>>)> = None;
    loop {
        let now = *leadership.borrow_and_update();
        let epoch = (now.term, *ca_rotations.borrow_and_update());
        let same_term = leader_tasks
            .as_ref()
            .is_some_and(|(local, ..)| now.is_leader && *local == epoch);
        if !same_term && let Some((_, stop, tasks)) = leader_tasks.take() {
            stop.cancel();
            // The panic hook has already reported any panic.
            let _ = tasks.await;
        }

        if !now.is_leader && standby.is_none() {
            let stop = shutdown.child_token();
            let task = Standby::run(
                replica.clone(),
                api.subscribe_kinds(),
                inputs.shared_view.clone(),
                stop.clone(),
            );
            standby = Some((stop.drop_guard(), tokio::spawn(task)));
        }

        if now.is_leader && leader_tasks.is_none() {
            tracing::info!(term = now.term, "leading");
            let standby = stop_standby(standby.take()).await;
            let stop = shutdown.child_token();
            let tasks = tokio::spawn(run_leader_tasks(
                replica.clone(),
                api.clone(),
                inputs.clone(),
                standby.unwrap_or_else(|| Standby::empty(replica.clone())),
                stop.clone(),
            ));
            leader_tasks = Some((epoch, stop, tasks));
        }

        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { break },
            Ok(()) = ca_rotations.changed() => {}
            () = shutdown.cancelled() => break,
        }
    }

    if let Some((_, stop, tasks)) = leader_tasks {
        stop.cancel();
        let _ = tasks.await;
    }
    stop_standby(standby).await;
}

async fn stop_standby(
    standby: Option<(DropGuard, JoinHandle<Option<Standby>>)>,
) -> Option<Standby> {
    let (stop, task) = standby?;
    drop(stop);
    resume_panic(task.await)?
}

/// Runs the leader's tasks: creates the bootstrap objects, then runs the controllers and publishes the API endpoints.
async fn run_leader_tasks(
    replica: Arc<Replica>,
    api: Arc<Api>,
    inputs: LeaderInputs,
    standby: Standby,
    stop: CancellationToken,
) {
    let identity = inputs.identity;
    let ca = (inputs.ca)();
    let local = format!(
        "127.0.0.1:{}",
        port_of(&identity.api_address).unwrap_or(6443)
    );

    // Write through this server's own API, like any other client.
    let config = ClientConfig::new(vec![local], inputs.tls, "trireme");
    let client = match Client::fixed(ClientConfig {
        dialer: inputs.dialer,
        ..config
    }) {
        Ok(client) => client,
        Err(error) => {
            tracing::error!(%error, "failed to create the leader's API client");
            return;
        }
    };

    let mut backoff = LIFECYCLE_BACKOFF;
    loop {
        match api.ensure_bootstrap().await {
            Ok(()) => break,
            Err(error) => {
                tracing::warn!(%error, "failed to create the bootstrap objects; retrying")
            }
        }
        if sleep_with_backoff(&mut backoff, &stop).await.is_err() {
            return;
        }
    }

    let (recorder, writer) = trireme_client::events(client.clone(), &identity.name);
    let ca_pem = ca.certificate_pem().to_owned();
    let configuration = trireme_controllers::Configuration {
        ca_pem: ca_pem.clone(),
        cluster_cidr: identity.cluster_cidr.clone(),
        ipv6: identity.ipv6.parse().ok(),
        additional_cidrs: inputs.nodes.additional_cidrs,
        node_annotations: inputs.nodes.annotations,
        node_cidr_prefix: inputs.nodes.cidr_mask_size,
        load_balancer: !inputs.disabled.contains(&Component::LoadBalancer),
    };
    let user = trireme_api::Identity::new(
        format!("system:server:{}", identity.name),
        [trireme_api::MASTERS],
    );
    let executor = Arc::new(Executor {
        local: api.local_client(user),
        client: client.clone(),
        recorder,
        trim_plan: inputs.trim_plan,
        deletion_pacer: Pacer::new(tokio::runtime::Handle::current()),
        pod_turns: PodTurns::default(),
    });
    let writer = writer.with_sink(LocalSink(executor.local.clone()));
    let mut controllers = trireme_controllers::controllers(&configuration);
    controllers.retain(|controller| !inputs.omitted_controllers.contains(&controller.name()));
    let control_loop = ControlLoop::new(
        executor.clone(),
        controllers,
        inputs.heartbeats,
        inputs.nodes.grace_period,
        standby.view,
    );

    let writing = stop.clone();
    let chaos = crate::controllers::chaos::run(replica.clone(), executor.clone());
    let chaos = async {
        if !inputs.disabled.contains(&Component::Chaos) {
            chaos.await
        }
    };
    let api_services = async {
        if !inputs.omitted_controllers.contains(&API_SERVICE_CONTROLLER) {
            api.run_api_service_controller(&ca_pem, &writing).await
        }
    };
    tokio::join!(
        writing.run_until_cancelled(writer.run()),
        writing.run_until_cancelled(chaos),
        api_services,
        crate::mesh::jwks::run(
            api.clone(),
            client.clone(),
            inputs.mesh_source.clone(),
            stop.clone()
        ),
        conditions::run(
            executor,
            inputs.mesh_source,
            inputs.mesh_changes,
            stop.clone(),
        ),
        control_loop.run(
            api.clone(),
            ca,
            standby.informer,
            inputs.shared_view.serve(),
            stop.clone()
        ),
        crate::mesh::mesh_ca::run(client.clone(), replica.clone(), stop.clone()),
        crate::controllers::api_endpoints::publish(replica.clone(), api.clone(), stop.clone()),
        initial_token::run(client, &replica, inputs.directory, &identity, stop),
    );
}
