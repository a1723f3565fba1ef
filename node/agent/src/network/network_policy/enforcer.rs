//! Decides when NetworkPolicy rules are written, and when a pod's containers may start.
//!
//! For each new pod, the node asks the feed for the current policies of all its namespaces. The pod waits until rules have
//! been written from its addresses and from the answer to that request or a later one. A policy that was created before
//! the pod is therefore enforced before the pod starts, however far the feed was behind. All other changes of pods use the
//! latest answer, so they need no server.

use super::derive::PolicyPod;
use crate::network::feed::{PolicyAnswer, PolicyRequest, PolicySnapshot};
use k8s_openapi::api::core::v1::Pod;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use trireme_model::typed::Written;
use trireme_network::Addresses;
use trireme_network_feed::Policies;
use trireme_node_lifecycle::manifest;

/// Minimum debounce delay for changes of policies and peers. Changes of local pods and answers are applied immediately.
const MIN_DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// The debounce delay before a sync of the NetworkPolicy rules is at least this multiple of the previous sync's
/// duration. Debounced syncs therefore use at most 20% of a CPU, even in a large cluster.
const DEBOUNCE_FACTOR: u32 = 4;
/// Delay before retrying a failed kernel update.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new pod waits for its policy rules to be applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The request that names the namespaces of the checkpointed pods.
const FIRST_REQUEST_ID: u64 = 1;

/// The error for a pod whose NetworkPolicy rules were not applied in time.
#[derive(Debug, thiserror::Error)]
#[error("timed out waiting for NetworkPolicies to be applied")]
pub struct PolicyTimeout;

/// A pod that has a worker and does not use the host's network.
struct LocalPod {
    namespace: String,
    /// This request and all later ones name the pod's namespace.
    request_id: u64,
    /// True for a static or checkpointed pod, which can be running before its request is answered.
    runs_before_answer: bool,
    /// Set while the pod has addresses.
    subject: Option<PolicyPod>,
}

impl LocalPod {
    fn new(pod: &Pod, request_id: u64) -> LocalPod {
        LocalPod {
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            request_id,
            runs_before_answer: manifest::is_static(pod),
            subject: None,
        }
    }
}

#[derive(Default)]
struct LocalPods {
    by_uid: BTreeMap<String, LocalPod>,
    /// Increases whenever the [subjects](Self::subjects) change.
    generation: u64,
}

impl LocalPods {
    fn namespaces(&self) -> BTreeSet<String> {
        self.by_uid
            .values()
            .map(|pod| pod.namespace.clone())
            .collect()
    }

    fn subjects(&self) -> Vec<PolicyPod> {
        self.by_uid
            .values()
            .filter_map(|pod| pod.subject.clone())
            .collect()
    }

    /// Returns true if an answer is certain to have the namespace of every running pod. Rules from any other answer could
    /// end the isolation of such a pod.
    fn are_covered_by(&self, answer: &PolicyAnswer) -> bool {
        let mut pods = self.by_uid.values();
        pods.all(|pod| !pod.runs_before_answer || pod.request_id <= answer.request_id)
    }
}

/// The pod generation and the policy request that the rules in the kernel reflect.
#[derive(Default)]
struct Progress {
    generation: u64,
    request_id: u64,
    /// True while the server has no NetworkPolicies. Pods then start without waiting, and the existing rules stay.
    is_waived: bool,
}

/// The NetworkPolicy state that the pod workers share with the loop that writes the rules.
pub struct PolicyEnforcer {
    is_enabled: bool,
    pods: watch::Sender<LocalPods>,
    /// Changed only under the lock of `pods`, so that the latest request always has the namespaces of all pods.
    requests: watch::Sender<PolicyRequest>,
    progress: watch::Sender<Progress>,
}

impl PolicyEnforcer {
    /// Creates an enforcer with the pods of the previous agent process, and the addresses of those that have a sandbox.
    pub fn new<'a>(
        checkpointed: impl IntoIterator<Item = (&'a Pod, Option<Addresses>)>,
    ) -> PolicyEnforcer {
        let mut pods = LocalPods::default();
        for (pod, addresses) in checkpointed {
            if !uses_host_network(pod) {
                let local = LocalPod {
                    runs_before_answer: true,
                    subject: subject(pod, addresses),
                    ..LocalPod::new(pod, FIRST_REQUEST_ID)
                };
                pods.by_uid.insert(uid(pod).to_owned(), local);
            }
        }

        PolicyEnforcer {
            is_enabled: true,
            requests: watch::Sender::new(PolicyRequest {
                id: FIRST_REQUEST_ID,
                namespaces: pods.namespaces(),
            }),
            pods: watch::Sender::new(pods),
            progress: watch::Sender::default(),
        }
    }

    /// Creates an enforcer that requests nothing, writes nothing and delays no pod.
    pub fn disabled() -> PolicyEnforcer {
        PolicyEnforcer {
            is_enabled: false,
            ..PolicyEnforcer::new([])
        }
    }

    /// Returns the requests for [`Feed::new`](crate::network::feed::Feed::new).
    pub fn requests(&self) -> Option<watch::Receiver<PolicyRequest>> {
        self.is_enabled.then(|| self.requests.subscribe())
    }

    /// Requests the policies for a pod, unless the pod is already known.
    pub fn add_pod(&self, pod: &Pod) {
        if !self.is_enabled || uses_host_network(pod) {
            return;
        }
        self.pods.send_if_modified(|pods| {
            if !pods.by_uid.contains_key(uid(pod)) {
                let id = self.next_request_id();
                pods.by_uid
                    .insert(uid(pod).to_owned(), LocalPod::new(pod, id));
                self.requests.send_replace(PolicyRequest {
                    id,
                    namespaces: pods.namespaces(),
                });
            }
            // A pod without addresses changes no rule.
            false
        });
    }

    /// Records a pod's current labels, and the addresses of its sandbox if it has one.
    pub fn update_pod(&self, pod: &Pod, addresses: Option<Addresses>) {
        self.add_pod(pod);
        let subject = subject(pod, addresses);
        self.pods.send_if_modified(|pods| {
            let local = pods.by_uid.get_mut(uid(pod));
            let Some(local) = local.filter(|local| local.subject != subject) else {
                return false;
            };
            local.subject = subject;
            pods.generation += 1;
            true
        });
    }

    /// Forgets a pod whose worker ends.
    pub fn remove_pod(&self, uid: &str) {
        self.pods.send_if_modified(|pods| {
            let Some(removed) = pods.by_uid.remove(uid) else {
                return false;
            };
            if removed.subject.is_some() {
                pods.generation += 1;
            }

            let namespaces = pods.namespaces();
            if !namespaces.contains(&removed.namespace) {
                let id = self.next_request_id();
                self.requests.send_replace(PolicyRequest { id, namespaces });
            }
            true
        });
    }

    fn next_request_id(&self) -> u64 {
        self.requests.borrow().id + 1
    }

    /// Waits until the rules reflect the pod's latest [update](Self::update_pod) and the answer to its request. A static pod
    /// does not wait, because it must start without a server.
    pub async fn wait_until_enforced(&self, pod: &Pod) -> Result<(), PolicyTimeout> {
        if !self.is_enabled || uses_host_network(pod) || manifest::is_static(pod) {
            return Ok(());
        }
        let (generation, request_id) = {
            let pods = self.pods.borrow();
            // No request covers an unknown pod.
            let local = pods.by_uid.get(uid(pod)).ok_or(PolicyTimeout)?;
            (pods.generation, local.request_id)
        };

        let mut progress = self.progress.subscribe();
        let reached = progress.wait_for(|progress| {
            progress.is_waived
                || (progress.generation >= generation && progress.request_id >= request_id)
        });
        match tokio::time::timeout(APPLY_TIMEOUT, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(PolicyTimeout),
        }
    }

    /// Calls `write` whenever the rules must change. `write` must install the [rules](super::derive::rules) for its
    /// arguments. Returns only if the enforcer is disabled.
    pub async fn enforce<Writing, Error>(
        &self,
        mut snapshots: watch::Receiver<PolicySnapshot>,
        mut write: impl FnMut(Arc<Policies>, Vec<PolicyPod>) -> Writing,
    ) where
        Writing: Future<Output = Result<(), Error>>,
        Error: Display,
    {
        if !self.is_enabled {
            return;
        }
        let mut pods = self.pods.subscribe();
        let mut usable_answer: Option<PolicyAnswer> = None;
        let mut written: Option<WrittenRules> = None;
        let mut debounce = MIN_DEBOUNCE_DELAY;

        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            let is_waived = matches!(snapshot, PolicySnapshot::NotServed);
            self.progress
                .send_modify(|progress| progress.is_waived = is_waived);

            let (generation, subjects) = {
                let pods = pods.borrow_and_update();
                if snapshot
                    .answer()
                    .is_none_or(|answer| pods.are_covered_by(answer))
                {
                    usable_answer = snapshot.answer().cloned();
                }
                (pods.generation, pods.subjects())
            };

            let mut retry_at = None;
            if let Some(answer) = &usable_answer {
                let desired = WrittenRules {
                    generation,
                    policies: answer.policies.clone(),
                };
                let mut result = Ok(());
                if written
                    .take()
                    .is_none_or(|written| !written.is_same_as(&desired))
                {
                    let started = Instant::now();
                    result = write(answer.policies.clone(), subjects).await;
                    debounce = MIN_DEBOUNCE_DELAY.max(started.elapsed() * DEBOUNCE_FACTOR);
                }

                match result {
                    Ok(()) => {
                        written = Some(desired);
                        self.progress.send_modify(|progress| {
                            progress.generation = generation;
                            progress.request_id = answer.request_id;
                        });
                    }
                    Err(error) => {
                        tracing::error!(%error, "failed to apply NetworkPolicy rules");
                        retry_at = Some(Instant::now() + RETRY_INTERVAL);
                    }
                }
            }

            let answered = answered_request(&snapshot);
            wait_for_next_sync(&mut pods, &mut snapshots, answered, debounce, retry_at).await;
        }
    }
}

/// The inputs of one write.
struct WrittenRules {
    generation: u64,
    policies: Arc<Policies>,
}

impl WrittenRules {
    fn is_same_as(&self, other: &WrittenRules) -> bool {
        self.generation == other.generation && Arc::ptr_eq(&self.policies, &other.policies)
    }
}

/// Waits until `due`, until a pod changes, or until a request after `answered` is answered. Any other snapshot ends the wait
/// after `debounce`, because no pod waits for it.
async fn wait_for_next_sync(
    pods: &mut watch::Receiver<LocalPods>,
    snapshots: &mut watch::Receiver<PolicySnapshot>,
    answered: Option<u64>,
    debounce: Duration,
    mut due: Option<Instant>,
) {
    loop {
        tokio::select! {
            // Cannot fail, because the enforcer owns the sender.
            _ = pods.changed() => return,
            Ok(()) = snapshots.changed() => {
                if answered.is_none() || answered_request(&snapshots.borrow()) != answered {
                    return;
                }
                due.get_or_insert(Instant::now() + debounce);
            }
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => return,
        }
    }
}

fn answered_request(snapshot: &PolicySnapshot) -> Option<u64> {
    snapshot.answer().map(|answer| answer.request_id)
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

fn uses_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true)
}

fn subject(pod: &Pod, addresses: Option<Addresses>) -> Option<PolicyPod> {
    PolicyPod::at(addresses?, &pod.write().ok()?)
}

#[cfg(test)]
mod tests;
