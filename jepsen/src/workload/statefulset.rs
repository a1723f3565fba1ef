//! StatefulSet workload. Scales and rolls out a StatefulSet and deletes its pods while nodes fail or are partitioned.
//! It inspects the container processes to check that at most one pod with a given name runs at a time, and it checks
//! that all pods recover.

use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use http::Method;
use rand::Rng;
use serde_json::{Value, json};
use trireme_check::history::Outcome;
use trireme_check::pod_lifetime::{self, ProcessLifetime};

use super::pods::{POD_ENV_VAR, scan_processes};
use super::{Verdict, Worker, Workload, summarize};
use crate::api::Client;
use crate::history::{Event, operations};

const NAME: &str = "db";
const REPLICAS: u64 = 3;
/// Interval between updates of the StatefulSet.
const UPDATE_INTERVAL: Duration = Duration::from_secs(3);
/// Time within which all pods must be ready after the fault is healed. It covers the node reconnecting and its pods
/// being terminated and recreated one at a time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub struct StatefulSet;

fn sets(namespace: &str) -> String {
    format!("/apis/apps/v1/namespaces/{namespace}/statefulsets")
}

async fn patch(worker: &mut Worker, patch: &Value) -> Result<(), String> {
    let path = format!("{}/{NAME}", sets(&worker.namespace));
    let media_type = "application/merge-patch+json";
    let response = worker
        .client
        .send(Method::PATCH, &path, media_type, Some(patch));
    match response.await {
        Ok(response) if response.is_ok() => Ok(()),
        Ok(response) => Err(response.error_message()),
        Err(error) => Err(error.to_string()),
    }
}

/// Scales the StatefulSet, rolls out new templates and deletes pods.
async fn update_stateful_set(worker: &mut Worker) {
    let mut number = 0;
    while worker.sleep_unless_stopped(UPDATE_INTERVAL).await {
        number += 1;
        let (operation, changed) = match worker.random.random_range(0..3) {
            0 => {
                let operation =
                    json!({"spec": {"replicas": worker.random.random_range(1..=REPLICAS)}});
                worker.process.invoke("change", "", operation.clone());
                let changed = patch(worker, &operation).await;
                (operation, changed)
            }
            1 => {
                let annotations = json!({"rollout": number.to_string()});
                let operation =
                    json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
                worker.process.invoke("change", "", operation.clone());
                let changed = patch(worker, &operation).await;
                (operation, changed)
            }
            _ => {
                let pod = format!("{NAME}-{}", worker.random.random_range(0..REPLICAS));
                let path = format!("/api/v1/namespaces/{}/pods/{pod}", worker.namespace);
                let operation = json!({ "delete": pod });
                worker.process.invoke("change", "", operation.clone());
                let json = "application/json";
                let response = worker.client.send(Method::DELETE, &path, json, None).await;
                (
                    operation,
                    response.map(drop).map_err(|error| error.to_string()),
                )
            }
        };
        match changed {
            Ok(()) => worker.process.ok("change", "", operation),
            Err(error) => worker.process.info("change", "", operation, error),
        }
    }
}

#[async_trait]
impl Workload for StatefulSet {
    fn name(&self) -> &'static str {
        "statefulset"
    }

    fn about(&self) -> &'static str {
        "StatefulSet updates: at most one pod runs per name, and all pods recover (local nodes only)"
    }

    fn is_local(&self) -> bool {
        true
    }

    fn clients(&self) -> usize {
        2
    }

    async fn prepare(&self, client: &mut Client, namespace: &str) -> Result<()> {
        let container = json!({
            "name": "hello",
            "image": "trireme.local/hello",
            "imagePullPolicy": "IfNotPresent",
            "env": [
                {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                {"name": POD_ENV_VAR, "value": format!("{namespace}/$(POD)")},
            ],
        });
        let set = json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": {"name": NAME},
            "spec": {
                "serviceName": NAME,
                "replicas": REPLICAS,
                "podManagementPolicy": "Parallel",
                "selector": {"matchLabels": {"app": NAME}},
                "template": {
                    "metadata": {"labels": {"app": NAME}},
                    "spec": {"containers": [container], "terminationGracePeriodSeconds": 1},
                },
            },
        });
        client.ensure(&sets(namespace), &set).await
    }

    async fn work(&self, mut worker: Worker) {
        if !worker.is_local {
            return;
        }
        match worker.number {
            0 => scan_processes(&mut worker).await,
            _ => update_stateful_set(&mut worker).await,
        }
    }

    /// Waits until all pods are ready again.
    async fn finish(&self, mut worker: Worker) {
        if !worker.is_local {
            return;
        }
        let path = format!("{}/{NAME}", sets(&worker.namespace));
        let end = Instant::now() + RECOVERY_TIMEOUT;
        let mut last = "no server responded".to_owned();
        worker.process.invoke("return", "", Value::Null);
        while Instant::now() < end {
            // Scale the StatefulSet back to its full size on every attempt, because an earlier patch may have been
            // lost.
            let scaled = patch(&mut worker, &json!({"spec": {"replicas": REPLICAS}})).await;
            let response = worker.client.get(&path).await;
            if scaled.is_ok()
                && let Ok(response) = response
            {
                let status = &response.body["status"];
                let metadata = &response.body["metadata"];
                let is_new = status["observedGeneration"] == metadata["generation"];
                if is_new && status["readyReplicas"] == REPLICAS {
                    worker.process.ok("return", "", status.clone());
                    return;
                }
                last = status.to_string();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        worker.process.fail("return", "", Value::Null, last);
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        let mut found: Vec<ProcessLifetime> = Vec::new();
        let mut recovered = false;
        for operation in operations(events).into_values().flatten() {
            match (operation.f.as_str(), operation.outcome) {
                ("life", Outcome::Done) => {
                    found.extend(serde_json::from_value::<ProcessLifetime>(operation.output))
                }
                ("return", outcome) => recovered = outcome == Outcome::Done,
                _ => {}
            }
        }

        if found.is_empty() {
            return Verdict::Unknown("none of the workload's pods ran on this host".into());
        }
        // Check that at most one container process ran at a time for each StatefulSet pod name, regardless of what the
        // API reported.
        if let Err(violation) = pod_lifetime::check(&found, &[]) {
            return Verdict::Invalid(violation.to_string());
        }

        if !recovered {
            let failure = events
                .iter()
                .find(|event| event.f == "return" && !event.error.is_empty());
            let status = failure.map_or("", |event| event.error.as_str());
            let limit = RECOVERY_TIMEOUT.as_secs();
            return Verdict::Invalid(format!("not all pods recovered within {limit} s: {status}"));
        }

        Verdict::Valid(format!(
            "{} containers observed, all pods recovered; {}",
            found.len(),
            summarize(events)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Recorder;

    fn verdict_for(lifetimes: &[(&str, i32, u64, u64)], recovered: bool) -> Verdict {
        let recorder = Recorder::default();
        let process = recorder.process("server-1");
        for (pod, process_id, from_ms, until_ms) in lifetimes {
            let lifetime = ProcessLifetime {
                pod: (*pod).to_owned(),
                process: *process_id,
                from_ms: *from_ms,
                until_ms: *until_ms,
            };
            process.invoke("life", pod, Value::Null);
            process.ok("life", pod, serde_json::to_value(lifetime).unwrap());
        }
        process.invoke("return", "", Value::Null);
        match recovered {
            true => process.ok("return", "", Value::Null),
            false => process.fail("return", "", Value::Null, "two are ready".into()),
        }
        StatefulSet.judge(&recorder.events())
    }

    #[test]
    fn detects_duplicate_and_unrecovered_pods() {
        let moved = [("db-0", 1, 0, 10), ("db-1", 2, 0, 40), ("db-0", 3, 20, 40)];
        assert!(matches!(verdict_for(&moved, true), Verdict::Valid(_)));
        let Verdict::Invalid(error) = verdict_for(&moved, false) else {
            panic!("expected an invalid verdict");
        };
        assert!(error.ends_with("two are ready"), "{error}");
        let both = [("db-0", 1, 0, 30), ("db-0", 3, 20, 40)];
        assert!(matches!(verdict_for(&both, true), Verdict::Invalid(_)));
        assert!(matches!(verdict_for(&[], true), Verdict::Unknown(_)));
    }
}
