//! Per-pod scheduling state, computed once before the nodes are filtered and scored, like the result of
//! kube-scheduler's PreFilter and PreScore phases.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PodSpec, Taint, Toleration};
use trireme_model::scheduler::Scheduler;
use trireme_reconcile::ObjectKey;

use super::cluster::Cluster;
use super::declared_features;
use super::dra::Claims;
use super::image_locality::Images;
use super::interpod::PodAffinityState;
use super::scheduler_name_of;
use super::spread::{self, HardSpread, SoftSpread};
use super::volume_binding::PodVolumes;
use crate::pod::Pod;
use crate::view::PodDemand;
use crate::{node_affinity, toleration};

pub(super) struct CycleState<'a> {
    /// The scheduler profile that the pod uses.
    pub scheduler: Arc<Scheduler>,
    pub pod: &'a Arc<Pod>,
    pub spec: &'a PodSpec,
    pub demand: PodDemand,
    pub tolerations: &'a [Toleration],
    pub tolerates_unschedulable: bool,
    /// True if the pod has a node selector or required node affinity.
    pub selects_nodes: bool,
    pub prefers_nodes: bool,
    /// The feature that the pod's node must support.
    pub required_feature: Option<&'static str>,
    pub hard_spread: Vec<HardSpread>,
    pub soft_spread: Vec<SoftSpread>,
    /// True if a node that lacks one of the topology key labels gets a topology spread score of 0. This applies when
    /// the pod has explicit spread constraints, but not when it uses the system default constraints.
    pub spread_needs_all_labels: bool,
    pub pod_affinity: PodAffinityState,
    pub volumes: PodVolumes,
    pub claims: Option<Box<Claims>>,
    pub images: Images,
}

impl<'a> CycleState<'a> {
    /// Builds the state for a pod. Returns `None` for a pod without a spec, which the API server does not accept.
    pub fn of(cluster: &mut Cluster<'_>, pod: &'a Arc<Pod>) -> Option<CycleState<'a>> {
        let spec = pod.spec.as_deref()?;
        let demand = match cluster.demands.get(&ObjectKey::of(&pod.metadata)) {
            Some(demand) => PodDemand::clone(demand),
            None => PodDemand::of(pod),
        };
        let tolerations = spec.tolerations.as_deref().unwrap_or_default();
        let unschedulable = Taint {
            key: "node.kubernetes.io/unschedulable".to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        };
        let scheduler = cluster.schedulers.or_default(scheduler_name_of(pod));
        let constraints = spread::constraints(cluster, &scheduler, pod, spec);
        let hard_spread = spread::hard(cluster, pod, spec, &constraints);
        let (soft_spread, spread_needs_all_labels) =
            spread::soft(cluster, &scheduler, pod, &constraints);
        Some(CycleState {
            pod,
            spec,
            demand,
            tolerations,
            tolerates_unschedulable: toleration::any_tolerates(tolerations, &unschedulable),
            selects_nodes: node_affinity::has_requirements(spec),
            prefers_nodes: node_affinity::has_preferences(spec, &scheduler),
            required_feature: declared_features::required_by(spec),
            hard_spread,
            soft_spread,
            spread_needs_all_labels,
            pod_affinity: PodAffinityState::of(cluster, &scheduler, pod, spec),
            volumes: PodVolumes::of(cluster, pod),
            claims: Claims::of(cluster, pod),
            images: Images::of(cluster, spec),
            scheduler,
        })
    }

    /// Returns true if the pod's placement depends only on each node's own properties and free resources.
    pub fn depends_only_on_resources(&self) -> bool {
        self.hard_spread.is_empty()
            && self.soft_spread.is_empty()
            && self.pod_affinity.is_unconstrained()
            && self.volumes.is_unconstrained()
            && self.claims.is_none()
            && self.demand.host_ports.is_empty()
    }

    /// Updates this pod's topology spread and inter-pod affinity counts to simulate the preemption of the pod `other`
    /// on `node`. Pass `by` = -1 to remove `other`, and `by` = 1 to add it back.
    pub fn adjust(&mut self, cluster: &Cluster<'_>, other: &Pod, node: usize, by: i32) {
        self.volumes.adjust(other, by);
        if self
            .hard_spread
            .iter()
            .all(|constraint| constraint.has_label(node))
        {
            for constraint in &mut self.hard_spread {
                constraint.adjust(cluster, self.spec, other, node, by);
            }
        }
        if self.pod_affinity.has_terms() {
            let affinity = &mut self.pod_affinity;
            affinity.adjust(cluster, self.pod, other, node, by.into());
        }
    }
}
