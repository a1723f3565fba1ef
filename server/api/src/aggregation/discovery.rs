//! Discovery and OpenAPI documents of extension API servers, fetched on demand and cached.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tokio::time::Instant;
use trireme_model::Value;
use trireme_rules::aggregation::documents::{RemoteGroupVersion, extract_openapi};
use trireme_sync::lock;

use super::{Aggregation, Remote, fetch};

/// How long a discovery or OpenAPI document from an extension API server is cached. A failed fetch is cached for the
/// same time. An unresponsive extension API server therefore delays discovery requests at most once in this period.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// The cached documents, keyed by APIService name and document type. Each APIService has at most three entries: its
/// resource list, OpenAPI v2 and OpenAPI v3.
#[derive(Default)]
pub(super) struct DiscoveryCache(Mutex<BTreeMap<(String, &'static str), Entry>>);

#[derive(Clone)]
struct Entry {
    fetched_at: Instant,
    /// The last document that was fetched successfully.
    document: Option<Arc<Value>>,
    /// True if the most recent fetch succeeded.
    is_current: bool,
}

const RESOURCES: &str = "resources";
const OPENAPI_V2: &str = "/openapi/v2";
const OPENAPI_V3: &str = "/openapi/v3";

async fn cached_document(
    aggregator: &Aggregation,
    remote: &Remote,
    document_name: &'static str,
) -> Entry {
    let entries = || lock(&aggregator.discovery_cache.0);
    let key = (remote.name.clone(), document_name);
    let previous = entries().get(&key).cloned();
    if let Some(previous) = &previous
        && previous.fetched_at.elapsed() < CACHE_TTL
    {
        return previous.clone();
    }

    let root = remote.root();
    let path = match document_name {
        RESOURCES => root.as_str(),
        path => path,
    };
    let result = match remote.is_available {
        true => fetch(aggregator, remote, path)
            .await
            .map_err(|error| error.to_string()),
        false => Err("the APIService is not available".to_owned()),
    };
    let result = result.and_then(|bytes| {
        let read = serde_json::from_slice(&bytes);
        read.map(Arc::new).map_err(|error| error.to_string())
    });
    if let Err(error) = &result {
        tracing::debug!(name = remote.name, document_name, %error, "failed to fetch a document from an extension API server");
    }

    let entry = Entry {
        fetched_at: Instant::now(),
        is_current: result.is_ok(),
        document: result
            .ok()
            .or(previous.and_then(|previous| previous.document)),
    };
    let remotes = aggregator.api_services.borrow().remotes.clone();
    let mut entries = entries();
    entries.retain(|(name, _), _| remotes.contains_key(name));
    entries.insert(key, entry.clone());
    entry
}

/// Returns the resource lists of all extension API servers.
pub(crate) async fn parts(aggregator: &Aggregation) -> Vec<RemoteGroupVersion> {
    let remotes = aggregator.remotes();
    let cached = join_all(
        remotes
            .iter()
            .map(|remote| cached_document(aggregator, remote, RESOURCES)),
    )
    .await;
    let part = |(remote, cached): (&Arc<Remote>, Entry)| RemoteGroupVersion {
        group: remote.group.clone(),
        version: remote.version.clone(),
        resources: cached.document.map(Arc::unwrap_or_clone),
        is_current: cached.is_current,
    };
    remotes.iter().zip(cached).map(part).collect()
}

/// Returns the discovery paths of all aggregated groups and versions.
pub(crate) fn paths(aggregator: &Aggregation) -> Vec<String> {
    let remotes = aggregator.remotes();
    let pages = |remote: &Arc<Remote>| [format!("/apis/{}", remote.group), remote.root()];
    remotes.iter().flat_map(pages).collect()
}

/// Adds the aggregated group versions to the `/openapi/v3` index. Their documents are proxied through this server.
pub(crate) async fn add_v3(aggregator: &Aggregation, index: &mut Value) {
    let remotes = aggregator.remotes();
    let cached = join_all(
        remotes
            .iter()
            .map(|remote| cached_document(aggregator, remote, OPENAPI_V3)),
    )
    .await;
    for (remote, cached) in remotes.iter().zip(cached) {
        let path = remote.root();
        let path = path.trim_start_matches('/');
        let entry = cached.document.as_ref().map(|index| &index["paths"][path]);
        if let Some(entry) = entry.filter(|entry| entry.is_object()) {
            let url = entry["serverRelativeURL"].as_str().unwrap_or_default();
            index["paths"][path] = json!({"serverRelativeURL": url});
        }
    }
}

/// Returns one partial OpenAPI v2 document for each extension API server. Each partial document describes only the
/// group version that the server's APIService registers.
pub(crate) async fn openapi_v2_parts(aggregator: &Aggregation) -> Vec<Value> {
    let remotes = aggregator.remotes();
    let cached = join_all(
        remotes
            .iter()
            .map(|remote| cached_document(aggregator, remote, OPENAPI_V2)),
    )
    .await;
    let parts = remotes.iter().zip(cached).filter_map(|(remote, cached)| {
        let document = cached.document?;
        Some(extract_openapi(&document, &remote.group, &remote.version))
    });
    parts.collect()
}
