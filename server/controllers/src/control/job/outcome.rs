//! Job outcome: decides whether a Job has succeeded or failed, and why.

use jiff::SignedDuration;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use trireme_model::indexes::Indexes;
use trireme_reconcile::Plan;

use super::condition;
use super::tally::{Tally, is_indexed};
use crate::view::View;

pub(super) struct Outcome {
    pub succeeded: bool,
    pub reason: &'static str,
    pub message: String,
}

impl Outcome {
    /// Returns two condition types: the interim condition, which is set while pods are still terminating, and the
    /// terminal condition.
    pub fn conditions(&self) -> (&'static str, &'static str) {
        if self.succeeded {
            ("SuccessCriteriaMet", "Complete")
        } else {
            ("FailureTarget", "Failed")
        }
    }
}

/// All reasons for a Job to finish. Once a reason is recorded in the Job's status, it does not change.
const REASONS: [&str; 7] = [
    "CompletionsReached",
    "SuccessPolicy",
    "PodFailurePolicy",
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "MaxFailedIndexesExceeded",
    "FailedIndexes",
];

pub(super) fn outcome(
    view: &View,
    job: &Job,
    spec: &JobSpec,
    tally: &Tally<'_>,
    plan: &mut Plan,
) -> Option<Outcome> {
    let status = job.status.as_ref();
    for (type_, succeeded) in [("SuccessCriteriaMet", true), ("FailureTarget", false)] {
        let recorded = status.and_then(|status| condition(status, type_));
        if let Some(recorded) = recorded.filter(|condition| condition.status == "True") {
            let known = REASONS
                .iter()
                .find(|reason| Some(**reason) == recorded.reason.as_deref());
            return Some(Outcome {
                succeeded,
                reason: known.copied().unwrap_or_default(),
                message: recorded.message.clone().unwrap_or_default(),
            });
        }
    }

    let failed = |reason, message: String| {
        Some(Outcome {
            succeeded: false,
            reason,
            message,
        })
    };
    if let Some(message) = &tally.fatal {
        return failed("PodFailurePolicy", message.clone());
    }

    if past_backoff_limit(spec, tally) {
        let message = "Job has reached the specified backoff limit";
        return failed("BackoffLimitExceeded", message.to_owned());
    }
    let start_time = status.and_then(|status| status.start_time.as_ref());
    if let Some(seconds) = spec.active_deadline_seconds
        && let Some(start_time) = start_time
        && spec.suspend != Some(true)
    {
        let remaining =
            (start_time.0 + SignedDuration::from_secs(seconds)).duration_since(view.now());
        if !remaining.is_positive() {
            let message = "Job was active longer than specified deadline";
            return failed("DeadlineExceeded", message.to_owned());
        }
        plan.requeue(remaining);
    }

    let done = tally.succeeded();
    if let Some(failed_count) = tally.failed_indexes.as_ref().map(Indexes::count) {
        if spec
            .max_failed_indexes
            .is_some_and(|max| failed_count > max.into())
        {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return failed("MaxFailedIndexesExceeded", message.to_owned());
        }
        if failed_count > 0 && failed_count + done >= spec.completions.unwrap_or(0).into() {
            return failed("FailedIndexes", "Job has failed indexes".to_owned());
        }
    }

    let succeeded = |reason, message: String| {
        Some(Outcome {
            succeeded: true,
            reason,
            message,
        })
    };
    if is_indexed(spec)
        && let Some(rule) = matching_success_rule(spec, &tally.succeeded_indexes)
    {
        return succeeded("SuccessPolicy", format!("Matched rules at index {rule}"));
    }

    let enough = match spec.completions {
        Some(completions) => done >= completions.into(),
        None => done > 0,
    };
    if enough && tally.active.is_empty() {
        let message = "Reached expected number of succeeded pods";
        return succeeded("CompletionsReached", message.to_owned());
    }
    None
}

/// Returns true if pod failures or container restarts have exhausted `backoffLimit`.
fn past_backoff_limit(spec: &JobSpec, tally: &Tally<'_>) -> bool {
    let limit = i64::from(spec.backoff_limit.unwrap_or(6));
    if tally.failed() > limit {
        return true;
    }
    let pod = spec.template.spec.as_ref();
    if pod.and_then(|pod| pod.restart_policy.as_deref()) != Some("OnFailure") {
        return false;
    }
    let statuses = tally.active.iter().filter_map(|pod| pod.shared_status());
    let containers = statuses.flat_map(|status| {
        let main = status.container_statuses.iter().flatten();
        main.chain(status.init_container_statuses.iter().flatten())
    });
    let restarts: i64 = containers
        .map(|container| i64::from(container.restart_count))
        .sum();
    restarts > 0 && restarts >= limit
}

/// Returns the index of the first `successPolicy` rule that the succeeded indexes satisfy.
fn matching_success_rule(spec: &JobSpec, succeeded: &Indexes) -> Option<usize> {
    let completions = i64::from(spec.completions.unwrap_or(0));
    let rules = &spec.success_policy.as_ref()?.rules;
    rules.iter().position(|rule| {
        let Some(text) = &rule.succeeded_indexes else {
            return rule
                .succeeded_count
                .is_some_and(|count| succeeded.count() >= count.into());
        };
        let rule_indexes = Indexes::parse_lenient(text, completions);
        let outstanding = succeeded
            .missing(completions)
            .filter(|index| rule_indexes.contains(*index));
        let met = rule_indexes.count() - outstanding.count() as i64;
        met >= rule.succeeded_count.map_or(rule_indexes.count(), i64::from)
    })
}
