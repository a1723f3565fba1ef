//! The scale target of an HPA: a built-in workload, or a custom resource with a `scale` subresource.

use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::CrossVersionObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement, ObjectMeta,
};
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::selector::{self, Operator};
use trireme_reconcile::ObjectKey;

use super::error::{InvalidSelector, TargetError};
use crate::labels::{Labels, selects};
use crate::pod::Pod;
use crate::view::{Object, View};

/// The workload that an HPA scales.
pub(super) struct Target {
    pub kind: Kind,
    pub metadata: ObjectMeta,
    pub replicas: i32,
    /// Without a valid selector, an HPA only enforces its minimum and maximum.
    pub selector: Result<LabelSelector, InvalidSelector>,
}

impl Target {
    pub fn find(
        view: &View,
        namespace: &str,
        reference: &CrossVersionObjectReference,
    ) -> Result<Target, TargetError> {
        let kind = cached_kind(view.kinds(), reference)?;
        if kind.subresource("scale").is_none() {
            return Err(TargetError::NotScalable {
                resource: kind.group_resource(),
            });
        }

        view.get(kind, &ObjectKey::new(namespace, &reference.name))
            .and_then(|object| Target::of(kind, &object))
            .ok_or_else(|| TargetError::NotFound {
                resource: kind.group_resource(),
                name: reference.name.clone(),
            })
    }

    fn of(kind: &Kind, object: &Object) -> Option<Target> {
        let (replicas, selector) = match object {
            Object::Deployment(deployment) => {
                let spec = deployment.spec.as_ref()?;
                (spec.replicas, Ok(spec.selector.clone()))
            }
            Object::ReplicaSet(set) => {
                let spec = set.spec.as_ref()?;
                (spec.replicas, Ok(spec.selector.clone()))
            }
            Object::StatefulSet(set) => {
                let spec = set.spec.as_ref()?;
                (spec.replicas, Ok(spec.selector.clone()))
            }
            Object::ReplicationController(controller) => {
                let spec = controller.spec.as_ref()?;
                let labels = LabelSelector {
                    match_labels: spec.selector.clone(),
                    match_expressions: None,
                };
                (spec.replicas, Ok(labels))
            }
            Object::Other(other) => {
                let scale = other.scale.as_ref()?;
                (Some(scale.replicas), parse_selector(&scale.selector))
            }
            _ => return None,
        };
        Some(Target {
            kind: kind.clone(),
            metadata: object.metadata().clone(),
            replicas: replicas.unwrap_or(1),
            selector,
        })
    }
}

pub(super) fn selected_pods(
    view: &View,
    namespace: &str,
    selector: &LabelSelector,
) -> Vec<Arc<Pod>> {
    let none = Labels::new();
    let labels = selector.match_labels.as_ref().unwrap_or(&none);
    let pods = view.pods_labelled(namespace, labels).into_iter();
    let selected = pods.filter(|pod| selects(selector, pod.labels()));
    selected.cloned().collect()
}

/// Returns the version of the referenced kind that the view caches (see [`Kinds::watchable`]). As in Kubernetes, the
/// version in the reference is ignored.
fn cached_kind<'a>(
    kinds: &'a Kinds,
    reference: &CrossVersionObjectReference,
) -> Result<&'a Kind, TargetError> {
    let api_version = reference.api_version.as_deref().unwrap_or_default();
    let (group, _) = api_version.split_once('/').unwrap_or_default();
    let any_version = format!("{group}/");
    let Some(preferred) = kinds.find_kind(&any_version, &reference.kind) else {
        return Err(TargetError::UnknownKind {
            kind: reference.kind.clone(),
            group: group.to_owned(),
        });
    };
    let stored = kinds.find(group, preferred.stored().version(), preferred.plural());
    Ok(stored.unwrap_or(preferred))
}

/// Parses the `status.selector` of a Scale. Equalities become `matchLabels`, which the view's label index can look up.
fn parse_selector(text: &str) -> Result<LabelSelector, InvalidSelector> {
    let parsed = selector::LabelSelector::parse(text)?;
    if parsed.is_everything() {
        return Err(InvalidSelector::Missing);
    }

    let mut labels = Labels::new();
    let mut expressions = Vec::new();
    for requirement in parsed.requirements() {
        let key = requirement.key.clone();
        let values: Vec<String> = requirement.values.iter().cloned().collect();
        let operator = match requirement.operator {
            Operator::Equals | Operator::DoubleEquals | Operator::In => "In",
            Operator::NotEquals | Operator::NotIn => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            Operator::GreaterThan | Operator::LessThan => return Err(InvalidSelector::Comparison),
        };
        match values.as_slice() {
            [value] if operator == "In" && !labels.contains_key(&key) => {
                labels.insert(key, value.clone());
            }
            _ => expressions.push(LabelSelectorRequirement {
                key,
                operator: operator.to_owned(),
                values: Some(values),
            }),
        }
    }
    Ok(LabelSelector {
        match_labels: Some(labels),
        match_expressions: Some(expressions),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsed_selector_matches_like_the_query_string() {
        let terms = [
            "a=1",
            "a==2",
            "a!=1",
            "a in (1,2)",
            "a notin (2)",
            "a",
            "!a",
            "b=1",
        ];
        let pairs = terms.map(|first| terms.map(|second| format!("{first},{second}")));
        for text in pairs.as_flattened() {
            let expected = selector::LabelSelector::parse(text).unwrap();
            let parsed = parse_selector(text).unwrap();
            for (name, value) in [("a", "1"), ("a", "2"), ("b", "1")] {
                let labels = Labels::from([(name.to_owned(), value.to_owned())]);
                assert_eq!(
                    selects(&parsed, Some(&labels)),
                    expected.matches(&labels),
                    "{text}"
                );
            }
        }
    }
}
