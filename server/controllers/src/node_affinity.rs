//! Matches `nodeSelector` and node affinity against nodes, for the scheduler's `NodeAffinity` plugin, DaemonSets and
//! PVs.

use k8s_openapi::api::core::v1::{
    Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec,
};
use trireme_model::scheduler::Scheduler;

fn requirement_matches(requirement: &NodeSelectorRequirement, actual: Option<&str>) -> bool {
    let values = || requirement.values.iter().flatten();
    let listed = |actual: &str| values().any(|value| value == actual);
    let compare = |expected: std::cmp::Ordering| {
        let actual = actual.and_then(|actual| actual.parse::<i64>().ok());
        let bound = values().next().and_then(|value| value.parse::<i64>().ok());
        actual
            .zip(bound)
            .is_some_and(|(actual, bound)| actual.cmp(&bound) == expected)
    };
    match requirement.operator.as_str() {
        "In" => actual.is_some_and(listed),
        "NotIn" => !actual.is_some_and(listed),
        "Exists" => actual.is_some(),
        "DoesNotExist" => actual.is_none(),
        "Gt" => compare(std::cmp::Ordering::Greater),
        "Lt" => compare(std::cmp::Ordering::Less),
        _ => false,
    }
}

/// Returns the requirements of a term that the node does not meet, each with the node's actual value.
fn unmet<'a>(
    term: &'a NodeSelectorTerm,
    node: &'a Node,
) -> impl Iterator<Item = (&'a NodeSelectorRequirement, Option<&'a str>)> {
    let labels = node.metadata.labels.as_ref();
    let name = node.metadata.name.as_deref();
    let expressions = term.match_expressions.iter().flatten();
    let fields = term.match_fields.iter().flatten();
    expressions
        .map(move |requirement| {
            (
                requirement,
                labels.and_then(|labels| labels.get(&requirement.key)),
            )
        })
        .map(|(requirement, actual)| (requirement, actual.map(String::as_str)))
        .filter(|(requirement, actual)| !requirement_matches(requirement, *actual))
        .chain(
            fields
                .filter(move |field| {
                    field.key != "metadata.name" || !requirement_matches(field, name)
                })
                .map(move |field| (field, name)),
        )
}

/// Returns true if the node matches the term. A term without requirements matches nothing.
pub(crate) fn term_matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    unmet(term, node).next().is_none()
}

fn affinity(spec: &PodSpec) -> Option<&NodeAffinity> {
    spec.affinity.as_ref()?.node_affinity.as_ref()
}

fn required(affinity: Option<&NodeAffinity>) -> Option<&NodeSelector> {
    let required = &affinity?.required_during_scheduling_ignored_during_execution;
    required.as_ref()
}

pub(crate) fn selector_matches(selector: &NodeSelector, node: &Node) -> bool {
    let mut terms = selector.node_selector_terms.iter();
    terms.any(|term| term_matches(term, node))
}

/// Returns true if the node matches the scheduler profile's required `addedAffinity`.
pub(crate) fn is_allowed_by(scheduler: &Scheduler, node: &Node) -> bool {
    required(scheduler.added_affinity.as_ref())
        .is_none_or(|selector| selector_matches(selector, node))
}

/// Returns true if the pod has a node selector or required node affinity.
pub(crate) fn has_requirements(spec: &PodSpec) -> bool {
    let selector = spec.node_selector.as_ref();
    selector.is_some_and(|selector| !selector.is_empty()) || required(affinity(spec)).is_some()
}

/// Returns true if the node matches the pod's `nodeSelector` and required node affinity.
pub(crate) fn allows(spec: &PodSpec, node: &Node) -> bool {
    // Fast path: most pods have neither a node selector nor required node affinity.
    if !has_requirements(spec) {
        return true;
    }
    unmet_labels(spec, node).next().is_none()
        && required(affinity(spec)).is_none_or(|selector| selector_matches(selector, node))
}

/// Returns the entries of the pod's `nodeSelector` that the node does not match.
fn unmet_labels<'a>(
    spec: &'a PodSpec,
    node: &'a Node,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    let labels = node.metadata.labels.as_ref();
    let expected = spec.node_selector.iter().flatten();
    expected
        .filter(move |(name, value)| labels.and_then(|labels| labels.get(*name)) != Some(*value))
}

/// Describes the parts of the pod's node selector and required node affinity that the node does not match. Node
/// selector terms are joined with "or", because matching any one of them would be enough.
pub(crate) fn detail(spec: &PodSpec, node: &Node) -> String {
    let labels = node.metadata.labels.as_ref();
    let has = |actual: Option<&str>| {
        actual.map_or(String::new(), |actual| format!(", node has {actual}"))
    };
    let mut mismatches: Vec<String> = unmet_labels(spec, node)
        .map(|(name, value)| {
            let actual = labels.and_then(|labels| labels.get(name));
            format!("requires {name}={value}{}", has(actual.map(String::as_str)))
        })
        .collect();
    let terms = required(affinity(spec)).map_or(&[][..], |selector| &selector.node_selector_terms);
    if !terms.iter().any(|term| term_matches(term, node)) {
        let term = |term: &NodeSelectorTerm| {
            let unmet = unmet(term, node).map(|(requirement, actual)| {
                let values = requirement.values.as_deref().unwrap_or_default().join(", ");
                let expected = format!("{} {} {values}", requirement.key, requirement.operator);
                format!("requires {}{}", expected.trim_end(), has(actual))
            });
            unmet.collect::<Vec<_>>().join(" and ")
        };
        let terms: Vec<String> = terms
            .iter()
            .map(term)
            .filter(|description| !description.is_empty())
            .collect();
        mismatches.extend((!terms.is_empty()).then(|| terms.join(", or ")));
    }
    mismatches.join("; ")
}

/// Returns the total weight of the preferred terms that match the node, from both the pod and the scheduler profile.
pub(crate) fn preference(spec: &PodSpec, scheduler: &Scheduler, node: &Node) -> i64 {
    [affinity(spec), scheduler.added_affinity.as_ref()]
        .into_iter()
        .flatten()
        .flat_map(|affinity| {
            affinity
                .preferred_during_scheduling_ignored_during_execution
                .iter()
                .flatten()
        })
        .filter(|preferred| term_matches(&preferred.preference, node))
        .map(|preferred| i64::from(preferred.weight))
        .sum()
}

/// Returns true if the pod or the scheduler profile has a preferred term.
pub(crate) fn has_preferences(spec: &PodSpec, scheduler: &Scheduler) -> bool {
    let all = [affinity(spec), scheduler.added_affinity.as_ref()];
    all.into_iter().flatten().any(|affinity| {
        let preferred = &affinity.preferred_during_scheduling_ignored_during_execution;
        preferred.as_ref().is_some_and(|terms| !terms.is_empty())
    })
}
