//! Proves that this node is alive, with Lease renewals and heartbeats; see [`trireme_model::heartbeat`].

use futures_util::future::select_ok;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, Error, HeartbeatSender, PatchType};
use trireme_model::heartbeat::{self, INTERVAL, LEASE_NAMESPACE};
use trireme_model::kinds::LEASE;

/// If a heartbeat or a renewal takes longer than this, a second request is sent in parallel to another API server. This
/// leaves the second request more than 4 s of the default grace period.
const HEDGE_DELAY: Duration = Duration::from_secs(3);
/// Interval between heartbeats while the Lease is renewed every `INTERVAL`. They only tell the node when the cluster has
/// grown.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

pub struct Heartbeat {
    pub client: Client,
    pub name: String,
    /// The Node object, which owns the Lease.
    pub node: watch::Receiver<Option<Arc<Node>>>,
}

impl Heartbeat {
    pub async fn run(self, shutdown: CancellationToken) {
        let (sender, receiver) = watch::channel(INTERVAL);
        tokio::select! {
            () = run_heartbeats(&self, sender) => {}
            () = run_lease_renewals(&self, receiver) => {}
            () = shutdown.cancelled() => {}
        }
    }
}

fn ticker() -> Interval {
    let mut ticker = tokio::time::interval(INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker
}

async fn run_heartbeats(context: &Heartbeat, renew_interval: watch::Sender<Duration>) {
    let client = &context.client;
    let mut ticker = ticker();
    let sender = HeartbeatSender::new(client.clone());
    loop {
        ticker.tick().await;
        let is_probe = *renew_interval.borrow() <= INTERVAL;
        let reply = match is_probe {
            true => client.send_heartbeat().await,
            false => hedged(|| sender.send(), || client.fail_over()).await,
        };
        let interval = match reply {
            Ok(reply) if reply.lease_renew_seconds == 0 => continue,
            Ok(reply) => Duration::from_secs(reply.lease_renew_seconds.into()),
            // The server or its leader runs a release that observes only Leases.
            Err(error) if error.is_unknown_call() || is_probe => INTERVAL,
            // Keep the interval: thousands of frequent renewals would slow down a control plane that is recovering.
            Err(error) => {
                tracing::warn!(%error, "failed to send a heartbeat");
                continue;
            }
        };
        renew_interval.send_replace(interval);
        ticker.reset_after(match interval <= INTERVAL {
            true => PROBE_INTERVAL,
            false => heartbeat::PAUSE,
        });
    }
}

async fn run_lease_renewals(context: &Heartbeat, mut renew_interval: watch::Receiver<Duration>) {
    let mut ticker = ticker();
    let mut renewed_at = Instant::now();
    let mut promised_interval = INTERVAL;
    loop {
        let now = ticker.tick().await;
        let interval = *renew_interval.borrow_and_update();
        // Renew at the last tick within the interval.
        let limit = interval.min(promised_interval);
        if limit > INTERVAL && now + INTERVAL <= renewed_at + limit {
            continue;
        }
        if limit > INTERVAL {
            // Wait for the reply to a heartbeat. The renewals of all nodes in that batch then share one fsync.
            let _ = tokio::time::timeout(heartbeat::PAUSE, renew_interval.changed()).await;
        }
        match hedged(
            || renew_lease(context, interval),
            || context.client.fail_over(),
        )
        .await
        {
            Ok(_) => (renewed_at, promised_interval) = (now, interval),
            Err(error) => tracing::warn!(%error, "failed to renew the node Lease"),
        }
    }
}

/// Runs `attempt`. If it takes longer than `HEDGE_DELAY`, calls `fail_over` and starts a second attempt in
/// parallel. The first attempt is not cancelled, because in an overloaded cluster it is more likely than the second
/// attempt to finish in time.
async fn hedged<T, E, F: Future<Output = Result<T, E>>>(
    attempt: impl Fn() -> F,
    fail_over: impl FnOnce(),
) -> Result<T, E> {
    let mut first = Box::pin(attempt());
    if let Ok(result) = tokio::time::timeout(HEDGE_DELAY, &mut first).await {
        return result;
    }
    fail_over();
    Ok(select_ok([first, Box::pin(attempt())]).await?.0)
}

/// Builds the Lease. Every renewal sets the owner reference, because the Node may not exist yet when the Lease is created.
fn lease(name: &str, node_uid: Option<&str>, interval: Duration) -> Value {
    let mut lease = heartbeat::lease(name, interval, Timestamp::now());
    if let Some(uid) = node_uid {
        lease["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid}]);
    }
    lease
}

async fn renew_lease(context: &Heartbeat, interval: Duration) -> Result<Value, Error> {
    let client = &context.client;
    let name = &context.name;
    let node = context.node.borrow().clone();
    let uid = node.as_ref().and_then(|node| node.metadata.uid.as_deref());
    let lease = lease(name, uid, interval);
    match client
        .patch(LEASE, LEASE_NAMESPACE, name, "", PatchType::Merge, &lease)
        .await
    {
        Err(error) if error.is_not_found() => client.create(LEASE, LEASE_NAMESPACE, &lease).await,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_renewal_is_hedged_and_not_cancelled() {
        // Each test case has three elements. The first holds the response times of the first and the second API server,
        // in seconds. The second is true if the node must fail over to the second server. The third is the expected
        // duration of the renewal, in seconds.
        for (delays, moves, expected) in
            [([1, 1], false, 1), ([60, 1], true, 4), ([5, 60], true, 5)]
        {
            let moved = std::cell::Cell::new(false);
            let start = tokio::time::Instant::now();
            let attempt = || {
                let delay = Duration::from_secs(delays[usize::from(moved.get())]);
                async move {
                    tokio::time::sleep(delay).await;
                    Ok::<_, ()>(())
                }
            };
            hedged(attempt, || moved.set(true)).await.unwrap();
            assert_eq!((moved.get(), start.elapsed().as_secs()), (moves, expected));
        }
    }

    #[test]
    fn lease_is_owned_by_node_once_uid_is_known() {
        let owners = |uid| lease("n", uid, INTERVAL)["metadata"]["ownerReferences"].take();
        assert_eq!(owners(None), Value::Null);
        assert_eq!(
            owners(Some("u")),
            json!([{"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"}])
        );
    }
}
