//! Executes the scheduler's pod bindings in batches, with several calls in flight.

use futures_util::StreamExt;
use trireme_client::{Client, Error, EventRecorder, v1};
use trireme_controllers::{Action, Intent};
use trireme_model::kinds::Kinds;

use crate::execute::{Failure, Outcome, execute_intent, report_result};

/// Number of pods per `Bind` call. Larger batches amortize the overhead of a call, which is about the cost of binding
/// one pod. However, a call returns only when its last pod is bound, so very large batches would add latency.
const PODS_PER_CALL: usize = 128;
/// Number of concurrent `Bind` calls, so that the server can process other calls while one call waits for the disk. The
/// limit leaves capacity for users' writes.
const MAX_CONCURRENT_CALLS: usize = 4;
/// Number of concurrent pod bindings per batch if the API server does not support batch binding, so that each binding
/// is a separate call. With `MAX_CONCURRENT_CALLS` batches in flight, the total equals the limit on concurrent writes
/// for any other controller.
const FALLBACK_CONCURRENCY: usize = 16;

/// Binds pods to nodes in batches. Every planned write in `intents` must be a pod binding.
pub(crate) async fn bind_all(
    client: &Client,
    recorder: &EventRecorder,
    kinds: &Kinds,
    intents: Vec<Intent>,
) -> Outcome {
    let mut rest = intents.into_iter();
    let calls = std::iter::from_fn(move || {
        let batch: Vec<Intent> = rest.by_ref().take(PODS_PER_CALL).collect();
        (!batch.is_empty()).then_some(batch)
    });
    let mut calls = futures_util::stream::iter(calls)
        .map(|batch| bind_batch(client, recorder, kinds, batch))
        .buffer_unordered(MAX_CONCURRENT_CALLS);
    let mut outcome = Outcome::default();
    while let Some(failures) = calls.next().await {
        for failure in failures {
            outcome.add(failure);
        }
    }
    outcome
}

async fn bind_batch(
    client: &Client,
    recorder: &EventRecorder,
    kinds: &Kinds,
    intents: Vec<Intent>,
) -> Vec<Failure> {
    let bindings = intents.iter().filter_map(|intent| match &intent.action {
        Action::Bind {
            namespace,
            name,
            uid,
            node,
        } => Some(v1::Binding {
            namespace: namespace.clone(),
            name: name.clone(),
            uid: uid.clone(),
            node: node.clone(),
        }),
        _ => None,
    });
    let manager = intents.first().map_or("", |intent| intent.controller);
    let started_at = jiff::Timestamp::now();
    let client = client.with_field_manager(manager);
    let rejections = match client.bind_all(bindings.collect()).await {
        Ok(rejections) => rejections,
        Err(error) if error.is_unknown_call() => {
            // The API server does not know the batch `Bind` call, which can happen during an upgrade from an older
            // release. Bind the pods with one call each.
            let results = futures_util::stream::iter(intents)
                .map(|intent| execute_intent(&client, recorder, kinds, intent))
                .buffer_unordered(FALLBACK_CONCURRENCY);
            return results
                .filter_map(|result| std::future::ready(result.err()))
                .collect()
                .await;
        }
        Err(error) => {
            tracing::warn!(%error, "failed to bind pods; the outcome is unknown");
            let failures = intents.iter();
            return failures.map(|it| Failure::unknown(it, &error)).collect();
        }
    };
    let outcomes = intents.into_iter().zip(rejections);
    let outcomes = outcomes.filter_map(|(intent, rejection)| {
        let outcome = match rejection {
            None => Ok(None),
            Some(status) => Err(Error::Status(status)),
        };
        report_result(recorder, intent, started_at, outcome).err()
    });
    outcomes.collect()
}
