//! The background work of a server that has joined its cluster: readiness, backups, maintenance and the leader's tasks.

use std::sync::Arc;

use anyhow::Result;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use trireme_api::Api;
use trireme_raft::Replica;
use trireme_state::RangeRequest;

use super::api::ApiServer;
use super::member::Member;
use super::tasks::Tasks;
use crate::backup::{KeySource, Series};
use crate::leader_tasks::LeaderInputs;
use crate::maintenance::controller::{Controller, Observer};
use crate::options::ServerOptions;
use crate::runtime::retry::{LIFECYCLE_BACKOFF, sleep_with_backoff};
use crate::security::{service_account_keys, token};
use crate::storage::store_space::StoreSpace;

/// Reports this server's health to the stable endpoint. Once the cluster is bootstrapped, also notifies `ready` and
/// keeps the API server's identity Lease.
pub(super) fn report_readiness(
    member: &Member,
    api: &Arc<Api>,
    options: &ServerOptions,
    ready: Arc<Notify>,
    tasks: &mut Tasks,
    stop: &CancellationToken,
) {
    let replica = member.replica.clone();
    let identity = &member.identity;
    let endpoint = options.endpoint.clone();
    tasks.spawn(endpoint.report_health(replica.clone(), identity.clone()));

    let stop = stop.clone();
    let identity_lease = api.clone().run_identity_lease(identity.name.clone());
    tasks.spawn(async move {
        if wait_for_bootstrap(&replica, &stop).await.is_ok() {
            ready.notify_one();
            stop.run_until_cancelled(identity_lease).await;
        }
    });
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
    let mut backoff = LIFECYCLE_BACKOFF;
    while !replica
        .range(&request)
        .is_ok_and(|found| !found.kvs.is_empty())
    {
        sleep_with_backoff(&mut backoff, stopped).await?;
    }
    Ok(())
}

/// Starts writing backups, if the options have a schedule.
pub(super) fn start_backups(
    member: &Member,
    server: &ApiServer,
    options: &ServerOptions,
    store_space: StoreSpace,
    tasks: &mut Tasks,
    stop: &CancellationToken,
) {
    let Some(schedule) = &options.backups else {
        return;
    };

    let keys = &server.keys;
    let key_source = KeySource {
        keyring: keys.keyring.clone(),
        without_key: schedule.without_key,
    };
    let series = Series {
        schedule: schedule.clone(),
        server: member.identity.name.clone(),
        cluster_id: service_account_keys::cluster_id(&keys.service_account_key_pem),
        store_space,
    };
    tasks.spawn(series.run(
        member.replica.clone(),
        member.identity.clone(),
        key_source,
        server.last_backup.clone(),
        stop.clone(),
    ));
}

/// Starts the controller of rolling reboots and upgrades, which stops as soon as a shutdown is requested.
pub(super) fn start_maintenance(
    member: &Member,
    server: &ApiServer,
    tasks: &mut Tasks,
    shutdown: &CancellationToken,
) {
    let observer = Observer {
        replica: member.replica.clone(),
        api: server.api.clone(),
        client: server.keys.rotator.client.clone(),
    };
    let maintenance = Controller::new(observer, member.cluster.clone()).run();
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(maintenance));
}

/// Collects what the leader's tasks need.
pub(super) fn leader_inputs(
    member: &Member,
    server: &ApiServer,
    options: &ServerOptions,
) -> LeaderInputs {
    let credentials = member.credentials.clone();
    LeaderInputs {
        identity: member.identity.clone(),
        directory: Some(member.directory.clone()),
        ca: Arc::new(move || credentials.ca()),
        ca_rotations: member.credentials.ca_rotations(),
        tls: member.client_tls.clone(),
        dialer: trireme_client::tcp_dialer(),
        mesh_source: server.services.mesh_source.clone(),
        mesh_changes: server.mesh_changes.clone(),
        heartbeats: server.services.heartbeats.clone(),
        nodes: options.nodes.clone(),
        disabled: options.disabled.clone(),
        omitted_controllers: &[],
        trim_plan: None,
        shared_view: server.services.shared_view.clone(),
    }
}
