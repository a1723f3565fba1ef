//! TTL-after-finished controller: deletes a finished Job once its `ttlSecondsAfterFinished` has expired.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use super::job::is_finished;
use crate::view::{Object, View};

const NAME: &str = "ttl-after-finished-controller";

pub(crate) struct TtlAfterFinishedController;

impl Controller for TtlAfterFinishedController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        match after {
            Some(after) if kind == kinds::JOB => vec![after.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(job) = view.job(key).filter(|job| is_finished(job)) else {
            return plan;
        };
        if job.metadata.deletion_timestamp.is_some() {
            return plan;
        }
        let spec = job.spec.as_ref();
        let Some(seconds) = spec.and_then(|spec| spec.ttl_seconds_after_finished) else {
            return plan;
        };
        let Some(ended) = finish_time(job) else {
            return plan;
        };

        let remaining =
            (ended + SignedDuration::from_secs(seconds.into())).duration_since(view.now());
        if remaining.is_positive() {
            plan.requeue(remaining);
            return plan;
        }

        plan.push(Intent::new(
            NAME,
            format!("the Job finished more than {seconds} s ago"),
            Action::Delete {
                kind: kinds::JOB.clone(),
                namespace: key.namespace.clone(),
                name: key.name.clone(),
                uid: job.metadata.uid.clone().unwrap_or_default(),
                // Use the resource version as a precondition, because the TTL may have been extended in the meantime.
                resource_version: job.metadata.resource_version.clone(),
                grace_seconds: None,
                propagation: Propagation::Foreground,
            },
        ));
        plan
    }
}

fn finish_time(job: &Job) -> Option<Timestamp> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let last = conditions.iter().find(|condition| {
        matches!(condition.type_.as_str(), "Complete" | "Failed") && condition.status == "True"
    })?;
    last.last_transition_time.as_ref().map(|at| at.0)
}
