//! A pod's inter-pod affinity and anti-affinity terms, and the pods that each term selects.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PodAffinityTerm;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement;

use super::tally::Scope;
use crate::labels::{match_nothing, selects};
use crate::pod::Pod;
use crate::view::View;

pub(super) fn scope(view: &View, pod: &Pod, term: &PodAffinityTerm) -> Scope {
    let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
    if let Some(selector) = &term.namespace_selector {
        let picked = view
            .objects
            .namespaces
            .values()
            .filter(|namespace| selects(selector, namespace.metadata.labels.as_ref()));
        namespaces.extend(picked.filter_map(|namespace| namespace.metadata.name.clone()));
    } else if namespaces.is_empty() {
        namespaces.extend(pod.metadata.namespace.clone());
    }

    let mut selector = term.label_selector.clone().unwrap_or_else(match_nothing);
    let label_value = |key: &str| pod.label(key).map(str::to_owned);
    let mut expressions = selector.match_expressions.take().unwrap_or_default();
    let keys = [
        (&term.match_label_keys, "In"),
        (&term.mismatch_label_keys, "NotIn"),
    ];
    // The API server merges the keys into the selector, except in static pods and in those of release 0.2.0 and earlier.
    for (keys, operator) in keys {
        for key in keys.iter().flatten() {
            let is_merged = expressions
                .iter()
                .any(|expression| expression.key == *key && expression.operator == operator);
            if let Some(value) = label_value(key).filter(|_| !is_merged) {
                expressions.push(LabelSelectorRequirement {
                    key: key.clone(),
                    operator: operator.to_owned(),
                    values: Some(vec![value]),
                });
            }
        }
    }

    selector.match_expressions = Some(expressions).filter(|expressions| !expressions.is_empty());
    Scope {
        namespaces: namespaces.into_iter().collect(),
        selector,
    }
}

pub(super) fn required_anti_affinity_terms(pod: &Pod) -> &[PodAffinityTerm] {
    pod.spec
        .as_deref()
        .and_then(|spec| spec.affinity.as_ref())
        .and_then(|affinity| affinity.pod_anti_affinity.as_ref())
        .and_then(|anti| {
            anti.required_during_scheduling_ignored_during_execution
                .as_deref()
        })
        .unwrap_or_default()
}

/// Returns the pod's required affinity terms.
pub(super) fn required_affinity_terms(pod: &Pod) -> &[PodAffinityTerm] {
    pod.spec
        .as_deref()
        .and_then(|spec| spec.affinity.as_ref())
        .and_then(|affinity| affinity.pod_affinity.as_ref())
        .and_then(|pod_affinity| {
            pod_affinity
                .required_during_scheduling_ignored_during_execution
                .as_deref()
        })
        .unwrap_or_default()
}

/// Returns the pod's preferred terms with their weights, which are negative for anti-affinity.
pub(super) fn preferred_terms(pod: &Pod) -> Vec<(i64, &PodAffinityTerm)> {
    let mut terms = Vec::new();
    let Some(affinity) = pod.spec.as_deref().and_then(|spec| spec.affinity.as_ref()) else {
        return terms;
    };
    if let Some(pod_affinity) = affinity.pod_affinity.as_ref() {
        let preferred = pod_affinity
            .preferred_during_scheduling_ignored_during_execution
            .iter()
            .flatten();
        terms.extend(
            preferred.map(|weighted| (i64::from(weighted.weight), &weighted.pod_affinity_term)),
        );
    }
    if let Some(pod_anti_affinity) = affinity.pod_anti_affinity.as_ref() {
        let preferred = pod_anti_affinity
            .preferred_during_scheduling_ignored_during_execution
            .iter()
            .flatten();
        terms.extend(
            preferred.map(|weighted| (-i64::from(weighted.weight), &weighted.pod_affinity_term)),
        );
    }
    terms
}

/// Returns true if the pod has any pod affinity or anti-affinity term.
pub(super) fn has_affinity_terms(pod: &Pod) -> bool {
    let required = [
        required_anti_affinity_terms(pod),
        required_affinity_terms(pod),
    ];
    required.iter().any(|terms| !terms.is_empty()) || !preferred_terms(pod).is_empty()
}
