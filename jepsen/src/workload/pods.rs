//! Deployment workload. Scales and rolls out a Deployment while machines fail. It checks that two instances of the same
//! pod never run at the same time, and that no pod starts again after it was deleted. The workload inspects container
//! processes, so the nodes must run on this host.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use http::Method;
use rand::Rng;
use serde_json::{Value, json};
use trireme_check::history::Outcome;
use trireme_check::pod_lifetime::{self, Deletion, ProcessLifetime};

use super::{Verdict, Worker, Workload, summarize};
use crate::api::Client;
use crate::history::{Event, operations};

const REPLICAS: u64 = 3;
/// Environment variable that identifies the pod of a container process.
pub(super) const POD_ENV_VAR: &str = "JEPSEN_POD";
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between updates of the Deployment.
const UPDATE_INTERVAL: Duration = Duration::from_secs(3);

pub struct Pods;

fn deployments(namespace: &str) -> String {
    format!("/apis/apps/v1/namespaces/{namespace}/deployments")
}

/// Finds the init process of every container on this host. Returns a map from the process's PID and start time to its
/// pod.
fn running_containers(namespace: &str) -> BTreeMap<(i32, u64), String> {
    let mut found = BTreeMap::new();
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return found;
    };
    for entry in entries.flatten() {
        let Some(process) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let read = |file: &str| std::fs::read(entry.path().join(file)).unwrap_or_default();
        let environment = read("environ");
        let pod_id = environment.split(|byte| *byte == 0).find_map(|variable| {
            let value = variable
                .strip_prefix(POD_ENV_VAR.as_bytes())?
                .strip_prefix(b"=")?;
            std::str::from_utf8(value)
                .ok()?
                .strip_prefix(namespace)?
                .strip_prefix('/')
        });

        let Some(pod) = pod_id else {
            continue;
        };
        // Field 22 of `/proc/<pid>/stat` is the start time (see proc(5)). Only a container's PID 1 is tracked, because
        // it defines the container's lifetime.
        let stat = String::from_utf8_lossy(&read("stat")).into_owned();
        let fields = stat.rsplit_once(") ").map(|(_, fields)| fields.split(' '));
        let start_time = fields.and_then(|mut fields| fields.nth(22 - 3)?.parse().ok());
        let status = String::from_utf8_lossy(&read("status")).into_owned();
        let namespace_pids = status.lines().find(|line| line.starts_with("NSpid:"));
        let is_init =
            namespace_pids.is_some_and(|line| line.split_whitespace().last() == Some("1"));
        if let Some(start_time) = start_time.filter(|_| is_init) {
            found.insert((process, start_time), pod.to_owned());
        }
    }
    found
}

/// Scans the host's processes until the workload stops, and records their lifetimes.
pub(super) async fn scan_processes(worker: &mut Worker) {
    let mut lifetimes: BTreeMap<(i32, u64), ProcessLifetime> = BTreeMap::new();
    loop {
        let namespace = worker.namespace.clone();
        let scan_started_ms = worker.recorder().elapsed_ms();
        let found = tokio::task::spawn_blocking(move || running_containers(&namespace)).await;
        for ((process, start_time), pod) in found.unwrap_or_default() {
            let lifetime =
                lifetimes
                    .entry((process, start_time))
                    .or_insert_with(|| ProcessLifetime {
                        pod,
                        process,
                        from_ms: worker.recorder().elapsed_ms(),
                        until_ms: scan_started_ms,
                    });
            // Use the start time of this `/proc` scan as the last time at which the process was known to be alive. This
            // is conservative, because the scan saw the process at that time or later.
            lifetime.until_ms = lifetime.until_ms.max(scan_started_ms);
        }
        if !worker.sleep_unless_stopped(SCAN_INTERVAL).await {
            break;
        }
    }

    for lifetime in lifetimes.into_values() {
        let key = lifetime.pod.clone();
        worker.process.invoke("life", &key, Value::Null);
        let lifetime = serde_json::to_value(&lifetime).unwrap_or_default();
        worker.process.ok("life", &key, lifetime);
    }
}

/// Polls the pod list and records pods that have disappeared as deleted.
async fn record_deletions(worker: &mut Worker) {
    let path = format!("/api/v1/namespaces/{}/pods", worker.namespace);
    let mut previous: Vec<String> = Vec::new();
    while worker.sleep_unless_stopped(SCAN_INTERVAL * 3).await {
        let Ok(response) = worker.client.get(&path).await else {
            continue;
        };
        let Some(items) = response.body["items"]
            .as_array()
            .filter(|_| response.is_ok())
        else {
            continue;
        };
        let uid = |pod: &Value| pod["metadata"]["uid"].as_str().map(str::to_owned);
        let present: Vec<String> = items.iter().filter_map(uid).collect();
        let at_ms = worker.recorder().elapsed_ms();
        for pod in previous.iter().filter(|pod| !present.contains(pod)) {
            let deleted = Deletion {
                pod: pod.clone(),
                at_ms,
            };
            worker.process.invoke("gone", pod, Value::Null);
            let deleted = serde_json::to_value(&deleted).unwrap_or_default();
            worker.process.ok("gone", pod, deleted);
        }
        previous = present;
    }
}

/// Scales the Deployment and rolls out new templates.
async fn update_deployment(worker: &mut Worker) {
    let path = format!("{}/pods", deployments(&worker.namespace));
    let mut number = 0;
    while worker.sleep_unless_stopped(UPDATE_INTERVAL).await {
        number += 1;
        let patch = if worker.random.random_bool(0.5) {
            json!({"spec": {"replicas": worker.random.random_range(1..=REPLICAS)}})
        } else {
            let annotations = json!({"rollout": number.to_string()});
            json!({"spec": {"template": {"metadata": {"annotations": annotations}}}})
        };
        worker.process.invoke("change", "", patch.clone());
        let media_type = "application/merge-patch+json";
        let response = worker
            .client
            .send(Method::PATCH, &path, media_type, Some(&patch));
        match response.await {
            Ok(response) if response.is_ok() => worker.process.ok("change", "", patch),
            Ok(response) => worker
                .process
                .info("change", "", patch, response.error_message()),
            Err(error) => worker.process.info("change", "", patch, error.to_string()),
        }
    }
}

#[async_trait]
impl Workload for Pods {
    fn name(&self) -> &'static str {
        "pods"
    }

    fn about(&self) -> &'static str {
        "Deployment updates: no pod runs twice at once or restarts after deletion (local nodes only)"
    }

    fn is_local(&self) -> bool {
        true
    }

    fn clients(&self) -> usize {
        3
    }

    async fn prepare(&self, client: &mut Client, namespace: &str) -> Result<()> {
        let container = json!({
            "name": "hello",
            "image": "trireme.local/hello",
            "imagePullPolicy": "IfNotPresent",
            "env": [
                {"name": "UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}},
                {"name": POD_ENV_VAR, "value": format!("{namespace}/$(UID)")},
            ],
        });
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "pods"},
            "spec": {
                "replicas": REPLICAS,
                "selector": {"matchLabels": {"app": "pods"}},
                "template": {
                    "metadata": {"labels": {"app": "pods"}},
                    "spec": {"containers": [container], "terminationGracePeriodSeconds": 1},
                },
            },
        });
        client.ensure(&deployments(namespace), &deployment).await
    }

    async fn work(&self, mut worker: Worker) {
        if !worker.is_local {
            return;
        }
        match worker.number {
            0 => scan_processes(&mut worker).await,
            1 => record_deletions(&mut worker).await,
            _ => update_deployment(&mut worker).await,
        }
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        let mut lifetimes = Vec::new();
        let mut deleted = Vec::new();
        for operation in operations(events).into_values().flatten() {
            if operation.outcome != Outcome::Done {
                continue;
            }
            match operation.f.as_str() {
                "life" => {
                    lifetimes.extend(serde_json::from_value::<ProcessLifetime>(operation.output))
                }
                "gone" => deleted.extend(serde_json::from_value::<Deletion>(operation.output)),
                _ => {}
            }
        }
        if lifetimes.is_empty() {
            return Verdict::Unknown("none of the workload's pods ran on this host".into());
        }
        match pod_lifetime::check(&lifetimes, &deleted) {
            Ok(()) => Verdict::Valid(format!(
                "{} containers observed, {} pods deleted; {}",
                lifetimes.len(),
                deleted.len(),
                summarize(events)
            )),
            Err(violation) => Verdict::Invalid(violation.to_string()),
        }
    }
}
