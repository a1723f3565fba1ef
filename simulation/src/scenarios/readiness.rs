//! Waits until the workloads and the load generators are ready, before any fault is injected.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};
use trireme_client::{Client, ListOptions};
use trireme_model::{kinds, meta};
use trireme_scenario::Manifests;

use super::api::{POLL_INTERVAL, condition};
use super::job::Job;
use super::recorder::Recorder;

/// The start fails if no further pod becomes ready for this long, in addition to the slowest application's start-up.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The initial delays of probes extend that timeout by at most this.
const MAX_PROBE_DELAY: Duration = Duration::from_secs(3600);

/// A workload or a load generator that lacks ready pods.
struct Shortfall {
    name: String,
    missing_pods: u64,
}

/// Returns the time that a pod without probes gets to become ready.
pub fn start_timeout(job: &Job) -> Duration {
    START_TIMEOUT + job.slowest_startup()
}

/// Waits until all workloads and the pods named `load_pods` are ready. Fails if that stops making progress.
pub async fn wait(
    client: &Client,
    job: &Job,
    recorder: &RefCell<Recorder>,
    load_pods: &[String],
) -> Result<()> {
    let timeout = start_timeout(job) + longest_probe_delay(&job.manifests);
    let mut fewest_missing = u64::MAX;
    let mut last_progress = Instant::now();
    loop {
        let shortfalls = find_shortfalls(&job.manifests, &recorder.borrow(), load_pods);
        let Some(Shortfall { name, missing_pods }) = shortfalls.first() else {
            return Ok(());
        };

        let total_missing = shortfalls
            .iter()
            .map(|shortfall| shortfall.missing_pods)
            .sum();
        if total_missing < fewest_missing {
            fewest_missing = total_missing;
            last_progress = Instant::now();
        } else if last_progress.elapsed() > timeout {
            let cause = last_warning(client, name)
                .await
                .or_else(|| unready_reason(&recorder.borrow(), name))
                .unwrap_or_else(|| "no warning was recorded".into());
            bail!("{name} lacks {missing_pods} ready pod(s) before any fault is injected: {cause}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn longest_probe_delay(manifests: &Manifests) -> Duration {
    let seconds = manifests
        .workloads()
        .map(|workload| workload.probe_delay_seconds())
        .max();
    Duration::from_secs(seconds.unwrap_or(0)).min(MAX_PROBE_DELAY)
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
        if workload.is_daemon_set() && !has_scheduled_pod(recorder, &workload.id) {
            continue;
        }
        let missing_pods = workload
            .replicas()
            .saturating_sub(ready_counts[&workload.id]);
        if missing_pods > 0 {
            let name = meta::name(workload.object).into();
            shortfalls.push(Shortfall { name, missing_pods });
        }
    }

    for name in load_pods {
        if !recorder
            .pods()
            .any(|pod| pod.is_ready && pod.name() == name)
        {
            shortfalls.push(Shortfall {
                name: name.clone(),
                missing_pods: 1,
            });
        }
    }
    shortfalls
}

fn has_scheduled_pod(recorder: &Recorder, workload: &str) -> bool {
    recorder
        .pods()
        .any(|pod| pod.belongs_to(workload) && pod.is_scheduled())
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
    event["message"].as_str().map(String::from)
}

/// Returns the reason in the status of an unready pod whose name starts with `prefix`.
fn unready_reason(recorder: &Recorder, prefix: &str) -> Option<String> {
    let pod = recorder
        .pods()
        .find(|pod| !pod.is_ready && pod.name().starts_with(prefix))?;

    let message = ["PodScheduled", "Ready"]
        .into_iter()
        .find_map(|condition_type| condition(&pod.object, condition_type)["message"].as_str());
    if let Some(message) = message {
        return Some(message.into());
    }

    let scheduler = &pod.object["spec"]["schedulerName"];
    (!pod.is_scheduled()).then(|| format!("the scheduler {scheduler} is not running"))
}
