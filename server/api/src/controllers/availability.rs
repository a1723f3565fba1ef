//! What the leader does about APIServices: one for each group that is served, and in each whether somebody answers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use trireme_model::aggregation::{self, AVAILABLE, Verdict};
use trireme_model::kinds::{API_SERVICE, ENDPOINT_SLICE, SERVICE, set_definition_condition};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use super::front_proxy;
use crate::aggregation::{Aggregation, Remote, ask};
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

/// Between looks while all servers answer, and while one does not. A look costs a server a page of text.
const PERIOD: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(1);
/// After a change, which may be this duty's own.
const BREATH: Duration = Duration::from_millis(100);

/// Goes on for as long as it is polled. `client_authority` is the PEM of whom clients have their certificates from.
pub(crate) async fn keep(registry: &Arc<Registry>, client_authority: &str) {
    let identity = Identity::server();
    let caller = Caller {
        registry,
        identity: &identity,
    };
    let (mut kinds, mut known) = (
        registry.definitions.subscribe(),
        registry.aggregation.subscribe(),
    );
    loop {
        kinds.mark_unchanged();
        known.mark_unchanged();
        let calm = match round(&caller, client_authority).await {
            Ok(calm) => calm,
            Err(error) => {
                tracing::warn!(%error, "the APIServices are not up to date");
                false
            }
        };
        tokio::select! {
            () = tokio::time::sleep(if calm { PERIOD } else { RETRY }) => {}
            Ok(()) = kinds.changed() => {}
            Ok(()) = known.changed() => {}
        }
        tokio::time::sleep(BREATH).await;
    }
}

/// Answers whether all servers do.
async fn round(caller: &Caller<'_>, client_authority: &str) -> Result<bool, Status> {
    front_proxy::ensure(caller, client_authority).await?;
    let (registry, kinds) = (caller.registry, caller.registry.definitions.kinds());
    for wanted in aggregation::local(&kinds) {
        ensure(caller, API_SERVICE, wanted).await?;
    }
    let (kvs, _) = registry.store.read_prefix(&API_SERVICE.prefix(None))?;
    let stored: Vec<Value> = kvs
        .iter()
        .map(|kv| Stored::new(kv).value())
        .collect::<Result<_, _>>()?;
    let verdicts = join_all(
        stored
            .iter()
            .map(|it| judge(&registry.store, &registry.aggregation, it)),
    )
    .await;
    let mut calm = true;
    for (api_service, verdict) in stored.iter().zip(verdicts) {
        let target = Target::object(API_SERVICE, "", meta::name(api_service));
        let written = if aggregation::is_left_over(api_service, &kinds) {
            let options = DeleteOptions {
                resource_version: meta::resource_version(api_service).to_owned(),
                ..DeleteOptions::default()
            };
            delete(caller, &target, &options).await
        } else {
            let verdict = verdict?;
            calm &= verdict.status == "True";
            if verdict.is_told(api_service) {
                continue;
            }
            tell(caller, target, api_service.clone(), &verdict).await
        };
        match written {
            Ok(_) => {}
            // Somebody changes it or takes it away at this moment, which begins the next round.
            Err(status) if matches!(status.code, 404 | 409) => calm = false,
            Err(status) => return Err(status),
        }
    }
    Ok(calm)
}

async fn judge(
    store: &Store,
    aggregator: &Aggregation,
    api_service: &Value,
) -> Result<Verdict, Status> {
    let Some(remote) = Remote::of(api_service) else {
        return Ok(Verdict::local());
    };
    let (namespace, name) = (remote.namespace.as_str(), remote.service.as_str());
    let service = store.read_value(&SERVICE.key(namespace, name))?;
    let (kvs, _) = store.read_prefix(&ENDPOINT_SLICE.prefix(Some(namespace)))?;
    let slices = kvs.iter().filter_map(|kv| Stored::new(kv).value().ok());
    let is_own = |slice: &Value| meta::label(slice, "kubernetes.io/service-name") == Some(name);
    let slices: Vec<Value> = slices.filter(is_own).collect();
    if let Some(verdict) = aggregation::obstacle(api_service, service.as_ref(), &slices) {
        return Ok(verdict);
    }
    let answer = ask(aggregator, &remote, &remote.root()).await;
    Ok(Verdict::asked(answer.map(|_| ())))
}

async fn tell(
    caller: &Caller<'_>,
    target: Target,
    mut object: Value,
    verdict: &Verdict,
) -> Result<Outcome, Status> {
    let Verdict {
        status,
        reason,
        message,
    } = verdict;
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
