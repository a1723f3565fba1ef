//! Drains and rollouts, which run until they finish or stop making progress.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tokio::time::{Instant, sleep};
use trireme_client::{Client, Error, PatchType};
use trireme_model::{kinds, meta};
use trireme_scenario::{PlannedFault, SymptomKind, Workload};

use super::api::{condition, decode, kind_of, retry};
use super::job::Job;
use super::pods;
use super::recorder::{Recorder, TrackedPod};
use super::workload_status::WorkloadStatus;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between the drains of an upgrade. It is short, because a surge upgrade does not wait for the old node.
const UPGRADE_PAUSE: Duration = Duration::from_secs(5);

/// Performs planned work on a cluster.
pub struct Maintenance<'a> {
    pub client: &'a Client,
    pub job: &'a Job,
    /// The source of the pods, and the destination of the symptoms.
    pub recorder: &'a RefCell<Recorder>,
    pub active_faults: &'a RefCell<Vec<PlannedFault>>,
    /// False on a live cluster, whose nodes also serve other namespaces.
    pub may_cordon: bool,
}

impl Maintenance<'_> {
    /// Applies a workload's manifest with a changed pod template, and records if the rollout does not finish.
    pub async fn roll_out(&self, workload: &Workload<'_>) -> Result<()> {
        let annotations = json!({"kubectl.kubernetes.io/restartedAt": trireme_client::now()});
        let mut patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
        if let Some(replicas) = self.job.manifests.written_replicas.get(&workload.id) {
            patch["spec"]["replicas"] = json!(replicas);
        }

        let kind = kind_of(workload.object)?;
        let namespace = meta::namespace(workload.object);
        let name = meta::name(workload.object);
        let client = self.client;
        let request = || client.patch(&kind, namespace, name, "", PatchType::Merge, &patch);
        let failure = match retry(request).await {
            Ok(_) => self.wait_for_rollout(workload).await?,
            Err(error) if is_webhook_failure(&error) => Some(error.to_string()),
            Err(error) => return Err(error.into()),
        };
        if let Some(reason) = failure {
            let timeline = &mut self.recorder.borrow_mut().timeline;
            timeline.add_symptom(&workload.id, SymptomKind::StuckRollout, &reason);
        }
        Ok(())
    }

    /// Waits as `kubectl rollout status` does. Returns the reason if the rollout does not finish.
    pub async fn wait_for_rollout(&self, workload: &Workload<'_>) -> Result<Option<String>> {
        let kind = kind_of(workload.object)?;
        let namespace = meta::namespace(workload.object);
        let name = meta::name(workload.object);
        let timeout = self.job.stall_timeout();
        let mut seen = BTreeSet::new();
        let mut last_progress = Instant::now();
        while workload.rolls_out() {
            if let Ok(object) = self.client.get(&kind, namespace, name).await
                && let Some(status) = WorkloadStatus::of(&object)
                && status.observed_generation == Some(meta::generation(&object))
            {
                if status.is_rolled_out() {
                    break;
                }
                if condition(&object, "Progressing")["reason"] == "ProgressDeadlineExceeded"
                    && !self.is_disturbed()
                {
                    return Ok(Some("it exceeded its progress deadline".into()));
                }
                if seen.insert(status.progress()) {
                    last_progress = Instant::now();
                }
            }

            if self.is_disturbed() {
                last_progress = Instant::now();
            } else if last_progress.elapsed() > timeout {
                let seconds = timeout.as_secs();
                return Ok(Some(format!("it made no progress for {seconds}s")));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// Drains the nodes that have pods, one after the other.
    pub async fn upgrade(&self, nodes: &[String]) -> Result<()> {
        for node in nodes {
            if !self.pods_to_evict(node).is_empty() {
                self.drain(node, Duration::ZERO).await?;
                sleep(UPGRADE_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Drains a node, and uncordons it when the drain has ended and `length` has passed.
    pub async fn drain(&self, node: &str, length: Duration) -> Result<()> {
        let end = sleep(length);
        self.set_unschedulable(node, true).await?;
        sleep(POLL_INTERVAL).await;
        self.evict_all(node).await?;
        end.await;
        self.set_unschedulable(node, false).await
    }

    /// Returns true while another fault can be the reason for a stall.
    fn is_disturbed(&self) -> bool {
        self.active_faults
            .borrow()
            .iter()
            .any(|fault| !fault.fault_type.is_maintenance())
    }

    async fn set_unschedulable(&self, node: &str, is_unschedulable: bool) -> Result<()> {
        let manifest = self.job.manifests.object("Node", node);
        let spec = manifest.and_then(|manifest| decode::<Node>(manifest)?.spec);
        let was_cordoned = spec.is_some_and(|spec| spec.unschedulable == Some(true));
        if self.may_cordon && !was_cordoned {
            let patch = json!({"spec": {"unschedulable": is_unschedulable}});
            let client = self.client;
            retry(|| client.patch(kinds::NODE, "", node, "", PatchType::Merge, &patch)).await?;
        }
        Ok(())
    }

    /// Returns the UIDs of the pods that a drain evicts. It skips the workloads that have already blocked one.
    fn pods_to_evict(&self, node: &str) -> Vec<String> {
        let recorder = self.recorder.borrow();
        let symptoms = &recorder.timeline.symptoms;
        let is_blocked = |pod: &TrackedPod| {
            symptoms.iter().any(|symptom| {
                symptom.kind == SymptomKind::StuckDrain && pod.belongs_to(&symptom.subject)
            })
        };
        let is_replaceable = |pod: &TrackedPod| {
            let mut owners = pod.object.metadata.owner_references.iter().flatten();
            owners.any(|owner| owner.controller == Some(true) && owner.kind != "DaemonSet")
        };
        let nodes = [node.to_owned()];
        recorder
            .pods()
            .filter(|pod| {
                pod.workload.is_some()
                    && pod.is_on_any(&nodes)
                    && pod.is_active()
                    && is_replaceable(pod)
                    && !is_blocked(pod)
            })
            .map(|pod| pods::uid(&pod.object).to_owned())
            .collect()
    }

    async fn evict_all(&self, node: &str) -> Result<()> {
        let timeout = self.job.stall_timeout();
        let mut remaining = self.pods_to_evict(node);
        let mut last_progress = Instant::now();
        while !remaining.is_empty() {
            let is_last_attempt = last_progress.elapsed() > timeout;
            for uid in &remaining {
                self.evict(uid, is_last_attempt).await?;
            }
            if is_last_attempt {
                break;
            }

            sleep(POLL_INTERVAL).await;
            let count = remaining.len();
            remaining.retain(|uid| {
                self.recorder
                    .borrow()
                    .pod(uid)
                    .is_some_and(|pod| pod.is_active() || pods::is_terminating(&pod.object))
            });
            if remaining.len() < count || self.is_disturbed() {
                last_progress = Instant::now();
            }
        }
        Ok(())
    }

    async fn evict(&self, uid: &str, is_last_attempt: bool) -> Result<()> {
        let tracked = self.recorder.borrow().pod(uid).cloned();
        let Some(pod) = tracked.filter(TrackedPod::is_active) else {
            return Ok(());
        };
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name()},
            "deleteOptions": {"preconditions": {"uid": uid}},
        });
        let namespace = pods::namespace(&pod.object);
        let result = self
            .client
            .create_subresource(kinds::POD, namespace, pod.name(), "eviction", &eviction)
            .await;
        match result {
            Err(error) if error.is_forbidden() => return Err(error.into()),
            Err(error) if is_last_attempt => {
                let timeline = &mut self.recorder.borrow_mut().timeline;
                let workload = pod.workload.unwrap_or_default();
                timeline.add_symptom(&workload, SymptomKind::StuckDrain, &error.to_string());
            }
            _ => {}
        }
        Ok(())
    }
}

/// The API reports an unreachable webhook as an internal error, which only its message tells from others.
fn is_webhook_failure(error: &Error) -> bool {
    error
        .status()
        .is_some_and(|status| status.message.contains("failed calling webhook"))
}
