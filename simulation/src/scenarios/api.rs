//! Retries of API requests, and access to the parts that objects of all kinds have in common.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde_json::Value;
use tokio::time::sleep;
use trireme_client::Error;
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::typed::Typed;
use trireme_model::{json, meta};

/// The interval between two attempts of a request, and between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// The attempts of a request last long enough for a leader election.
const MAX_ATTEMPTS: u32 = 30;

/// Repeats an idempotent request while it fails for a transient reason.
pub async fn retry<T>(request: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    for _ in 1..MAX_ATTEMPTS {
        match request().await {
            Err(error) if error.is_retryable() => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
    request().await
}

/// Returns the built-in kind of an object.
pub fn kind_of(object: &Value) -> Result<Kind> {
    Kinds::built_in()
        .find_kind(meta::api_version(object), meta::kind(object))
        .cloned()
        .context("unknown kind")
}

/// Returns an object as the type of its kind, or `None` if it has another kind or is malformed.
pub fn decode<T: Typed>(object: &Value) -> Option<T> {
    T::read(object.clone()).ok()
}

/// Returns the status condition of this type, or `Null` if the object does not have it.
pub fn condition<'a>(object: &'a Value, condition_type: &str) -> &'a Value {
    json::items(&object["status"]["conditions"])
        .iter()
        .find(|condition| condition["type"] == condition_type)
        .unwrap_or(&Value::Null)
}

/// Returns true if a pod or a node is ready, and is not being deleted.
pub fn is_ready(object: &Value) -> bool {
    condition(object, "Ready")["status"] == "True" && meta::deletion_timestamp(object).is_none()
}

/// Runs requests concurrently, so that their writes share Raft rounds. Returns their results, or the first error, in
/// the order of the requests.
pub async fn concurrently<T>(
    requests: impl Iterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    stream::iter(requests)
        .buffered(MAX_CONCURRENT_REQUESTS)
        .try_collect()
        .await
}
