//! DaemonSet pod placement: decides which nodes should run a daemon pod and pins each pod to its node with node
//! affinity. The scheduler then binds the pod like any other pod.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec,
    PodTemplateSpec, Toleration,
};

use crate::node_affinity;
use crate::pod::{Pod, node_of};
use crate::toleration::tolerates;

/// A node and the DaemonSet's pods on it.
pub(super) struct NodePlacement<'v> {
    pub node: &'v str,
    /// True if the node should run a daemon pod.
    pub should_run: bool,
    /// True if a daemon pod that is already on the node may keep running.
    pub should_continue_running: bool,
    pub pods: Vec<&'v Arc<Pod>>,
    /// The pods on this node that use the DaemonSet's current pod template. The node's other daemon pods are in
    /// `outdated`.
    pub updated: Vec<&'v Arc<Pod>>,
    pub outdated: Vec<&'v Arc<Pod>>,
}

const NODE_NAME: &str = "metadata.name";

/// Node condition taints that every daemon pod tolerates automatically.
const AUTOMATIC_TOLERATIONS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

fn add_tolerations(spec: &mut PodSpec) {
    let mut tolerated = AUTOMATIC_TOLERATIONS.to_vec();
    if spec.host_network == Some(true) {
        tolerated.push(("node.kubernetes.io/network-unavailable", "NoSchedule"));
    }
    let tolerations = spec.tolerations.get_or_insert_default();
    for (key, effect) in tolerated {
        let toleration = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Toleration::default()
        };
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }
}

/// Returns the template's pod spec with the automatic tolerations added, not yet pinned to a node.
pub(super) fn daemon_pod_spec(template: &PodTemplateSpec) -> PodSpec {
    let mut spec = template.spec.clone().unwrap_or_default();
    add_tolerations(&mut spec);
    spec
}

/// Returns two flags: whether a pod with this spec should run on the node, and whether such a pod may keep running if
/// it is already on the node.
pub(super) fn should_run_on_node(pod_spec: &PodSpec, node: &Node) -> (bool, bool) {
    let name = node.metadata.name.as_deref();
    let fixed_node = pod_spec
        .node_name
        .as_deref()
        .filter(|name| !name.is_empty());
    if fixed_node.is_some() && fixed_node != name || !node_affinity::allows(pod_spec, node) {
        return (false, false);
    }
    let tolerations = pod_spec.tolerations.as_deref().unwrap_or_default();
    let taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    let mut should_run = true;
    let mut should_continue_running = true;
    for taint in taints.filter(|taint| {
        !tolerations
            .iter()
            .any(|toleration| tolerates(toleration, taint))
    }) {
        should_run &= !matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute");
        should_continue_running &= taint.effect != "NoExecute";
    }
    (should_run, should_continue_running)
}

/// Pins the pod to `node` by replacing its required node affinity. The node is already known to satisfy the template's
/// affinity.
pub(super) fn pin_to_node(pod: &mut Pod, node: &str) {
    let Some(spec) = pod.spec_mut() else {
        return;
    };
    add_tolerations(spec);
    let this = NodeSelectorTerm {
        match_expressions: None,
        match_fields: Some(vec![NodeSelectorRequirement {
            key: NODE_NAME.to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![node.to_owned()]),
        }]),
    };
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    let node_affinity: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
    node_affinity.required_during_scheduling_ignored_during_execution = Some(NodeSelector {
        node_selector_terms: vec![this],
    });
}

/// Returns the node that a daemon pod is bound or pinned to.
pub(super) fn target_node_name(pod: &Pod) -> Option<&str> {
    node_of(pod).or_else(|| {
        let affinity = pod
            .spec
            .as_deref()?
            .affinity
            .as_ref()?
            .node_affinity
            .as_ref()?;
        let required = affinity
            .required_during_scheduling_ignored_during_execution
            .as_ref()?;
        let mut fields = required
            .node_selector_terms
            .iter()
            .flat_map(|term| term.match_fields.iter().flatten());
        let this = fields
            .find(|requirement| requirement.key == NODE_NAME && requirement.operator == "In")?;
        this.values.as_ref()?.first().map(String::as_str)
    })
}
