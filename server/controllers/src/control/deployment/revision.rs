//! Deployment revision history. Each ReplicaSet is one revision, numbered in its annotations.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::bounds::Bounds;
use crate::view::{Deployment, ReplicaSet};

pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
pub(super) const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
pub(super) const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";

/// Deployment annotations that are not copied to its ReplicaSets.
const ANNOTATIONS_TO_SKIP: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];

/// Maximum length of the revision history annotation, as in Kubernetes. The oldest revisions are dropped first.
const MAX_HISTORY_CHARACTERS: usize = 2000;

pub(super) fn annotation<'a>(metadata: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

pub(super) fn integer_annotation(metadata: &ObjectMeta, name: &str) -> Option<i64> {
    annotation(metadata, name)?.parse().ok()
}

/// Returns the next revision number: one more than the highest revision among the old ReplicaSets.
pub(super) fn next_revision(old: &[ReplicaSet]) -> i64 {
    old.iter()
        .filter_map(|set| integer_annotation(&set.metadata, REVISION))
        .max()
        .unwrap_or(0)
        + 1
}

fn annotations(set: &mut ReplicaSet) -> &mut BTreeMap<String, String> {
    set.metadata.annotations.get_or_insert_default()
}

/// Annotates a ReplicaSet with the Deployment's size at the time that the ReplicaSet was last scaled. The annotations
/// are used for proportional scaling, and to distinguish a scaling event from a rollout.
pub(super) fn set_replicas_annotations(set: &mut ReplicaSet, bounds: &Bounds) {
    let annotations = annotations(set);
    annotations.insert(DESIRED_REPLICAS.to_owned(), bounds.replicas.to_string());
    annotations.insert(MAX_REPLICAS.to_owned(), bounds.max_total().to_string());
}

/// Sets the revision of the new ReplicaSet and copies the Deployment's annotations to it.
pub(super) fn annotate_newest(set: &mut ReplicaSet, deployment: &Deployment, revision: i64) {
    let annotations = annotations(set);
    for (name, value) in deployment.metadata.annotations.iter().flatten() {
        if !ANNOTATIONS_TO_SKIP.contains(&name.as_str()) {
            annotations.insert(name.clone(), value.clone());
        }
    }
    let old = annotations.get(REVISION).cloned();
    let old_number = old.as_ref().and_then(|old| old.parse::<i64>().ok());
    if old_number.unwrap_or(0) >= revision {
        return;
    }
    annotations.insert(REVISION.to_owned(), revision.to_string());
    let Some(old) = old else {
        return;
    };
    let mut history: Vec<String> = annotations
        .get(REVISION_HISTORY)
        .filter(|history| !history.is_empty())
        .map(|history| history.split(',').map(str::to_owned).collect())
        .unwrap_or_default();
    history.push(old);
    while history
        .iter()
        .map(|revision| revision.len() + 1)
        .sum::<usize>()
        > MAX_HISTORY_CHARACTERS
    {
        history.remove(0);
    }
    annotations.insert(REVISION_HISTORY.to_owned(), history.join(","));
}
