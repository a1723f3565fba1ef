//! Waits until the workloads and the load generators are ready.

use std::cell::RefCell;
use std::time::Duration;

use k8s_openapi::api::core::v1::Event;
use serde_json::json;
use tokio::time::{Instant, sleep};
use trireme_client::{Client, ListOptions};
use trireme_model::{kinds, meta};
use trireme_scenario::Manifests;

use super::api::{POLL_INTERVAL, decode};
use super::job::Job;
use super::pods;
use super::recorder::Recorder;

/// A start gets this much more time than a recovery, for the pulls of images and the backoff of crashing containers.
const START_MARGIN: Duration = Duration::from_secs(240);
/// The time of a failed start, for [`Shortfall::describe`].
pub const BEFORE_FAULTS: &str = "before any fault is injected";

/// A workload or a load generator that lacks ready pods.
pub struct Shortfall {
    /// The ID of the workload, or the name of the load generator.
    pub id: String,
    name: String,
    missing_pods: u64,
}

impl Shortfall {
    /// Describes the shortfall, with the latest warning about it. `time` says when it was observed.
    pub async fn describe(
        &self,
        client: &Client,
        recorder: &RefCell<Recorder>,
        time: &str,
    ) -> String {
        let name = &self.name;
        let cause = last_warning(client, name)
            .await
            .or_else(|| unready_reason(&recorder.borrow(), name))
            .unwrap_or_else(|| "no warning was recorded".into());
        let count = self.missing_pods;
        format!("{name} lacks {count} ready pod(s) {time}: {cause}")
    }
}

/// Returns the time without progress after which the application counts as unable to start.
pub fn start_timeout(job: &Job) -> Duration {
    START_MARGIN + job.stall_timeout()
}

/// Waits until all workloads and the pods named `load_pods` are ready. Returns those that are not, if no further pod
/// becomes ready within `timeout`.
pub async fn wait(
    job: &Job,
    recorder: &RefCell<Recorder>,
    load_pods: &[String],
    timeout: Duration,
) -> Vec<Shortfall> {
    let mut fewest_missing = u64::MAX;
    let mut last_progress = Instant::now();
    loop {
        let shortfalls = find_shortfalls(&job.manifests, &recorder.borrow(), load_pods);
        let total_missing = shortfalls
            .iter()
            .map(|shortfall| shortfall.missing_pods)
            .sum();
        if total_missing < fewest_missing {
            fewest_missing = total_missing;
            last_progress = Instant::now();
        }
        if shortfalls.is_empty() || last_progress.elapsed() > timeout {
            return shortfalls;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn find_shortfalls(
    manifests: &Manifests,
    recorder: &Recorder,
    load_pods: &[String],
) -> Vec<Shortfall> {
    let ready_counts = recorder.ready_counts();
    let mut shortfalls = Vec::new();

    for workload in manifests.workloads() {
        // A DaemonSet may match no node.
        let desired = match workload.is_daemon_set() {
            true => recorder
                .pods()
                .filter(|pod| pod.belongs_to(&workload.id) && pod.is_scheduled())
                .count() as u64,
            false => manifests.min_replicas(&workload),
        };
        let missing_pods = desired.saturating_sub(ready_counts[&workload.id]);
        if missing_pods > 0 {
            let name = meta::name(workload.object).into();
            shortfalls.push(Shortfall {
                id: workload.id,
                name,
                missing_pods,
            });
        }
    }

    for name in load_pods {
        if !recorder
            .pods()
            .any(|pod| pod.is_ready && pod.name() == name)
        {
            shortfalls.push(Shortfall {
                id: name.clone(),
                name: name.clone(),
                missing_pods: 1,
            });
        }
    }
    shortfalls
}

/// Returns the message of the last warning Event about an object whose name starts with `prefix`.
async fn last_warning(client: &Client, prefix: &str) -> Option<String> {
    let options = ListOptions {
        field_selector: "type=Warning".into(),
        ..Default::default()
    };
    let events = client.list(kinds::EVENT, &options).await.ok()?.items;
    let event = events
        .iter()
        .rfind(|event| meta::name(event).starts_with(prefix))?;
    decode::<Event>(event)?.message
}

/// Returns the reason in the status of an unready pod whose name starts with `prefix`.
fn unready_reason(recorder: &Recorder, prefix: &str) -> Option<String> {
    let pod = recorder
        .pods()
        .find(|pod| !pod.is_ready && pod.name().starts_with(prefix))?;

    let message = |condition_type| {
        pods::condition(&pod.object, condition_type)?
            .message
            .clone()
    };
    if let Some(message) = ["PodScheduled", "Ready"].into_iter().find_map(message) {
        return Some(message);
    }

    let scheduler = json!(pod.object.spec.as_ref()?.scheduler_name);
    (!pod.is_scheduled()).then(|| format!("the scheduler {scheduler} is not running"))
}
