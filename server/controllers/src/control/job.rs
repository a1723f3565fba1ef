//! Job controller: runs pods until enough of them have succeeded or too many have failed.
//!
//! Every pod carries a tracking finalizer until it is counted, so that the pod is counted exactly once even if the
//! controller crashes (KEP-2307). Counting takes three steps. First, the pod's UID is added to
//! `uncountedTerminatedPods`. Next, the finalizer is removed. Finally, the UID is removed from that list and the
//! `succeeded` or `failed` counter is incremented.

mod backoff;
mod outcome;
mod pods;
mod policy;
mod tally;

use std::borrow::Cow;

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use trireme_model::import_hold;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Absent, Action, Intent, ObjectKey, Plan};

use super::ownership::matching_workloads;
use super::pod_control::{Parent, without_finalizer};
use super::replicas::workloads_for_pod;
use super::{Controller, is_namespace_terminating};
use crate::encoding::{object_value, truncate_to_seconds};
use crate::labels::Labels;
use crate::planted::{self, Bug};
use crate::view::{Object, View, controller_of, in_namespace};

use outcome::{Outcome, outcome};
use tally::Tally;

const NAME: &str = "job-controller";
/// The `spec.managedBy` value that assigns a Job to this controller.
const MANAGED_BY: &str = "kubernetes.io/job-controller";
/// Finalizer that keeps a pod until it is counted in its Job's status.
const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const JOB_NAME_LABEL: &str = "batch.kubernetes.io/job-name";

pub(crate) struct JobController;

impl Controller for JobController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::JOB {
            // Enqueue a Job even when it is deleted, because the controller still has to remove the tracking finalizer
            // from its pods.
            return before.or(after).map(Object::key).into_iter().collect();
        }
        if let Some(Object::Namespace(namespace)) = after
            && namespace.metadata.deletion_timestamp.is_some()
        {
            return view.keys(kinds::JOB, namespace.metadata.name.as_deref());
        }
        if kind != kinds::POD {
            return Vec::new();
        }
        workloads_for_pod(kinds::JOB, before, after, |pod| {
            let mut keys = matching_jobs(view, pod);
            if keys.is_empty() && is_tracked(pod.metadata()) {
                let namespace = pod.metadata().namespace.clone().unwrap_or_default();
                keys.push(ObjectKey::new(namespace, job_name_label(pod.labels())));
            }
            keys
        })
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, seed: u64) -> Plan {
        let mut plan = Plan::default();
        release_orphaned_pods(view, key, &mut plan);
        let Some(job) = view.job(key) else {
            return plan;
        };
        let Some(spec) = job.spec.as_ref() else {
            return plan;
        };
        if spec
            .managed_by
            .as_deref()
            .is_some_and(|by| by != MANAGED_BY)
        {
            return plan;
        }

        let parent = Parent {
            controller: NAME,
            kind: kinds::JOB,
            metadata: &job.metadata,
        };
        let selector = spec.selector.clone().unwrap_or_default();
        let pods = parent.claim_pods(view, &selector, |_| true, &mut plan);

        // Remove the tracking finalizer from all pods if the Job is finished or being deleted, or if its namespace is
        // terminating. The namespace controller deletes the Job only after all pods are gone, so the finalizers would
        // otherwise block the deletion of the namespace.
        if is_finished(job)
            || parent.is_terminating()
            || is_namespace_terminating(view, &key.namespace)
        {
            let tracked = pods.into_iter().filter(|pod| is_tracked(&pod.metadata));
            let intent_reason = || "the Job is finished or being deleted".to_owned();
            plan.intents.extend(
                tracked
                    .map(|pod| without_finalizer(NAME, intent_reason(), pod, TRACKING_FINALIZER)),
            );
            return plan;
        }

        if import_hold::is_held(&job.metadata) {
            return plan;
        }

        let tally = Tally::of(job, spec, &pods);
        let outcome = outcome(view, job, spec, &tally, &mut plan);
        let status = status(view, &parent, job, spec, &tally, outcome.as_ref());
        let wrote = status.is_some();
        plan.intents.extend(status);

        // If this plan updates the Job's status, run the pod writes in a later stage (wave). Terminated pods must be
        // recorded in the status before their tracking finalizers are removed.
        let wave = u32::from(wrote);
        for pod in &tally.counted {
            let intent_reason = "the finished pod is recorded in the Job's status, so its tracking finalizer is no longer needed".to_owned();
            plan.push(
                without_finalizer(NAME, intent_reason, pod, TRACKING_FINALIZER).in_wave(wave),
            );
        }

        if outcome.is_some() {
            for pod in &tally.active {
                let intent_reason = "the Job has met its success or failure criteria".to_owned();
                plan.push(parent.delete(intent_reason, pod).in_wave(wave));
            }
        } else {
            pods::manage(view, &parent, spec, &tally, seed, wave, &mut plan);
        }
        plan
    }
}

/// Returns the Jobs whose selector matches an orphaned pod.
fn matching_jobs(view: &View, pod: &Object) -> Vec<ObjectKey> {
    matching_workloads(&view.objects.jobs, pod, |job| {
        job.spec.as_ref()?.selector.as_ref().map(Cow::Borrowed)
    })
}

fn is_tracked(pod: &ObjectMeta) -> bool {
    pod.finalizers
        .iter()
        .flatten()
        .any(|one| one == TRACKING_FINALIZER)
}

/// Returns the Job name from the pod's label, or an empty string if it has none.
fn job_name_label(labels: Option<&Labels>) -> &str {
    labels
        .and_then(|labels| labels.get(JOB_NAME_LABEL))
        .map_or("", String::as_str)
}

fn condition<'a>(status: &'a JobStatus, type_: &str) -> Option<&'a JobCondition> {
    status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == type_)
}

fn is_condition_true(status: &JobStatus, type_: &str) -> bool {
    condition(status, type_).is_some_and(|condition| condition.status == "True")
}

/// Returns true if the Job has the terminal condition `Complete` or `Failed`.
pub(super) fn is_finished(job: &Job) -> bool {
    let ended =
        |status| is_condition_true(status, "Complete") || is_condition_true(status, "Failed");
    job.status.as_ref().is_some_and(ended)
}

pub(super) fn is_complete(job: &Job) -> bool {
    let status = job.status.as_ref();
    status.is_some_and(|status| is_condition_true(status, "Complete"))
}

/// Removes the tracking finalizer from pods whose Job was deleted or no longer owns them. Otherwise these pods could
/// never be deleted.
fn release_orphaned_pods(view: &View, key: &ObjectKey, plan: &mut Plan) {
    for (_, pod) in in_namespace(&view.objects.pods, &key.namespace) {
        let metadata = &pod.metadata;
        if !is_tracked(metadata) {
            continue;
        }
        let absent = match controller_of(metadata) {
            Some(owner) if !kinds::JOB.is_named_by(&owner.api_version, &owner.kind) => continue,
            Some(owner) if owner.name != key.name || view.by_uid(&owner.uid).is_some() => continue,
            // The pod's Job is missing from the controllers' cache, but the cache may be stale. Remove the pod's
            // finalizer only on the precondition that the Job does not exist in the API server.
            Some(owner) => vec![Absent {
                kind: kinds::JOB.clone(),
                namespace: key.namespace.clone(),
                name: owner.name.clone(),
                uid: owner.uid.clone(),
            }],
            None if job_name_label(pod.labels()) != key.name => continue,
            None if !matching_jobs(view, &Object::Pod(pod.clone())).is_empty() => continue,
            None => Vec::new(),
        };
        let intent_reason = "the pod is no longer tracked by any Job".to_owned();
        plan.push(
            without_finalizer(NAME, intent_reason, pod, TRACKING_FINALIZER).provided_absent(absent),
        );
    }
}

/// Returns a status update for the Job, or `None` if the status is up to date.
fn status(
    view: &View,
    parent: &Parent<'_>,
    job: &Job,
    spec: &JobSpec,
    tally: &Tally<'_>,
    outcome: Option<&Outcome>,
) -> Option<Intent> {
    let old = job.status.clone().unwrap_or_default();
    let now = Time(truncate_to_seconds(view.now()));
    let mut new = tally.status(&old);
    let suspended = spec.suspend == Some(true);
    if new.start_time.is_none() && !suspended {
        new.start_time = Some(now.clone());
    }

    let mut event = None;
    let mut conditions = old.conditions.clone().unwrap_or_default();
    let mut set = |type_: &str, status: &str, reason: &str, message: &str| {
        let existing = conditions
            .iter()
            .position(|condition| condition.type_ == type_);
        let same = existing.is_some_and(|at| conditions[at].status == status);
        if same || existing.is_none() && status == "False" {
            return false;
        }
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let condition = JobCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: text(reason),
            message: text(message),
            last_probe_time: Some(now.clone()),
            last_transition_time: Some(now.clone()),
        };
        match existing {
            Some(at) => conditions[at] = condition,
            None => conditions.push(condition),
        }
        true
    };
    if let Some(outcome) = outcome {
        let (interim, last) = outcome.conditions();
        set(interim, "True", outcome.reason, &outcome.message);
        if is_condition_true(&old, interim) && tally.is_settled() {
            set(last, "True", outcome.reason, &outcome.message);
            event = Some(if outcome.succeeded {
                new.completion_time = Some(now.clone());
                parent.normal("Completed", "Job completed")
            } else {
                parent.warning(outcome.reason, outcome.message.clone())
            });
        }
    } else if suspended {
        if set("Suspended", "True", "JobSuspended", "Job suspended") {
            new.start_time = None;
            event = Some(parent.normal("Suspended", "Job suspended"));
        }
    } else if set("Suspended", "False", "JobResumed", "Job resumed") {
        // Resuming restarts the `activeDeadlineSeconds` timer.
        new.start_time = Some(now.clone());
        event = Some(parent.normal("Resumed", "Job resumed"));
    }

    new.conditions = (!conditions.is_empty()).then_some(conditions);
    if job.status.as_ref() == Some(&new) {
        return None;
    }
    let mut updated = Job::clone(job);
    updated.status = Some(new);
    if planted::is_on(Bug::StaleJobTrusted) {
        updated.metadata.resource_version = None;
    }

    let mut intent = Intent::new(
        NAME,
        "the status of the Job's pods changed",
        Action::UpdateStatus {
            kind: kinds::JOB.clone(),
            object: object_value(&updated),
        },
    );
    intent.event = event;
    Some(intent)
}
