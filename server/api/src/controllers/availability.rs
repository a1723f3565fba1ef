//! APIService controller, run by the leader: registers an APIService for each locally served group version and
//! maintains every APIService's `Available` condition.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use trireme_metrics::Labels;
use trireme_model::kinds::{API_SERVICE, ENDPOINT_SLICE, SERVICE, set_definition_condition};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::aggregation::{self, AVAILABLE, AvailableCondition};

use super::front_proxy;
use crate::aggregation::{Aggregation, Remote, fetch};
use crate::registry::Registry;
use crate::registry::verb::create::ensure;
use crate::registry::verb::delete::delete;
use crate::registry::verb::update::{UpdateRequest, update};
use crate::registry::verb::{Caller, Outcome};
use crate::request::clock;
use crate::request::delete_options::DeleteOptions;
use crate::request::identity::Identity;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::store::{Store, Stored};

/// The intervals between availability checks. `CHECK_INTERVAL` applies while all extension API servers are available,
/// and `RETRY_INTERVAL` applies otherwise. A check fetches one small discovery document from each extension API server.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before each sync after the first. The change that triggers a sync may be this controller's own write, so
/// without a delay the controller could run in a tight loop.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(100);

/// Runs the controller until the future is dropped. `client_ca` is the PEM of the CA that issues client certificates.
pub(crate) async fn run(registry: &Arc<Registry>, client_ca: &str) {
    let identity = Identity::server();
    let caller = Caller {
        registry,
        identity: &identity,
    };
    let mut kinds = registry.crds.subscribe();
    let mut api_services = registry.aggregation.subscribe();
    loop {
        kinds.mark_unchanged();
        api_services.mark_unchanged();
        let all_available = match sync(&caller, client_ca).await {
            Ok(all_available) => all_available,
            Err(error) => {
                tracing::warn!(%error, "failed to sync APIServices");
                false
            }
        };
        tokio::select! {
            () = tokio::time::sleep(if all_available { CHECK_INTERVAL } else { RETRY_INTERVAL }) => {}
            Ok(()) = kinds.changed() => {}
            Ok(()) = api_services.changed() => {}
        }
        tokio::time::sleep(DEBOUNCE_DELAY).await;
    }
}

/// Syncs all APIServices once. Returns true if all are available.
async fn sync(caller: &Caller<'_>, client_ca: &str) -> Result<bool, Status> {
    front_proxy::ensure(caller, client_ca).await?;
    let registry = caller.registry;
    let kinds = caller.registry.crds.kinds();
    for desired in aggregation::local(&kinds) {
        ensure(caller, API_SERVICE, desired).await?;
    }

    let (kvs, _) = registry.store.read_prefix(&API_SERVICE.prefix(None))?;
    let stored: Vec<Value> = kvs
        .iter()
        .map(|kv| Stored::new(kv).value())
        .collect::<Result<_, _>>()?;
    let conditions = join_all(stored.iter().map(|api_service| {
        check_availability(&registry.store, &registry.aggregation, api_service)
    }))
    .await;
    let mut all_available = true;
    for (api_service, condition) in stored.iter().zip(conditions) {
        let target = Target::object(API_SERVICE, "", meta::name(api_service));
        let written = if aggregation::is_orphaned(api_service, &kinds) {
            let options = DeleteOptions {
                resource_version: meta::resource_version(api_service).to_owned(),
                ..DeleteOptions::default()
            };
            delete(caller, &target, &options).await
        } else {
            let condition = condition?;
            all_available &= condition.status == "True";
            if condition.is_reported(api_service) {
                continue;
            }
            if condition.status != "True" && aggregation::is_available(api_service) {
                let labels = Labels::of("name", &target.name).with("reason", condition.reason);
                registry
                    .metrics
                    .requests
                    .api_service_outages
                    .add(&labels, 1);
            }
            update_condition(caller, target, api_service.clone(), &condition).await
        };
        match written {
            Ok(_) => {}
            // The APIService was changed or deleted concurrently, which triggers another sync.
            Err(status) if matches!(status.code, 404 | 409) => all_available = false,
            Err(status) => return Err(status),
        }
    }
    Ok(all_available)
}

async fn check_availability(
    store: &Store,
    aggregator: &Aggregation,
    api_service: &Value,
) -> Result<AvailableCondition, Status> {
    let Some(remote) = Remote::of(api_service) else {
        return Ok(AvailableCondition::local());
    };
    let namespace = remote.namespace.as_str();
    let name = remote.service.as_str();
    let service = store.read_value(&SERVICE.key(namespace, name))?;
    let (kvs, _) = store.read_prefix(&ENDPOINT_SLICE.prefix(Some(namespace)))?;
    let slices = kvs.iter().filter_map(|kv| Stored::new(kv).value().ok());
    let belongs_to_service =
        |slice: &Value| meta::label(slice, "kubernetes.io/service-name") == Some(name);
    let slices: Vec<Value> = slices.filter(belongs_to_service).collect();
    if let Some(condition) = aggregation::check_service(api_service, service.as_ref(), &slices) {
        return Ok(condition);
    }
    let response = fetch(aggregator, &remote, &remote.root()).await;
    Ok(AvailableCondition::from_discovery_check(
        response.map(|_| ()),
    ))
}

async fn update_condition(
    caller: &Caller<'_>,
    target: Target,
    mut object: Value,
    condition: &AvailableCondition,
) -> Result<Outcome, Status> {
    let AvailableCondition {
        status,
        reason,
        message,
    } = condition;
    let now = clock::now();
    set_definition_condition(&mut object, AVAILABLE, status, reason, message, now);
    let request = UpdateRequest {
        target: Target {
            subresource: API_SERVICE.subresource("status"),
            ..target
        },
        object,
        duplicates: Vec::new(),
        options: WriteOptions {
            field_manager: "trireme".to_owned(),
            ..WriteOptions::default()
        },
    };
    update(caller, request).await
}
