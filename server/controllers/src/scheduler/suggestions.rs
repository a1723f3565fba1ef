//! Suggestions for an unschedulable pod: missing PVCs or PVs, and the pods that it would have to preempt.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use trireme_reconcile::ObjectKey;

use super::cluster::Cluster;
use super::preemption::{self, PreemptedPods};
use super::priority;
use crate::pod::Pod;
use crate::references::claims_of;
use crate::storage::{
    NO_PROVISIONER, bound_volume, candidates, class_name, class_of, default_class, requested,
    waits_for_consumer,
};
use crate::view::View;

pub(super) fn suggest<'a>(
    cluster: &mut Cluster<'a>,
    pod: &Arc<Pod>,
    preempted: &PreemptedPods<'a>,
) -> Vec<String> {
    let view = cluster.view;
    let mut help: Vec<String> = claims_of(pod)
        .filter_map(|(key, ephemeral)| match view.claim(&key) {
            None if ephemeral => None,
            None => Some(format!("create PersistentVolumeClaim {key}")),
            Some(claim) => volume_suggestion(view, &key, claim),
        })
        .collect();
    help.extend(preemption_suggestion(cluster, pod, preempted));
    help
}

/// Returns a suggestion for a PVC that cannot get a volume yet.
fn volume_suggestion(
    view: &View,
    key: &ObjectKey,
    claim: &PersistentVolumeClaim,
) -> Option<String> {
    if bound_volume(claim).is_some() || !candidates(view, claim).is_empty() {
        return None;
    }
    let size = requested(claim).and_then(|amounts| amounts.get("storage"));
    let size = size.map_or("any size", |size| size.0.as_str());
    let manual = |class: &str| {
        format!(
            "claim {key} needs an available volume of {size}{class}; create a matching PersistentVolume"
        )
    };
    match (class_name(claim), class_of(view, claim)) {
        (None, _) if default_class(view).is_none() => Some(format!(
            "claim {key} has no storage class, and there is no default StorageClass"
        )),
        (None, _) => None,
        (Some(""), _) => Some(manual(" without a storage class")),
        (Some(name), None) => Some(format!(
            "claim {key} uses StorageClass {name}, which does not exist"
        )),
        (Some(name), Some(class)) if class.provisioner == NO_PROVISIONER => {
            Some(manual(&format!(" with storage class {name}")))
        }
        (_, Some(class)) if waits_for_consumer(class) => None,
        (_, Some(class)) => {
            let provisioner = &class.provisioner;
            Some(format!(
                "claim {key} is waiting for {provisioner} to provision a volume"
            ))
        }
    }
}

/// Returns a hint for an unschedulable pod that names the pods it would have to preempt in order to fit. The victims
/// are those of the cheapest preemption if the pod had the highest possible priority.
fn preemption_suggestion<'a>(
    cluster: &mut Cluster<'a>,
    pod: &Arc<Pod>,
    preempted: &PreemptedPods<'a>,
) -> Option<String> {
    let mut first = Pod::clone(pod);
    let spec = first.spec_mut()?;
    spec.priority = Some(i32::MAX);
    spec.preemption_policy = None;
    let candidate = preemption::find(cluster, &Arc::new(first), preempted)?;
    let highest = candidate
        .victims
        .iter()
        .map(|victim| priority(victim))
        .max()?;
    let node = cluster.nodes[candidate.node].name;
    let names = names(&candidate.victims);
    Some(format!(
        "the pod would fit on {node} by preempting {names}, which requires a priority above {highest}"
    ))
}

fn names(pods: &[&Arc<Pod>]) -> String {
    let names = pods
        .iter()
        .map(|pod| ObjectKey::of(&pod.metadata).to_string());
    names.collect::<Vec<_>>().join(" and ")
}

/// Describes the preemption that will make the pod fit on a node.
pub(super) fn describe_preemption(node: &str, victims: &[&Arc<Pod>]) -> String {
    match victims {
        [] => format!("the pod will fit on {node} once its terminating pods have exited"),
        _ => format!(
            "the pod will fit on {node} after preempting {}",
            names(victims)
        ),
    }
}
