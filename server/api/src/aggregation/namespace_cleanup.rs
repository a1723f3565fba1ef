//! What aggregated servers keep in a namespace goes with it. No controller follows their kinds, so it is deleted when the
//! namespace is about to be let go.

use http::Method;
use percent_encoding::utf8_percent_encode;
use trireme_model::kinds::NAMESPACE;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use super::{Aggregation, NOT_IN_PATHS, Remote, ask, call};

/// Objects of one kind that one attempt deletes singly; the controller comes again for the rest.
const PAGE: usize = 100;

/// Fails as long as something is left. Servers that are not there hold no namespace up, and neither does one whose own Service
/// has gone with it.
pub(crate) async fn delete(aggregator: &Aggregation, namespace: &str) -> Result<(), Status> {
    let stored = aggregator.store.read_value(&NAMESPACE.key("", namespace))?;
    if stored.is_none_or(|it| meta::deletion_timestamp(&it).is_none()) {
        return Ok(());
    }
    let mut verdict = Ok(());
    for remote in aggregator.remotes() {
        if remote.is_available && remote.namespace != namespace {
            verdict = verdict.and(of_server(aggregator, &remote, namespace).await);
        }
    }
    verdict.map_err(|why| {
        Status::forbidden(NAMESPACE, namespace, &format!("it is not empty yet: {why}"))
    })
}

async fn of_server(
    aggregator: &Aggregation,
    remote: &Remote,
    namespace: &str,
) -> Result<(), String> {
    let root = remote.root();
    let mut verdict = Ok(());
    for resource in list(aggregator, remote, &root, "resources").await? {
        let plural = resource["name"].as_str().unwrap_or_default();
        let can = |verb: &str| {
            resource["verbs"]
                .as_array()
                .is_some_and(|all| all.iter().any(|it| it == verb))
        };
        if resource["namespaced"] != true || plural.contains('/') || !can("list") || !can("delete")
        {
            continue;
        }
        let path = format!("{root}/namespaces/{namespace}/{plural}");
        let page = format!("{path}?limit={PAGE}");
        if can("deletecollection") {
            call(aggregator, remote, Method::DELETE, &path).await?;
        } else {
            for object in list(aggregator, remote, &page, "items")
                .await?
                .iter()
                .take(PAGE)
            {
                let name = utf8_percent_encode(meta::name(object), NOT_IN_PATHS);
                call(
                    aggregator,
                    remote,
                    Method::DELETE,
                    &format!("{path}/{name}"),
                )
                .await?;
            }
        }
        if let Some(left) = list(aggregator, remote, &page, "items").await?.first() {
            verdict = Err(format!(
                "{plural}.{} {:?} is still there",
                remote.group,
                meta::name(left)
            ));
        }
    }
    verdict
}

async fn list(
    aggregator: &Aggregation,
    remote: &Remote,
    path: &str,
    field: &str,
) -> Result<Vec<Value>, String> {
    let answer: Value = serde_json::from_slice(&ask(aggregator, remote, path).await?)
        .map_err(|error| format!("{path}: {error}"))?;
    Ok(answer[field].as_array().cloned().unwrap_or_default())
}
