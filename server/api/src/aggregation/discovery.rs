//! What aggregated servers say of themselves, asked when somebody wants to know and kept for a while.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tokio::time::Instant;
use trireme_model::Value;
use trireme_model::aggregation::documents::{Part, piece};

use super::{Aggregation, Remote, ask};

/// An answer is given again for so long, silence too: who looks at all there is waits for a server at most once in this time.
const FRESH: Duration = Duration::from_secs(10);

/// By APIService and path: as many as there are servers, three times at most.
#[derive(Default)]
pub(super) struct Said(Mutex<BTreeMap<(String, &'static str), Entry>>);

#[derive(Clone)]
struct Entry {
    at: Instant,
    /// The last that the server said.
    document: Option<Arc<Value>>,
    /// It said so when it was last asked.
    is_current: bool,
}

const RESOURCES: &str = "resources";
const OPENAPI_V2: &str = "/openapi/v2";
const OPENAPI_V3: &str = "/openapi/v3";

async fn said(aggregator: &Aggregation, remote: &Remote, what: &'static str) -> Entry {
    let entries = || {
        let said = &aggregator.said.0;
        said.lock().unwrap_or_else(PoisonError::into_inner)
    };
    let key = (remote.name.clone(), what);
    let known = entries().get(&key).cloned();
    if let Some(known) = &known
        && known.at.elapsed() < FRESH
    {
        return known.clone();
    }
    let root = remote.root();
    let path = match what {
        RESOURCES => root.as_str(),
        path => path,
    };
    let answer = match remote.is_available {
        true => ask(aggregator, remote, path).await,
        false => Err("it is not there".to_owned()),
    };
    let answer = answer.and_then(|bytes| {
        let read = serde_json::from_slice(&bytes);
        read.map(Arc::new).map_err(|error| error.to_string())
    });
    if let Err(error) = &answer {
        tracing::debug!(name = remote.name, what, %error, "an aggregated server");
    }
    let entry = Entry {
        at: Instant::now(),
        is_current: answer.is_ok(),
        document: answer.ok().or(known.and_then(|known| known.document)),
    };
    let remotes = aggregator.known.borrow().remotes.clone();
    let mut entries = entries();
    entries.retain(|(name, _), _| remotes.contains_key(name));
    entries.insert(key, entry.clone());
    entry
}

/// The resources of all of them.
pub(crate) async fn parts(aggregator: &Aggregation) -> Vec<Part> {
    let remotes = aggregator.remotes();
    let said = join_all(remotes.iter().map(|it| said(aggregator, it, RESOURCES))).await;
    let part = |(remote, said): (&Arc<Remote>, Entry)| Part {
        group: remote.group.clone(),
        version: remote.version.clone(),
        resources: said.document.map(Arc::unwrap_or_clone),
        is_current: said.is_current,
    };
    remotes.iter().zip(said).map(part).collect()
}

/// Where they are.
pub(crate) fn paths(aggregator: &Aggregation) -> Vec<String> {
    let remotes = aggregator.remotes();
    let pages = |remote: &Arc<Remote>| [format!("/apis/{}", remote.group), remote.root()];
    remotes.iter().flat_map(pages).collect()
}

/// Adds to the index of `/openapi/v3` where the documents of the others are: here, too, by way of this server.
pub(crate) async fn add_v3(aggregator: &Aggregation, index: &mut Value) {
    let remotes = aggregator.remotes();
    let said = join_all(remotes.iter().map(|it| said(aggregator, it, OPENAPI_V3))).await;
    for (remote, said) in remotes.iter().zip(said) {
        let path = remote.root();
        let path = path.trim_start_matches('/');
        let own = said.document.as_ref().map(|index| &index["paths"][path]);
        if let Some(own) = own.filter(|own| own.is_object()) {
            let url = own["serverRelativeURL"].as_str().unwrap_or_default();
            index["paths"][path] = json!({"serverRelativeURL": url});
        }
    }
}

/// What the others' OpenAPI v2 documents say of their groups.
pub(crate) async fn v2(aggregator: &Aggregation) -> Vec<Value> {
    let remotes = aggregator.remotes();
    let said = join_all(remotes.iter().map(|it| said(aggregator, it, OPENAPI_V2))).await;
    let told = remotes.iter().zip(said).filter_map(|(remote, said)| {
        let document = said.document?;
        Some(piece(&document, &remote.group, &remote.version))
    });
    told.collect()
}
