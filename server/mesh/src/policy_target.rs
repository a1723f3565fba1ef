//! Selects the security and Telemetry policies that apply to a workload, by label selector or by target reference.

use trireme_model::istio::{Object, Targeted};
use trireme_reconcile::ObjectKey;

use crate::gateway::api::ManagedGateway;
use crate::view::{Typed, View, in_namespace, selects};
use crate::workload::Workload;

/// Returns the policies in `objects` whose selector or target references apply to `workload`. Only the Istio root
/// namespace and the workload's own namespace are searched.
pub fn targeting<'a, S: Default + Targeted>(
    view: &View,
    objects: &'a Typed<Object<S>>,
    workload: &Workload,
) -> Vec<&'a Object<S>> {
    let mut candidates: Vec<_> = in_namespace(objects, &view.mesh.root_namespace).collect();
    if workload.namespace != view.mesh.root_namespace {
        candidates.extend(in_namespace(objects, &workload.namespace));
    }
    candidates.retain(|policy| match policy.spec.targets().as_slice() {
        [] => policy
            .spec
            .labels()
            .is_none_or(|labels| selects(labels, &workload.labels)),
        targets => targets.iter().any(|target| {
            let gateway =
                ManagedGateway::lookup(view, &ObjectKey::new(policy.namespace(), &target.name));
            gateway.is_some_and(|gateway| gateway.is_run_by(view, workload))
        }),
    });
    candidates
}
