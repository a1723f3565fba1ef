//! Reporting a pod's status: the newest one, only when it differs, and until the API has it.

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Map, Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use trireme_client::{Client, PatchType};
use trireme_model::typed::{Typed, Written};
use trireme_model::{ambient, kinds, resize};

/// Pauses between tries to write a status.
pub(crate) const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// How long the first words about a pod wait for better ones. Most pods run by then: one write does for two, and what counts
/// does not queue behind what no longer does. Nobody sees the difference.
const PENDING_STATUS_DELAY: Duration = Duration::from_millis(200);

/// How long a ready pod that names another image may take to be ready with it, before the gap is told. A kubelet says nothing
/// between one container and the next, and clients count on that.
const IMAGE_CHANGE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Fields that are the node's alone: removed where the node has nothing to say.
const NODE_OWNED_FIELDS: &[&str] = &[
    "reason",
    "message",
    "podIP",
    "podIPs",
    "hostIP",
    "hostIPs",
    "initContainerStatuses",
    "containerStatuses",
    "ephemeralContainerStatuses",
];

/// A version counter and the status to report.
type VersionedStatus = (u64, Arc<PodStatus>);

/// One pod's reporter.
pub(crate) struct StatusWriter {
    wanted: watch::Sender<VersionedStatus>,
    written: watch::Receiver<u64>,
    base: watch::Sender<Arc<Pod>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for StatusWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(crate) fn revision(version: &str) -> u64 {
    version.parse().unwrap_or(0)
}

impl StatusWriter {
    /// Starts with the status that the API has.
    pub fn start(client: Client, pod: &Arc<Pod>) -> Self {
        let (wanted, wanted_receiver) = watch::channel(VersionedStatus::default());
        let (written_sender, written) = watch::channel(0);
        let (base, base_receiver) = watch::channel(pod.clone());
        let writer = Task {
            client,
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            name: pod.metadata.name.clone().unwrap_or_default(),
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            baseline: pod.clone(),
            image_change_deadline: None,
            base: base_receiver,
        };
        let task = tokio::spawn(writer.run(wanted_receiver, written_sender));
        StatusWriter {
            wanted,
            written,
            base,
            task,
        }
    }

    /// What the API has now.
    pub fn observe(&self, pod: &Arc<Pod>) {
        self.base.send_replace(pod.clone());
    }

    /// Wants this status reported.
    pub fn report(&self, status: &Arc<PodStatus>) {
        self.wanted.send_if_modified(|(version, current)| {
            if current == status {
                return false;
            }
            *version += 1;
            current.clone_from(status);
            true
        });
    }

    /// Completes when the API has the newest status, or no such pod.
    pub fn flushed(&self) -> impl Future<Output = ()> + Send + 'static {
        let wanted = self.wanted.borrow().0;
        let mut written = self.written.clone();
        async move {
            // An error means that the pod's worker has ended: nobody waits any more.
            let _ = written.wait_for(|version| *version >= wanted).await;
        }
    }
}

fn revision_of(pod: &Pod) -> u64 {
    revision(pod.metadata.resource_version.as_deref().unwrap_or_default())
}

/// The newest status, after a moment where it says no more than that the node is at it.
async fn next_status(wanted: &mut watch::Receiver<VersionedStatus>) -> VersionedStatus {
    let is_past_pending =
        |(_, status): &VersionedStatus| status.phase.as_deref() != Some("Pending");
    // Nothing better came, or nobody is left who could say it.
    let _ = tokio::time::timeout(PENDING_STATUS_DELAY, wanted.wait_for(is_past_pending)).await;
    wanted.borrow_and_update().clone()
}

fn is_ready(status: &PodStatus) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|it| it.type_ == "Ready" && it.status == "True")
}

fn images(pod: &Pod) -> impl Iterator<Item = &Option<String>> {
    pod.spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .map(|it| &it.image)
}

struct Task {
    client: Client,
    namespace: String,
    name: String,
    uid: String,
    /// The newest that is known to be in the API.
    baseline: Arc<Pod>,
    /// Until when it is not called unready for a new image.
    image_change_deadline: Option<Instant>,
    base: watch::Receiver<Arc<Pod>>,
}

impl Task {
    async fn run(
        mut self,
        mut wanted: watch::Receiver<VersionedStatus>,
        written: watch::Sender<u64>,
    ) {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let (version, status) = next_status(&mut wanted).await;
            let base = self.base.borrow_and_update().clone();
            if revision_of(&base) >= revision_of(&self.baseline) {
                self.set_baseline(base);
            }
            if let Some(until) = self.image_change_deadline.take_if(|_| !is_ready(&status)) {
                // Either way the newest is told then.
                let _ =
                    tokio::time::timeout_at(until, wanted.wait_for(|(_, it)| is_ready(it))).await;
                continue;
            }
            if version > 0 {
                if self.write(&status).await {
                    written.send_replace(version);
                    backoff = INITIAL_BACKOFF;
                } else {
                    tokio::time::sleep(backoff).await;
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                    continue;
                }
            }
            tokio::select! {
                changed = wanted.changed() => if changed.is_err() { return },
                changed = self.base.changed() => if changed.is_err() { return },
            }
        }
    }

    fn set_baseline(&mut self, pod: Arc<Pod>) {
        if pod.status.as_ref().is_some_and(is_ready) && images(&pod).ne(images(&self.baseline)) {
            self.image_change_deadline = Some(Instant::now() + IMAGE_CHANGE_GRACE_PERIOD);
        }
        self.baseline = pod;
    }

    /// True when the API has the status, or has no place for it.
    async fn write(&mut self, status: &PodStatus) -> bool {
        let Ok(status) = status.write() else {
            return true;
        };
        let baseline = self.baseline.status.as_ref();
        let baseline = baseline.and_then(|baseline| baseline.write().ok());
        let Some(changes) = status_patch(&baseline.unwrap_or_default(), &status) else {
            return true;
        };
        let patch = json!({"metadata": {"uid": self.uid}, "status": changes});
        let patched = self
            .client
            .patch(
                kinds::POD,
                &self.namespace,
                &self.name,
                "status",
                PatchType::StrategicMerge,
                &patch,
            )
            .await;
        match patched {
            Ok(object) => {
                // What cannot be read comes by the watch, or never mattered.
                if let Ok(pod) = Pod::read(object) {
                    self.set_baseline(Arc::new(pod));
                }
                true
            }
            // Gone, or another pod of that name by now.
            Err(error) if error.is_not_found() || error.is_conflict() => true,
            Err(error) if error.is_transient() || error.status().is_none() => {
                tracing::debug!(pod = self.name, %error, "failed to update a pod's status; retrying");
                false
            }
            Err(error) => {
                tracing::warn!(
                    namespace = self.namespace, pod = self.name, %error,
                    "the API server rejected a pod status update"
                );
                true
            }
        }
    }
}

/// The patch that leads from one status to the other; none if there is nothing to do.
pub(crate) fn status_patch(old: &Value, new: &Value) -> Option<Value> {
    let empty = Map::new();
    let old = old.as_object().unwrap_or(&empty);
    let new = new.as_object().unwrap_or(&empty);
    let mut patch = Map::new();
    for (key, value) in new {
        if old.get(key) == Some(value) {
            continue;
        }
        match key.as_str() {
            "conditions" => {
                if let Some(changed) = changed_conditions(old.get(key), value) {
                    patch.insert(key.clone(), changed);
                }
            }
            // Merged by address otherwise: the old one would stay.
            "podIPs" | "hostIPs" => {
                let mut list = value.as_array().cloned().unwrap_or_default();
                if old.contains_key(key) {
                    list.push(json!({"$patch": "replace"}));
                }
                patch.insert(key.clone(), list.into());
            }
            _ => {
                patch.insert(key.clone(), value.clone());
            }
        }
    }
    for key in NODE_OWNED_FIELDS {
        if old.contains_key(*key) && !new.contains_key(*key) {
            patch.insert((*key).to_owned(), Value::Null);
        }
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

fn changed_conditions(old: Option<&Value>, new: &Value) -> Option<Value> {
    let list = |value: Option<&Value>| value.and_then(Value::as_array).cloned().unwrap_or_default();
    let (old, new) = (list(old), list(Some(new)));
    let mut changed = Vec::new();
    // These are there only while they hold.
    for name in [resize::PENDING, resize::IN_PROGRESS, ambient::CONDITION] {
        let has_condition = |list: &[Value]| list.iter().any(|it| it["type"] == name);
        if has_condition(&old) && !has_condition(&new) {
            changed.push(json!({"type": name, "$patch": "delete"}));
        }
    }
    for condition in new {
        let before = old.iter().find(|c| c["type"] == condition["type"]);
        if before == Some(&condition) {
            continue;
        }
        let mut condition = condition;
        // What the condition no longer says has to be taken away explicitly.
        for key in ["reason", "message"] {
            if condition.get(key).is_none() && before.is_some_and(|b| b.get(key).is_some()) {
                condition[key] = Value::Null;
            }
        }
        changed.push(condition);
    }
    (!changed.is_empty()).then(|| changed.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn pending_status_is_briefly_delayed() {
        let status = |phase: &str| {
            Arc::new(PodStatus {
                phase: Some(phase.to_owned()),
                ..PodStatus::default()
            })
        };
        let (sender, mut wanted) = watch::channel((1, status("Pending")));
        let begin = Instant::now();
        let runs = async {
            sleep(PENDING_STATUS_DELAY / 4).await;
            sender.send_replace((2, status("Running")));
        };
        let (next, ()) = tokio::join!(next_status(&mut wanted), runs);
        assert_eq!(next.0, 2);
        assert!(begin.elapsed() < PENDING_STATUS_DELAY);

        // What goes on for longer is told.
        let begin = Instant::now();
        sender.send_replace((3, status("Pending")));
        assert_eq!(next_status(&mut wanted).await.0, 3);
        assert!(begin.elapsed() >= PENDING_STATUS_DELAY);
    }

    #[test]
    fn only_what_changed_is_sent() {
        let old = json!({
            "phase": "Pending", "reason": "X", "qosClass": "BestEffort",
            "conditions": [
                {"type": "Ready", "status": "False", "reason": "ContainersNotReady"},
                {"type": "PodScheduled", "status": "True"},
                {"type": "example.com/gate", "status": "True"}
            ]
        });
        assert_eq!(status_patch(&old, &old), None);
        let new = json!({
            "phase": "Running", "qosClass": "BestEffort", "podIPs": [{"ip": "10.42.0.5"}],
            "conditions": [
                {"type": "Ready", "status": "True"},
                {"type": "PodScheduled", "status": "True"}
            ]
        });
        assert_eq!(
            status_patch(&old, &new),
            Some(json!({
                "phase": "Running", "reason": null, "podIPs": [{"ip": "10.42.0.5"}],
                "conditions": [{"type": "Ready", "status": "True", "reason": null}]
            }))
        );
        let resizing = json!({"conditions": [{"type": "PodResizeInProgress", "status": "True"}]});
        assert_eq!(
            status_patch(&resizing, &json!({"conditions": []})),
            Some(json!({"conditions": [{"type": "PodResizeInProgress", "$patch": "delete"}]}))
        );
    }
}
