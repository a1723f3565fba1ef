//! Pod status writer: when a pod's latest status differs from the status in the API server, patches the Pod object. The
//! patch is retried until it succeeds.

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Map, Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use trireme_backoff::Backoff;
use trireme_client::{Client, PatchType};
use trireme_model::typed::{Typed, Written};
use trireme_model::{ambient, kinds, resize};

/// Initial and maximum backoff for retrying a status write.
pub(crate) const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// How long the agent waits before it writes a pod status whose phase is `Pending`. Most pods are running before the
/// delay ends, so their `Pending` status is never written. This saves one API request per pod, and other status writes
/// do not have to wait behind a status that is already obsolete. The delay is too short for users to notice.
const PENDING_STATUS_DELAY: Duration = Duration::from_millis(200);

/// When the image of a ready pod changes, the pod is briefly unready. The write of that unready status is delayed by
/// this duration. The Kubernetes kubelet reports no status while it replaces the container, so clients expect the pod
/// to stay ready during the change.
const IMAGE_CHANGE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Status fields that only the node sets. They are removed when the new status omits them.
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
    "resources",
    "allocatedResources",
];

/// A pod status to write to the API server, with a counter that is incremented each time the status changes.
type VersionedStatus = (u64, Arc<PodStatus>);

/// Writes one pod's status.
pub(crate) struct StatusWriter {
    desired: watch::Sender<VersionedStatus>,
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
    /// Starts the task that writes a pod's status to the API server. The first patch is computed against the status in
    /// `pod`.
    pub fn start(client: Client, pod: &Arc<Pod>) -> Self {
        let (desired, desired_receiver) = watch::channel(VersionedStatus::default());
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
        let task = tokio::spawn(writer.run(desired_receiver, written_sender));
        StatusWriter {
            desired,
            written,
            base,
            task,
        }
    }

    /// Passes the latest Pod object from the API server to the status writer, which computes its next patch against
    /// that object's status.
    pub fn observe(&self, pod: &Arc<Pod>) {
        self.base.send_replace(pod.clone());
    }

    /// Queues a status for writing.
    pub fn report(&self, status: &Arc<PodStatus>) {
        self.desired.send_if_modified(|(version, current)| {
            if current == status {
                return false;
            }
            *version += 1;
            current.clone_from(status);
            true
        });
    }

    /// Returns a future that completes once the most recently queued status has been written to the API server, or the
    /// pod is found not to exist.
    pub fn flushed(&self) -> impl Future<Output = ()> + Send + 'static {
        let desired = self.desired.borrow().0;
        let mut written = self.written.clone();
        async move {
            // An error means that the pod worker has exited, so there is nothing to wait for.
            let _ = written.wait_for(|version| *version >= desired).await;
        }
    }
}

fn revision_of(pod: &Pod) -> u64 {
    revision(pod.metadata.resource_version.as_deref().unwrap_or_default())
}

/// Returns the latest status, after a short delay if its phase is `Pending`.
async fn next_status(desired: &mut watch::Receiver<VersionedStatus>) -> VersionedStatus {
    let is_past_pending =
        |(_, status): &VersionedStatus| status.phase.as_deref() != Some("Pending");
    // On a timeout or a closed channel, use the current status.
    let _ = tokio::time::timeout(PENDING_STATUS_DELAY, desired.wait_for(is_past_pending)).await;
    desired.borrow_and_update().clone()
}

fn is_ready(status: &PodStatus) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn images(pod: &Pod) -> impl Iterator<Item = &Option<String>> {
    pod.spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .map(|container| &container.image)
}

struct Task {
    client: Client,
    namespace: String,
    name: String,
    uid: String,
    /// The latest known Pod object in the API server.
    baseline: Arc<Pod>,
    /// After a ready pod's image changes, a status that reports the pod as not ready is not written until this time.
    image_change_deadline: Option<Instant>,
    base: watch::Receiver<Arc<Pod>>,
}

impl Task {
    async fn run(
        mut self,
        mut desired: watch::Receiver<VersionedStatus>,
        written: watch::Sender<u64>,
    ) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut watched_revision = revision_of(&self.baseline);
        loop {
            let (version, status) = next_status(&mut desired).await;
            let base = self.base.borrow_and_update().clone();
            // The watch goes back to an older revision only if the store was restored from an older copy.
            let was_restored = revision_of(&base) < watched_revision;
            watched_revision = revision_of(&base);
            if was_restored || watched_revision >= revision_of(&self.baseline) {
                self.set_baseline(base);
            }

            if let Some(until) = self.image_change_deadline.take_if(|_| !is_ready(&status)) {
                // Wait until the pod is ready again or the deadline for its image change passes. In both cases, the
                // next iteration writes the latest status.
                let _ = tokio::time::timeout_at(
                    until,
                    desired.wait_for(|(_, status)| is_ready(status)),
                )
                .await;
                continue;
            }

            if version > 0 {
                if self.write(&status).await {
                    written.send_replace(version);
                    backoff.reset();
                } else {
                    tokio::time::sleep(backoff.next_delay()).await;
                    continue;
                }
            }

            tokio::select! {
                changed = desired.changed() => if changed.is_err() { return },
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

    /// Patches the status. Returns false if the write should be retried.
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
            .without_managed_fields()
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
                // Use the patched Pod as the base for the next patch. If the response cannot be parsed, the pod watch
                // delivers the same update later.
                if let Ok(pod) = Pod::read(object) {
                    self.set_baseline(Arc::new(pod));
                }
                true
            }
            // The pod was deleted, or replaced by another pod with the same name.
            Err(error) if error.is_not_found() || error.is_conflict() => true,
            // After a timeout the outcome is unknown, and no watch event may follow that would cause another attempt.
            Err(error) if error.is_retryable() => {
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

/// Returns the strategic merge patch from one status to another, or `None` if they are equivalent.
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
            // Replace the whole list. A strategic merge patch would merge the entries by IP, which would keep the old
            // address.
            "podIPs" | "hostIPs" => {
                let mut list = value.as_array().cloned().unwrap_or_default();
                if old.contains_key(key) {
                    list.push(json!({"$patch": "replace"}));
                }
                patch.insert(key.clone(), list.into());
            }
            "resources" | "allocatedResources" => {
                patch.insert(key.clone(), replacing(old.get(key), value));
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

/// Returns a merge patch that replaces `old` with `new`: every key that only `old` has is set to null.
fn replacing(old: Option<&Value>, new: &Value) -> Value {
    let (Some(Value::Object(old_fields)), Value::Object(new_fields)) = (old, new) else {
        return new.clone();
    };
    let mut patch = new_fields.clone();
    for (key, old_value) in old_fields {
        let new_value = new_fields.get(key).unwrap_or(&Value::Null);
        patch.insert(key.clone(), replacing(Some(old_value), new_value));
    }
    Value::Object(patch)
}

fn changed_conditions(old: Option<&Value>, new: &Value) -> Option<Value> {
    let list = |value: Option<&Value>| value.and_then(Value::as_array).cloned().unwrap_or_default();
    let old = list(old);
    let new = list(Some(new));
    let mut changed = Vec::new();
    // Delete the resize conditions and the ambient mesh condition if the new status no longer has them. A strategic
    // merge patch would otherwise keep them.
    for name in [resize::PENDING, resize::IN_PROGRESS, ambient::CONDITION] {
        let has_condition = |list: &[Value]| list.iter().any(|condition| condition["type"] == name);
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
        // A strategic merge patch leaves omitted fields unchanged. To remove a field that the new condition no longer
        // has, set the field to null.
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
        let (sender, mut desired) = watch::channel((1, status("Pending")));
        let started = Instant::now();
        let runs = async {
            sleep(PENDING_STATUS_DELAY / 4).await;
            sender.send_replace((2, status("Running")));
        };
        let (next, ()) = tokio::join!(next_status(&mut desired), runs);
        assert_eq!(next.0, 2);
        assert!(started.elapsed() < PENDING_STATUS_DELAY);

        // A status that stays `Pending` is written after the delay.
        let started = Instant::now();
        sender.send_replace((3, status("Pending")));
        assert_eq!(next_status(&mut desired).await.0, 3);
        assert!(started.elapsed() >= PENDING_STATUS_DELAY);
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

    #[test]
    fn removes_resources_that_are_no_longer_reported() {
        let old = json!({"resources": {"requests": {"cpu": "1", "memory": "1Gi"}}});
        let new = json!({"resources": {"requests": {"cpu": "2"}}});
        let patch = json!({"resources": {"requests": {"cpu": "2", "memory": null}}});
        assert_eq!(status_patch(&old, &new), Some(patch));
    }
}
