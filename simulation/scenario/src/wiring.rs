//! Checks the references between the objects of the manifests, and lists what the simulation cannot check.
//!
//! The input is rarely the whole cluster. A reference is a mistake only if nothing outside the input is likely to satisfy
//! it, and otherwise an assumption.

mod listeners;
mod mounts;
mod pods;
mod policies;
mod routes;
mod services;
mod start_order;
mod stateful;
#[cfg(test)]
mod tests;
mod webhooks;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use trireme_model::meta;

use crate::finding::StaticFindings;
use crate::inference::dependencies;
use crate::manifests::{BackendPort, stand_in_claim};
use crate::{InputError, Manifests, Rule, Scenario, Workload};

/// The inputs and the output of the checks.
struct Checker<'a> {
    manifests: &'a Manifests,
    scenario: &'a Scenario,
    findings: &'a mut StaticFindings,
    /// True if an operator may create the objects that the input lacks.
    has_operator: bool,
    /// The ports to which routes refer, by the Service's ID.
    routed_ports: BTreeMap<String, Vec<BackendPort<'a>>>,
    /// The IDs of the ConfigMaps that several workloads read.
    shared_config: BTreeSet<String>,
}

/// Runs all checks. The scenario's applications and load must be complete.
pub(crate) fn check(manifests: &Manifests, scenario: &Scenario, findings: &mut StaticFindings) {
    let mut routed_ports: BTreeMap<String, Vec<BackendPort>> = BTreeMap::new();
    for backend in manifests.rules().into_iter().flat_map(|rule| rule.backends) {
        routed_ports
            .entry(backend.service)
            .or_default()
            .extend(backend.port);
    }

    let mut checker = Checker {
        routed_ports,
        shared_config: dependencies::shared_config_maps(manifests),
        manifests,
        scenario,
        findings,
        has_operator: manifests.has_custom_resources(),
    };
    for service in manifests.all() {
        checker.check_service(service);
    }
    for workload in manifests.pod_owners().filter(Workload::has_replicas) {
        checker.check_pods(&workload);
        checker.check_start_order(&workload);
        checker.check_bind_addresses(&workload);
        checker.check_state(&workload);
    }
    checker.check_routes();
    checker.check_policies();
}

/// Reports the missing objects without which pods cannot be created, and adds stand-ins so that the run can continue.
pub(crate) fn add_stand_ins(
    manifests: &mut Manifests,
    findings: &mut StaticFindings,
) -> Result<(), InputError> {
    let mut stand_ins: Vec<Value> = Vec::new();
    for workload in manifests.pod_owners() {
        let pod_spec = workload.pod_spec();
        let mut require = |field: &str, name: &str, mut stand_in: Value| {
            let kind = meta::kind(&stand_in);
            // Classes belong to the cluster, and not to an application.
            let is_class = kind.ends_with("Class");
            let namespace = if is_class { "" } else { workload.namespace() };
            if !name.is_empty()
                && manifests
                    .object(kind, &manifests.id_in(namespace, name))
                    .is_none()
            {
                let path = workload.pod_field(field);
                findings
                    .mistake(Rule::MissingObject, workload.object, &path)
                    .unless(is_class || manifests.snapshot_of.is_some())
                    .because(format!(
                        "The {kind} {name} is not in the input. Without it, no pod runs."
                    ))
                    .suggest("Correct the name, or add the object to the input.");
                stand_in["metadata"] = json!({"name": name, "namespace": namespace});
                stand_ins.push(stand_in);
            }
        };

        let account = pod_spec
            .service_account_name
            .as_deref()
            .or(pod_spec.service_account.as_deref())
            .unwrap_or_default();
        if account != "default" {
            require(
                "serviceAccountName",
                account,
                json!({"apiVersion": "v1", "kind": "ServiceAccount"}),
            );
        }
        let priority = pod_spec.priority_class_name.as_deref().unwrap_or_default();
        if !priority.starts_with("system-") {
            require(
                "priorityClassName",
                priority,
                json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "value": 0}),
            );
        }
        let runtime =
            json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "handler": "runc"});
        require(
            "runtimeClassName",
            pod_spec.runtime_class_name.as_deref().unwrap_or_default(),
            runtime,
        );

        for (index, volume) in workload.volumes().iter().enumerate() {
            let mut templates = workload.claim_templates().iter();
            if let Some(source) = &volume.persistent_volume_claim
                && templates.all(|template| template.metadata.name.as_ref() != Some(&volume.name))
            {
                let field = format!("volumes[{index}].persistentVolumeClaim.claimName");
                require(&field, &source.claim_name, stand_in_claim());
            }
        }
    }
    stand_ins
        .into_iter()
        .try_for_each(|object| manifests.add_stand_in(object))
}

/// Formats port numbers or names for a message.
fn list(values: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    texts.join(", ")
}
