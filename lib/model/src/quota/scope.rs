//! ResourceQuota scopes, which select the pods or claims that a quota applies to.

use k8s_openapi::api::core::v1::{
    Container, PersistentVolumeClaim, PodAffinityTerm, PodSpec, ResourceQuotaSpec,
    ScopedResourceSelectorRequirement as Requirement,
};

use super::read;
use crate::pod_parts::PodParts;

/// The supported ResourceQuota scopes. Only `PriorityClass` and `VolumeAttributesClass` take values. The others are
/// boolean conditions on the pod.
pub const SCOPES: [&str; 7] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];

pub(super) fn has_any(spec: &ResourceQuotaSpec) -> bool {
    spec.scopes
        .as_ref()
        .is_some_and(|scopes| !scopes.is_empty())
        || selector_requirements(spec).next().is_some()
}

pub(super) fn matches_pod(spec: &ResourceQuotaSpec, pod: &dyn PodParts) -> bool {
    let Some(pod_spec) = pod.spec() else {
        return false;
    };
    all_requirements(spec, &|scope, operator, values| {
        in_scope(pod_spec, scope, operator, values)
    })
}

/// A claim that is being modified counts towards the quotas of both its old and its new class.
pub(super) fn matches_claim(spec: &ResourceQuotaSpec, claim: &PersistentVolumeClaim) -> bool {
    let status = claim.status.as_ref();
    let classes = [
        claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_attributes_class_name.as_ref()),
        status.and_then(|status| status.current_volume_attributes_class_name.as_ref()),
        status.and_then(|status| {
            status
                .modify_volume_status
                .as_ref()?
                .target_volume_attributes_class_name
                .as_ref()
        }),
    ];
    let classes: Vec<&String> = classes
        .into_iter()
        .flatten()
        .filter(|class| !class.is_empty())
        .collect();

    all_requirements(spec, &|scope, operator, values| {
        let matches = |class| class_matches(class, operator, values);
        scope == "VolumeAttributesClass"
            && match classes.is_empty() {
                true => matches(None),
                false => classes.iter().any(|class| matches(Some(class))),
            }
    })
}

/// Returns true if `is_met` accepts the scope, the operator and the values of each of the quota's requirements.
fn all_requirements(
    spec: &ResourceQuotaSpec,
    is_met: &dyn Fn(&str, &str, &[String]) -> bool,
) -> bool {
    let exists = |scope: &String| is_met(scope, "Exists", &[]);
    spec.scopes.iter().flatten().all(exists)
        && selector_requirements(spec).all(|requirement| {
            let values = requirement.values.as_deref().unwrap_or_default();
            is_met(&requirement.scope_name, &requirement.operator, values)
        })
}

fn class_matches(class: Option<&String>, operator: &str, values: &[String]) -> bool {
    let is_listed = class.is_some_and(|class| values.contains(class));
    match operator {
        "Exists" => class.is_some(),
        "DoesNotExist" => class.is_none(),
        "In" => is_listed,
        "NotIn" => !is_listed,
        _ => false,
    }
}

fn selector_requirements(spec: &ResourceQuotaSpec) -> impl Iterator<Item = &Requirement> {
    let selector = spec.scope_selector.as_ref();
    selector
        .and_then(|selector| selector.match_expressions.as_ref())
        .into_iter()
        .flatten()
}

fn in_scope(pod: &PodSpec, scope: &str, operator: &str, values: &[String]) -> bool {
    match scope {
        "Terminating" => pod.active_deadline_seconds.is_some(),
        "NotTerminating" => pod.active_deadline_seconds.is_none(),
        "BestEffort" => is_best_effort(pod),
        "NotBestEffort" => !is_best_effort(pod),
        "CrossNamespacePodAffinity" => has_cross_namespace_affinity(pod),
        "PriorityClass" => {
            let class = pod.priority_class_name.as_ref();
            class_matches(class.filter(|class| !class.is_empty()), operator, values)
        }
        _ => false,
    }
}

/// Returns true if the pod's QoS class is BestEffort: it has no CPU or memory requests or limits.
fn is_best_effort(pod: &PodSpec) -> bool {
    let has_resources = |resources: Option<&k8s_openapi::api::core::v1::ResourceRequirements>| {
        resources.is_some_and(|resources| {
            let lists = [resources.requests.as_ref(), resources.limits.as_ref()];
            lists.into_iter().any(|list| {
                let quantities = read(list);
                ["cpu", "memory"].iter().any(|name| {
                    quantities
                        .get(*name)
                        .is_some_and(|amount| !amount.is_zero())
                })
            })
        })
    };
    let container = |container: &Container| has_resources(container.resources.as_ref());
    !has_resources(pod.resources.as_ref())
        && !pod.containers.iter().any(container)
        && !pod.init_containers.iter().flatten().any(container)
}

/// Returns true if the pod has affinity or anti-affinity terms that refer to other namespaces.
fn has_cross_namespace_affinity(pod: &PodSpec) -> bool {
    let is_cross_namespace = |term: &PodAffinityTerm| {
        term.namespaces
            .as_ref()
            .is_some_and(|namespaces| !namespaces.is_empty())
            || term.namespace_selector.is_some()
    };
    let Some(affinity) = &pod.affinity else {
        return false;
    };
    let affinity_terms = affinity.pod_affinity.as_ref().map(|affinity| {
        (
            &affinity.required_during_scheduling_ignored_during_execution,
            &affinity.preferred_during_scheduling_ignored_during_execution,
        )
    });

    let anti_affinity_terms = affinity.pod_anti_affinity.as_ref().map(|affinity| {
        (
            &affinity.required_during_scheduling_ignored_during_execution,
            &affinity.preferred_during_scheduling_ignored_during_execution,
        )
    });
    affinity_terms
        .into_iter()
        .chain(anti_affinity_terms)
        .any(|(required, preferred)| {
            required.iter().flatten().any(is_cross_namespace)
                || preferred
                    .iter()
                    .flatten()
                    .any(|weighted| is_cross_namespace(&weighted.pod_affinity_term))
        })
}
