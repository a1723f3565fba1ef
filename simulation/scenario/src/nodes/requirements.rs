//! The default nodes, which get the labels and the extended resources that the manifests require.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{NodeSelector, PersistentVolumeSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::Value;
use trireme_model::meta;

use super::{HOSTNAME_LABEL, NodeGroup, node_objects};
use crate::finding::StaticFindings;
use crate::limits::MAX_NODES;
use crate::{Manifests, Workload};

const ZONES: [&str; 3] = ["a", "b", "c"];
/// The amount of each extended resource on a node, such as its GPUs.
const EXTENDED_RESOURCE_AMOUNT: &str = "8";

/// The required values of each label.
#[derive(Default)]
struct Requirements<'a>(BTreeMap<&'a str, BTreeSet<&'a str>>);

impl<'a> Requirements<'a> {
    fn add(&mut self, key: &'a str, values: &'a [String]) {
        // One value satisfies the rule, but the number of nodes or zones that it allows matters.
        let count = if key == HOSTNAME_LABEL || is_zone_label(key) {
            usize::MAX
        } else {
            1
        };
        let values = values.iter().take(count).map(String::as_str);
        self.0.entry(key).or_default().extend(values);
    }

    /// Adds the first term of a selector, which suffices to meet it.
    fn add_selector(&mut self, selector: Option<&'a NodeSelector>) {
        let term = selector.and_then(|selector| selector.node_selector_terms.first());
        for expression in term
            .iter()
            .flat_map(|term| &term.match_expressions)
            .flatten()
        {
            if matches!(expression.operator.as_str(), "" | "In" | "Exists") {
                self.add(
                    &expression.key,
                    expression.values.as_deref().unwrap_or_default(),
                );
            }
        }
    }

    fn of(manifests: &'a Manifests) -> Requirements<'a> {
        let mut requirements = Requirements::default();
        for owner in manifests.pod_owners() {
            for (key, value) in owner.pod_spec().node_selector.iter().flatten() {
                requirements.0.entry(key).or_default().insert(value);
            }
            if let Some(affinity) = owner.node_affinity() {
                let required = &affinity.required_during_scheduling_ignored_during_execution;
                requirements.add_selector(required.as_ref());
            }
        }
        for volume in manifests.all::<PersistentVolumeSpec>() {
            if let Some(affinity) = &volume.spec.node_affinity {
                requirements.add_selector(affinity.required.as_ref());
            }
        }
        for class in manifests.all::<StorageClass>() {
            let first_term = class.spec.allowed_topologies.iter().flatten().take(1);
            for expression in first_term
                .flat_map(|term| &term.match_label_expressions)
                .flatten()
            {
                requirements.add(&expression.key, &expression.values);
            }
        }
        requirements
    }
}

fn is_zone_label(key: &str) -> bool {
    key.ends_with("/zone")
}

/// Returns the number of nodes in each zone: two, or more if a workload needs more nodes than that.
fn zone_size(manifests: &Manifests) -> usize {
    let exclusive = manifests.workloads().filter(Workload::needs_node_per_pod);
    match exclusive.map(|workload| workload.replicas()).max() {
        Some(replicas @ 7..) => (replicas / 3 + 1).min(MAX_NODES / 3) as usize,
        _ => 2,
    }
}

/// Returns the amount of each extended resource that a container uses.
fn extended_resources(manifests: &Manifests) -> BTreeMap<String, String> {
    let containers = manifests.pod_owners().flat_map(|owner| owner.containers());
    containers
        .flat_map(|container| container.limits())
        .filter(|(name, _)| name.contains('/'))
        .map(|(name, _)| (name.into(), EXTENDED_RESOURCE_AMOUNT.into()))
        .collect()
}

/// Returns the default nodes, ordered by zone, and records each label and resource that they get as an assumption.
pub(crate) fn default_nodes(manifests: &Manifests, findings: &mut StaticFindings) -> Vec<Value> {
    let zone_size = zone_size(manifests);
    let resources = extended_resources(manifests);
    let mut nodes = node_objects(&ZONES.map(|zone| NodeGroup {
        zone: zone.into(),
        count: zone_size as u32,
        resources: resources.clone(),
        ..NodeGroup::default()
    }));

    let mut assume = |name: &str, value: &str, explanation: String| {
        let namespace = manifests.namespace_object(&manifests.namespace);
        findings
            .assumption(namespace, &format!("nodes.{name}"))
            .refers_to(value)
            .because(explanation)
            .suggest("Describe your nodes in the scenario.");
    };

    for (key, values) in Requirements::of(manifests).0 {
        let is_met = |node: &Value| {
            meta::label(node, key).is_some_and(|value| values.is_empty() || values.contains(value))
        };
        if nodes.iter().any(is_met) {
            continue;
        }

        let values = Vec::from_iter(values);
        for (index, node) in nodes.iter_mut().enumerate() {
            let zone = index / zone_size;
            let rank = index % zone_size * ZONES.len() + zone;
            let value = match key {
                HOSTNAME_LABEL => values.get(rank),
                _ if is_zone_label(key) => values.get(zone),
                _ => values.iter().cycle().nth(index).or(Some(&"")),
            };
            if let Some(value) = value {
                meta::set_label(node, key, value);
            }
        }
        let values = values.join(",");
        assume(
            key,
            &values,
            format!("Nodes with the label {key}={values} are assumed to exist."),
        );
    }

    for (resource, amount) in &resources {
        let explanation = format!("Each node is assumed to have {amount} of {resource}.");
        assume(resource, amount, explanation);
    }
    nodes
}
