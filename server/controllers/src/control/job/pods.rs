//! Creates and deletes a Job's pods to maintain its parallelism, and assigns completion indexes.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector};
use trireme_reconcile::Plan;

use super::tally::{COMPLETION_INDEX, Tally, index_of, is_indexed, replaces_failed_only};
use super::{NAME, TRACKING_FINALIZER, backoff, is_tracked, policy};
use crate::control::pod_control::{NameGenerator, Parent, slow_start_wave, without_finalizer};
use crate::control::replicas::{BURST_REPLICAS, pods_to_delete};
use crate::pod::{Pod, finished_at};
use crate::view::View;

const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";

pub(super) fn manage(
    view: &View,
    parent: &Parent<'_>,
    spec: &JobSpec,
    tally: &Tally<'_>,
    seed: u64,
    wave: u32,
    plan: &mut Plan,
) {
    let active = tally.active.len();
    let desired = match spec.suspend {
        Some(true) => 0,
        _ => desired_active(spec, tally),
    };
    let surplus = excess_pods(view, parent, spec, tally, active.saturating_sub(desired));
    if !surplus.is_empty() {
        for pod in surplus.into_iter().take(BURST_REPLICAS) {
            // Remove the Job's tracking finalizer from an excess pod before deleting the pod, so that the deletion is
            // not counted as a failure.
            let delete_reason = "the Job has too many active pods".to_owned();
            if is_tracked(&pod.metadata) {
                plan.push(
                    without_finalizer(NAME, delete_reason.clone(), pod, TRACKING_FINALIZER)
                        .in_wave(wave),
                );
            }
            plan.push(parent.delete(delete_reason, pod).in_wave(wave + 1));
        }
        return;
    }

    let terminating = match replaces_failed_only(spec) {
        true => tally.terminating.len(),
        false => 0,
    };
    let missing = desired
        .saturating_sub(active + terminating)
        .min(BURST_REPLICAS);
    if missing == 0 {
        return;
    }

    if spec.backoff_limit_per_index.is_none()
        && let Some(wait) = backoff::remaining_for_job(&tally.pods, view.now())
    {
        plan.requeue(wait);
        return;
    }

    let indexes: Vec<Option<i64>> = match is_indexed(spec) {
        true => pending_indexes(view, spec, tally, missing, plan)
            .into_iter()
            .map(Some)
            .collect(),
        false => vec![None; missing],
    };
    let mut names = NameGenerator::new(view, parent, seed);
    let reason = format!("Job {} needs {missing} more pods", parent.name());
    for (number, index) in indexes.into_iter().enumerate() {
        let mut pod = parent.pod(Some(&spec.template));
        let finalizers = pod.metadata.finalizers.get_or_insert_default();
        if !finalizers.iter().any(|one| one == TRACKING_FINALIZER) {
            finalizers.push(TRACKING_FINALIZER.to_owned());
        }
        let base = match index {
            Some(index) => {
                let last = tally.last_failures.get(&index).copied();
                set_completion_index(&mut pod, parent.name(), index, spec, last);
                format!("{}-{index}", parent.name())
            }
            None => parent.name().to_owned(),
        };
        names.assign(&mut pod, &base);
        let wave = wave + slow_start_wave(number);
        plan.push(parent.create(reason.clone(), &pod).in_wave(wave));
    }
}

/// Returns the desired number of active pods: `parallelism`, capped at the remaining completions.
fn desired_active(spec: &JobSpec, tally: &Tally<'_>) -> usize {
    let parallelism = i64::from(spec.parallelism.unwrap_or(1));
    let desired = match spec.completions {
        Some(completions) => {
            let failed_indexes = tally
                .failed_indexes
                .as_ref()
                .map_or(0, |indexes| indexes.count());
            (i64::from(completions) - tally.succeeded() - failed_indexes).min(parallelism)
        }
        // Without `completions`, the first success stops new pods from being created. Running pods may finish.
        None if tally.succeeded() > 0 => tally.active.len() as i64,
        None => parallelism,
    };
    usize::try_from(desired).unwrap_or(0)
}

/// Returns the pods to delete: all pods with a duplicate or invalid completion index, plus further pods until the
/// result contains at least `min_count` pods.
fn excess_pods<'v>(
    view: &View,
    parent: &Parent<'_>,
    spec: &JobSpec,
    tally: &Tally<'v>,
    min_count: usize,
) -> Vec<&'v Arc<Pod>> {
    let mut surplus = Vec::new();
    let mut rest = tally.active.clone();
    if is_indexed(spec) {
        let mut used_indexes = BTreeSet::new();
        (rest, surplus) = rest
            .into_iter()
            .partition(|pod| index_of(pod, spec).is_some_and(|index| used_indexes.insert(index)));
    }
    let more = min_count.saturating_sub(surplus.len());
    if more > 0 {
        surplus.extend(pods_to_delete(view, parent.metadata, rest, more));
    }
    surplus
}

/// Returns up to `count` completion indexes of an Indexed Job that need a pod, lowest first. An index needs a pod if it
/// is not running, not finished and not in backoff.
fn pending_indexes(
    view: &View,
    spec: &JobSpec,
    tally: &Tally<'_>,
    count: usize,
    plan: &mut Plan,
) -> Vec<i64> {
    let mut used_indexes = tally.succeeded_indexes.clone();
    if let Some(failed_indexes) = &tally.failed_indexes {
        used_indexes.extend(failed_indexes);
    }
    let mut busy: Vec<&Arc<Pod>> = tally.active.clone();
    if replaces_failed_only(spec) {
        busy.extend(&tally.terminating);
    }
    for index in busy.into_iter().filter_map(|pod| index_of(pod, spec)) {
        used_indexes.insert(index);
    }

    let first = used_indexes.missing(spec.completions.unwrap_or(0).into());
    let mut due = Vec::new();
    for index in first.take(count) {
        let last = tally.last_failures.get(&index);
        let wait = last.and_then(|last| {
            let count = backoff::failures(last) + backoff::ignored(last) + 1;
            backoff::remaining(count, finished_at(last), view.now())
        });
        match wait {
            Some(wait) => plan.requeue(wait),
            None => due.push(index),
        }
    }
    due
}

/// Exposes the completion index to a pod through a label, an annotation, its hostname and an environment variable.
fn set_completion_index(
    pod: &mut Pod,
    job: &str,
    index: i64,
    spec: &JobSpec,
    last: Option<&Arc<Pod>>,
) {
    let text = index.to_string();
    let labels = pod.labels_mut();
    labels.insert(COMPLETION_INDEX.to_owned(), text.clone());
    let annotations = pod.annotations_mut();
    annotations.insert(COMPLETION_INDEX.to_owned(), text);
    if spec.backoff_limit_per_index.is_some() {
        let ignores =
            |last: &Arc<Pod>| policy::evaluate(spec, last).0 == Some(policy::Action::Ignore);
        let ignored = last.map_or(0, |last| backoff::ignored(last) + i32::from(ignores(last)));
        let counted = last.map_or(0, |last| {
            backoff::failures(last) + i32::from(!ignores(last))
        });
        annotations.insert(
            backoff::FAILURE_COUNT_ANNOTATION.to_owned(),
            counted.to_string(),
        );
        if ignored > 0 {
            annotations.insert(
                backoff::IGNORED_FAILURE_COUNT_ANNOTATION.to_owned(),
                ignored.to_string(),
            );
        }
    }

    let Some(pod_spec) = pod.spec_mut() else {
        return;
    };
    pod_spec.hostname = Some(format!("{job}-{index}"));
    let init = pod_spec.init_containers.iter_mut().flatten();
    for container in init.chain(&mut pod_spec.containers) {
        let variables = container.env.get_or_insert_default();
        if variables
            .iter()
            .any(|variable| variable.name == INDEX_VARIABLE)
        {
            continue;
        }
        variables.push(EnvVar {
            name: INDEX_VARIABLE.to_owned(),
            value: None,
            value_from: Some(EnvVarSource {
                field_ref: Some(ObjectFieldSelector {
                    api_version: Some("v1".to_owned()),
                    field_path: format!("metadata.labels['{COMPLETION_INDEX}']"),
                }),
                ..EnvVarSource::default()
            }),
        });
    }
}
