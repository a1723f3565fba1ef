//! Leader election workload. Clients compete for a Lease as Kubernetes components do. Each new holder gets a larger
//! fencing token than the previous holder, and uses the token to write to a guarded resource. The guarded resource must
//! never accept a write whose token is smaller than the token of an earlier accepted write.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use rand::Rng;
use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_check::fencing::{self, Guarded, Tenure};
use trireme_check::history::Outcome;

use super::object::{self, WriteOutcome};
use super::{Verdict, Worker, Workload, summarize};
use crate::api::Client;
use crate::history::{Event, operations};

const NAME: &str = "the-one";
const GUARDED: &str = "guarded";
/// Lease duration. It is short so that the lease changes hands many times in one round.
const DURATION: Duration = Duration::from_secs(2);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// At each renewal, the holder voluntarily releases the lease with a probability of 1/`RELEASES_ONE_IN`.
const RELEASES_ONE_IN: u32 = 10;

pub struct Lease;

fn path(namespace: &str) -> String {
    format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases")
}

/// The last lease that a client read, and the time at which the client first saw that version.
struct Observed {
    lease: Value,
    since: Instant,
}

/// Updates the Lease object `read` to have the given holder and fencing token. An empty `holder` releases the lease.
/// Returns the stored Lease if the update succeeds.
async fn set_holder(worker: &mut Worker, read: &Value, holder: &str, token: u64) -> Option<Value> {
    let mut lease = read.clone();
    lease["spec"] = json!({
        "holderIdentity": holder,
        "leaseDurationSeconds": DURATION.as_secs(),
        "leaseTransitions": token,
        // Candidates for the lease only check whether `renewTime` has changed and do not interpret it as a time, so a
        // random value is enough.
        "renewTime": format!("2000-01-01T00:00:00.{:06}Z", worker.random.random_range(0..1_000_000)),
    });
    let path = format!("{}/{NAME}", path(&worker.namespace));
    let response = worker.client.put(&path, &lease).await.ok()?;
    response.is_ok().then_some(response.body)
}

impl Lease {
    /// Acts as the leader until the lease is released or cannot be renewed. During that time, writes to a ConfigMap
    /// that is protected by the fencing token `token`.
    async fn hold(&self, worker: &mut Worker, mut lease: Value, token: u64, mut until: Instant) {
        let started_ms = worker.recorder().elapsed_ms();
        let identity = format!("client-{}", worker.number);
        let mut end = None;
        let mut renewal = Instant::now() + RENEW_INTERVAL;
        while end.is_none() && Instant::now() < until {
            guarded_write(worker, token, until).await;
            let is_running = worker.pause_between_operations().await;
            if Instant::now() < renewal && is_running {
                continue;
            }

            renewal = Instant::now() + RENEW_INTERVAL;
            if !is_running || worker.random.random_ratio(1, RELEASES_ONE_IN) {
                // Record that this client stopped being the leader before sending the release. Another client can
                // acquire the lease as soon as the release is stored.
                end = Some(Instant::now());
                set_holder(worker, &lease, "", token).await;
                break;
            }

            let sent_at = Instant::now();
            let Ok(renewed) =
                tokio::time::timeout_at(until, set_holder(worker, &lease, &identity, token)).await
            else {
                break;
            };
            match renewed {
                Some(renewed) => {
                    lease = renewed;
                    until = sent_at + DURATION;
                }
                // The outcome of the renewal is unknown, so read the current lease and continue from it.
                None => {
                    let path = format!("{}/{NAME}", path(&worker.namespace));
                    let read = tokio::time::timeout_at(until, worker.client.get(&path)).await;
                    if let Ok(Ok(read)) = read
                        && read.is_ok()
                    {
                        if read.body["spec"]["holderIdentity"] != identity.as_str() {
                            end = Some(Instant::now());
                        }
                        lease = read.body;
                    }
                }
            }
        }

        // Compute when this client stopped being the leader. That is no later than the lease's expiry, even if a
        // request was still pending then. Round the time down to a whole millisecond, because the next leader may start
        // within the same millisecond.
        let end = end.unwrap_or(until).min(until);
        let late = Instant::now().saturating_duration_since(end);
        let late = u64::try_from(late.as_millis()).unwrap_or(0) + 1;
        let ended = worker.recorder().elapsed_ms().saturating_sub(late);
        let tenure = Tenure {
            holder: identity,
            token,
            from_ms: started_ms,
            until_ms: ended.max(started_ms),
        };
        let tenure = serde_json::to_value(&tenure).unwrap_or_default();
        worker.process.ok("hold", NAME, tenure);
    }
}

/// Performs a write that only the newest lease holder may do. The target ConfigMap stores the fencing token of its last
/// writer, and the write is skipped if that token is larger than `token`. The update is conditional on the
/// `resourceVersion` that was read.
async fn guarded_write(worker: &mut Worker, token: u64, until: Instant) {
    let Ok(Ok(found)) = tokio::time::timeout_at(
        until,
        object::read(&mut worker.client, &worker.namespace, GUARDED),
    )
    .await
    else {
        return;
    };
    if found.text.parse().unwrap_or(0) > token {
        return;
    }
    let mut process = worker.recorder().process(worker.client.server());
    process.invoke("guard", GUARDED, token.into());
    let text = token.to_string();
    let client = &mut worker.client;
    match object::replace(client, &worker.namespace, GUARDED, &found, &text).await {
        WriteOutcome::Done(revision) => process.ok("guard", GUARDED, json!([token, revision])),
        WriteOutcome::Refused(cause) => process.fail("guard", GUARDED, token.into(), cause),
        WriteOutcome::Unknown(cause) => process.info("guard", GUARDED, token.into(), cause),
    }
}

#[async_trait]
impl Workload for Lease {
    fn name(&self) -> &'static str {
        "lease"
    }

    fn about(&self) -> &'static str {
        "Lease with fencing tokens: one holder at a time, and no write from a stale holder succeeds"
    }

    fn clients(&self) -> usize {
        3
    }

    async fn prepare(&self, client: &mut Client, namespace: &str) -> Result<()> {
        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": NAME},
            "spec": {"leaseTransitions": 0},
        });
        client.ensure(&path(namespace), &lease).await?;
        let collection = format!("/api/v1/namespaces/{namespace}/configmaps");
        client
            .ensure(&collection, &object::object(GUARDED, "0"))
            .await
    }

    async fn work(&self, mut worker: Worker) {
        let path = format!("{}/{NAME}", path(&worker.namespace));
        let mut observed: Option<Observed> = None;
        while worker.pause_between_operations().await {
            let Ok(read) = worker.client.get(&path).await else {
                continue;
            };
            if !read.is_ok() {
                continue;
            }

            let lease = read.body;
            let previous = observed.as_ref();
            let since = match previous.filter(|previous| previous.lease == lease) {
                Some(previous) => previous.since,
                None => Instant::now(),
            };
            let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
            let is_free = holder.is_empty() || since.elapsed() > DURATION;
            let token = lease["spec"]["leaseTransitions"].as_u64().unwrap_or(0) + 1;
            observed = Some(Observed {
                lease: lease.clone(),
                since,
            });
            if !is_free {
                continue;
            }

            let identity = format!("client-{}", worker.number);
            let sent_at = Instant::now();
            worker.process.invoke("hold", NAME, token.into());
            match set_holder(&mut worker, &lease, &identity, token).await {
                Some(acquired) => {
                    self.hold(&mut worker, acquired, token, sent_at + DURATION)
                        .await
                }
                None => {
                    let cause = "lease was not acquired".to_owned();
                    worker.process.info("hold", NAME, token.into(), cause);
                }
            }
        }
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        let mut tenures = Vec::new();
        let mut guarded = Vec::new();
        for operation in operations(events).into_values().flatten() {
            if operation.outcome != Outcome::Done {
                continue;
            }
            if operation.f == "hold" {
                match serde_json::from_value::<Tenure>(operation.output) {
                    Ok(tenure) => tenures.push(tenure),
                    Err(error) => {
                        return Verdict::Unknown(format!("invalid tenure in the history: {error}"));
                    }
                }
            } else if let (Some(token), Some(revision)) =
                (operation.output[0].as_u64(), operation.output[1].as_u64())
            {
                guarded.push(Guarded { revision, token });
            }
        }
        if tenures.is_empty() {
            return Verdict::Unknown("no client acquired the lease".into());
        }
        match fencing::check(&tenures, &guarded) {
            Ok(()) => Verdict::Valid(format!("{} holders; {}", tenures.len(), summarize(events))),
            Err(violation) => Verdict::Invalid(violation.to_string()),
        }
    }
}
