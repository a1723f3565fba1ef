//! Counts a Job's pods for its status: the active pods, and the terminated pods that the status does not include yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus, UncountedTerminatedPods};
use trireme_model::indexes::Indexes;

use super::policy::{self, Action};
use super::{backoff, is_condition_true, is_tracked};
use crate::encoding;
use crate::pod::{Pod, is_active, is_finished, is_ready, is_terminating, phase_of};

/// Maximum number of pod UIDs in a Job's `status.uncountedTerminatedPods`, which is about 20 KB. Further terminated
/// pods are added to the list after the listed pods have been counted.
const MAX_UNCOUNTED_PODS: usize = 500;

pub(super) const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";

pub(super) struct Tally<'v> {
    pub active: Vec<&'v Arc<Pod>>,
    /// Pods that are being deleted but are not yet in a terminal phase.
    pub terminating: Vec<&'v Arc<Pod>>,
    /// All pods of the Job.
    pub pods: Vec<&'v Arc<Pod>>,
    /// Terminated pods that are recorded in the new status, and whose tracking finalizers can therefore be removed.
    pub counted: Vec<&'v Arc<Pod>>,
    pub succeeded_indexes: Indexes,
    pub failed_indexes: Option<Indexes>,
    /// For each completion index that is waiting for a retry, the most recently failed pod.
    pub last_failures: BTreeMap<i64, &'v Arc<Pod>>,
    /// The failure message, if the pod failure policy fails the whole Job.
    pub fatal: Option<String>,
    succeeded: i32,
    failed: i32,
    uncounted_succeeded: BTreeSet<String>,
    uncounted_failed: BTreeSet<String>,
    is_indexed: bool,
}

pub(super) fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// Returns true if the Job creates a replacement for a terminating pod only after that pod has reached a terminal
/// phase.
pub(super) fn replaces_failed_only(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

pub(super) fn index_of(pod: &Pod, spec: &JobSpec) -> Option<i64> {
    let index = pod.annotation(COMPLETION_INDEX)?.parse().ok()?;
    let all = i64::from(spec.completions.unwrap_or(0));
    (0..all).contains(&index).then_some(index)
}

fn uid(pod: &Pod) -> String {
    pod.metadata.uid.clone().unwrap_or_default()
}

impl<'v> Tally<'v> {
    pub fn of(job: &Job, spec: &JobSpec, pods: &[&'v Arc<Pod>]) -> Tally<'v> {
        let old = job.status.clone().unwrap_or_default();
        let uncounted = old.uncounted_terminated_pods.clone().unwrap_or_default();
        let completions = i64::from(spec.completions.unwrap_or(0));
        let is_finishing = is_condition_true(&old, "FailureTarget")
            || is_condition_true(&old, "SuccessCriteriaMet");
        let has_met_success_criteria = is_condition_true(&old, "SuccessCriteriaMet");
        let parse_indexes = |text: Option<&String>| {
            text.map_or_else(Indexes::default, |text| {
                Indexes::parse_lenient(text, completions)
            })
        };
        let has_failed = |pod: &Pod| {
            let is_deleted = is_terminating(pod) && phase_of(pod) != "Succeeded";
            phase_of(pod) == "Failed" || is_deleted && (is_finishing || !replaces_failed_only(spec))
        };
        let mut tally = Tally {
            active: pods.iter().copied().filter(|pod| is_active(pod)).collect(),
            terminating: pods
                .iter()
                .copied()
                .filter(|pod| is_terminating(pod) && !is_finished(pod))
                .collect(),
            pods: pods.to_vec(),
            counted: Vec::new(),
            succeeded_indexes: parse_indexes(old.completed_indexes.as_ref()),
            failed_indexes: None,
            last_failures: BTreeMap::new(),
            fatal: None,
            succeeded: old.succeeded.unwrap_or(0),
            failed: old.failed.unwrap_or(0),
            uncounted_succeeded: uncounted.succeeded.into_iter().flatten().collect(),
            uncounted_failed: uncounted.failed.into_iter().flatten().collect(),
            is_indexed: is_indexed(spec),
        };

        let tracked: Vec<&Arc<Pod>> = pods
            .iter()
            .copied()
            .filter(|pod| is_tracked(&pod.metadata))
            .collect();
        tally.flush_uncounted(&tracked);
        if spec.backoff_limit_per_index.is_some() {
            // The pods that are stopped because the Job is finishing do not fail their indexes.
            let failed = tracked
                .iter()
                .copied()
                .filter(|pod| !is_finishing && has_failed(pod));
            let failed: Vec<&Arc<Pod>> = failed.collect();
            tally.count_indexes(
                spec,
                parse_indexes(old.failed_indexes.as_ref()),
                &tracked,
                &failed,
            );
        }

        for pod in tracked {
            // A pod that was recorded as failed while it was terminating can still exit successfully.
            let is_recorded_as_failed = tally.uncounted_failed.contains(&uid(pod));
            let has_succeeded = phase_of(pod) == "Succeeded" && !is_recorded_as_failed;
            if !has_succeeded && !has_failed(pod) && !is_recorded_as_failed {
                continue;
            }
            // The pods that are stopped because the Job has succeeded are not failures.
            if has_met_success_criteria && is_terminating(pod) && !has_succeeded {
                tally.counted.push(pod);
                continue;
            }
            let uncounted_count = tally.uncounted_succeeded.len() + tally.uncounted_failed.len();
            if uncounted_count >= MAX_UNCOUNTED_PODS {
                break;
            }
            tally.record_terminated(spec, pod, has_succeeded, is_finishing);
        }
        tally
    }

    /// For each pod in `uncountedTerminatedPods` that has been deleted or has lost its tracking finalizer, removes the
    /// pod's UID from that list and increments the `succeeded` or `failed` counter.
    fn flush_uncounted(&mut self, tracked: &[&Arc<Pod>]) {
        let open: BTreeSet<String> = tracked.iter().map(|pod| uid(pod)).collect();
        for (uids, count) in [
            (&mut self.uncounted_succeeded, &mut self.succeeded),
            (&mut self.uncounted_failed, &mut self.failed),
        ] {
            let before = uids.len();
            uids.retain(|uid| open.contains(uid));
            *count += i32::try_from(before - uids.len()).unwrap_or(i32::MAX);
        }
    }

    fn record_terminated(
        &mut self,
        spec: &JobSpec,
        pod: &'v Arc<Pod>,
        has_succeeded: bool,
        is_finishing: bool,
    ) {
        let index = index_of(pod, spec);
        if has_succeeded {
            match index {
                Some(index) => self.succeeded_indexes.insert(index),
                None if self.is_indexed => {}
                None => drop(self.uncounted_succeeded.insert(uid(pod))),
            }
            self.counted.push(pod);
            return;
        }
        let (action, message) = policy::evaluate(spec, pod);
        self.fatal = self.fatal.take().or(message);
        // Do not count the most recently failed pod of a completion index yet, so that it keeps its finalizer and is
        // not deleted. Its replacement pod must first inherit the index's failure count from it.
        let waits = index.and_then(|index| self.last_failures.get(&index));
        if !is_finishing && waits.is_some_and(|last| uid(last) == uid(pod)) {
            return;
        }
        if action != Some(Action::Ignore) && (index.is_some() || !self.is_indexed) {
            self.uncounted_failed.insert(uid(pod));
        }
        self.counted.push(pod);
    }

    /// Determines which indexes have failed permanently, and which are waiting for a retry.
    fn count_indexes(
        &mut self,
        spec: &JobSpec,
        mut failed_indexes: Indexes,
        tracked: &[&'v Arc<Pod>],
        failed: &[&'v Arc<Pod>],
    ) {
        let limit = spec.backoff_limit_per_index.unwrap_or(0);
        for pod in failed {
            let (action, _) = policy::evaluate(spec, pod);
            let is_last = action != Some(Action::Ignore) && backoff::failures(pod) >= limit;
            if let Some(index) = index_of(pod, spec)
                && (is_last || action == Some(Action::FailIndex))
            {
                failed_indexes.insert(index);
            }
        }

        let succeeded = tracked.iter().filter(|pod| phase_of(pod) == "Succeeded");
        let done: BTreeSet<i64> = succeeded
            .chain(&self.active)
            .filter_map(|pod| index_of(pod, spec))
            .collect();
        for &pod in failed {
            let Some(index) = index_of(pod, spec) else {
                continue;
            };
            let is_done = done.contains(&index) || self.succeeded_indexes.contains(index);
            if is_done || failed_indexes.contains(index) {
                continue;
            }
            let last = self.last_failures.entry(index).or_insert(pod);
            if backoff::order(last) < backoff::order(pod) {
                *last = pod;
            }
        }
        self.failed_indexes = Some(failed_indexes);
    }

    /// Returns the number of the Job's succeeded pods, including those that are still listed in
    /// `uncountedTerminatedPods`. For an Indexed Job, returns the number of succeeded indexes.
    pub fn succeeded(&self) -> i64 {
        if self.is_indexed {
            return self.succeeded_indexes.count();
        }
        i64::from(self.succeeded) + self.uncounted_succeeded.len() as i64
    }

    pub fn failed(&self) -> i64 {
        i64::from(self.failed) + self.uncounted_failed.len() as i64
    }

    /// Returns true if the Job has no pod that is active, terminating, or terminated but not yet counted in the Job's
    /// status.
    pub fn is_settled(&self) -> bool {
        let uncounted_count = self.uncounted_succeeded.len() + self.uncounted_failed.len();
        let open = self.active.len() + self.terminating.len() + self.counted.len();
        uncounted_count + open == 0
    }

    /// Returns the Job's status with updated counts. Conditions and timestamps are copied from `old`.
    pub fn status(&self, old: &JobStatus) -> JobStatus {
        let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let succeeded = match self.is_indexed {
            true => i32::try_from(self.succeeded_indexes.count()).unwrap_or(i32::MAX),
            false => self.succeeded,
        };
        let list = |uids: &BTreeSet<String>| {
            (!uids.is_empty()).then(|| uids.iter().cloned().collect::<Vec<_>>())
        };
        let text = |indexes: &Indexes| indexes.to_string();
        JobStatus {
            active: encoding::nonzero(number(self.active.len())),
            ready: Some(number(
                self.active.iter().filter(|pod| is_ready(pod)).count(),
            )),
            terminating: Some(number(self.terminating.len())),
            succeeded: encoding::nonzero(succeeded),
            failed: encoding::nonzero(self.failed),
            completed_indexes: Some(text(&self.succeeded_indexes))
                .filter(|indexes| !indexes.is_empty()),
            failed_indexes: self.failed_indexes.as_ref().map(text),
            uncounted_terminated_pods: Some(UncountedTerminatedPods {
                succeeded: list(&self.uncounted_succeeded),
                failed: list(&self.uncounted_failed),
            }),
            ..old.clone()
        }
    }
}
