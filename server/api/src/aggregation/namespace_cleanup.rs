//! Deletes the objects that extension API servers store in a terminating namespace. No controller watches the kinds of
//! these objects, so the API server deletes them when the namespace is finalized.

use http::Method;
use percent_encoding::utf8_percent_encode;
use trireme_model::kinds::NAMESPACE;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use super::{Aggregation, FetchError, PATH_ESCAPES, Remote, call, fetch};

/// Maximum number of an extension API server's objects of one kind that are deleted individually in one attempt to
/// finalize a namespace. The namespace controller repeats the attempt until no objects remain.
const PAGE_SIZE: usize = 100;

/// The reason that an extension API server's objects may remain in a namespace.
#[derive(Debug, thiserror::Error)]
enum CleanupError {
    #[error(transparent)]
    Request(#[from] FetchError),
    #[error("{path}: {error}")]
    InvalidList {
        path: String,
        error: serde_json::Error,
    },
    #[error("{resource} {name:?} still exists")]
    ObjectRemains { resource: String, name: String },
}

/// Deletes the objects that extension API servers store in the namespace. Fails as long as any such objects remain. An
/// extension API server is skipped if it is unavailable or if its Service is in the namespace that is being deleted.
/// Such a server could otherwise block the finalization of the namespace.
pub(crate) async fn delete(aggregator: &Aggregation, namespace: &str) -> Result<(), Status> {
    let stored = aggregator.store.read_value(&NAMESPACE.key("", namespace))?;
    if stored.is_none_or(|namespace| meta::deletion_timestamp(&namespace).is_none()) {
        return Ok(());
    }
    let mut result = Ok(());
    for remote in aggregator.remotes() {
        if remote.is_available && remote.namespace != namespace {
            result = result.and(delete_from_server(aggregator, &remote, namespace).await);
        }
    }
    result.map_err(|error| {
        Status::forbidden(
            NAMESPACE,
            namespace,
            &format!("the namespace is not empty yet: {error}"),
        )
    })
}

async fn delete_from_server(
    aggregator: &Aggregation,
    remote: &Remote,
    namespace: &str,
) -> Result<(), CleanupError> {
    let root = remote.root();
    let mut result = Ok(());
    for resource in list(aggregator, remote, &root, "resources").await? {
        let plural = resource["name"].as_str().unwrap_or_default();
        let supports = |verb: &str| {
            resource["verbs"]
                .as_array()
                .is_some_and(|all| all.iter().any(|supported| supported == verb))
        };
        if resource["namespaced"] != true
            || plural.contains('/')
            || !supports("list")
            || !supports("delete")
        {
            continue;
        }

        let path = format!("{root}/namespaces/{namespace}/{plural}");
        let page = format!("{path}?limit={PAGE_SIZE}");
        if supports("deletecollection") {
            call(aggregator, remote, Method::DELETE, &path).await?;
        } else {
            for object in list(aggregator, remote, &page, "items")
                .await?
                .iter()
                .take(PAGE_SIZE)
            {
                let name = utf8_percent_encode(meta::name(object), PATH_ESCAPES);
                call(
                    aggregator,
                    remote,
                    Method::DELETE,
                    &format!("{path}/{name}"),
                )
                .await?;
            }
        }

        if let Some(remaining) = list(aggregator, remote, &page, "items").await?.first() {
            result = Err(CleanupError::ObjectRemains {
                resource: format!("{plural}.{}", remote.group),
                name: meta::name(remaining).to_owned(),
            });
        }
    }
    result
}

async fn list(
    aggregator: &Aggregation,
    remote: &Remote,
    path: &str,
    field: &str,
) -> Result<Vec<Value>, CleanupError> {
    let response: Value =
        serde_json::from_slice(&fetch(aggregator, remote, path).await?).map_err(|error| {
            CleanupError::InvalidList {
                path: path.to_owned(),
                error,
            }
        })?;
    Ok(response[field].as_array().cloned().unwrap_or_default())
}
