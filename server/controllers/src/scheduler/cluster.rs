//! The scheduler's snapshot of the cluster during one scheduling pass. It consists of the nodes from the controllers'
//! cache, plus the pod placements that the pass has already made.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Taint;
use trireme_model::scheduler::Schedulers;
use trireme_reconcile::ObjectKey;

use super::dra::Devices;
use super::existing_terms::ExistingTermsCache;
use super::image_nodes::ImageNodes;
use super::node_state::{Domains, NodeState};
use super::priority;
use super::score_cache::ResourceScoreCache;
use super::tally::Tallies;
use super::volume_limits::VolumeLimits;
use crate::digest::fnv1a;
use crate::pod::{Pod, node_of};
use crate::references::claims_of;
use crate::view::{NodeUsage, PodDemand, View};

pub(super) struct Cluster<'a> {
    pub view: &'a View,
    pub seed: u64,
    pub nodes: Vec<NodeState<'a>>,
    pub demands: &'a BTreeMap<ObjectKey, Arc<PodDemand>>,
    pub schedulers: &'a Schedulers,
    /// The node at which the next pod's search starts, so that sampling covers all nodes in round-robin order.
    pub next_start: usize,
    /// Lowest priority of any bound pod, computed on first use.
    lowest_priority: Option<i32>,
    domains: BTreeMap<String, Arc<Domains>>,
    /// A cache of the nodes that have each image, keyed by the image name in the pod spec. The value is `None` if no
    /// node has the image.
    image_nodes: BTreeMap<String, Option<Arc<ImageNodes>>>,
    /// The names of the PVs that the current scheduling pass has already assigned to PVCs.
    pub assigned_volumes: BTreeSet<String>,
    /// For each PVC that needs a new volume, the node on which the current scheduling pass has decided to provision it.
    pub selected_nodes: BTreeMap<ObjectKey, String>,
    /// The UIDs of pods that the gang (PodGroup) being scheduled may preempt even if they have the same priority. These
    /// pods belong to a younger gang that has fewer placed pods than its minimum.
    pub yielding_pods: BTreeSet<&'a str>,
    /// The PVCs that are mounted by the pods placed so far in the current scheduling pass.
    pub mounted: BTreeSet<ObjectKey>,
    pub volume_limits: VolumeLimits,
    pub devices: Devices,
    pub score_cache: RefCell<ResourceScoreCache>,
    pub tallies: Tallies<'a>,
    pub existing_affinity: ExistingTermsCache<'a>,
}

/// The scheduler state saved before the pods of a gang are placed tentatively, so that the attempt can be rolled back.
/// Resource usage and pod counts are not saved. A rollback reverts those one placement at a time.
pub(super) struct Checkpoint {
    seed: u64,
    next_start: usize,
    assigned_volumes: BTreeSet<String>,
    selected_nodes: BTreeMap<ObjectKey, String>,
    mounted: BTreeSet<ObjectKey>,
    volume_limits: VolumeLimits,
    devices: Devices,
}

fn is_hard(taint: &Taint) -> bool {
    taint.effect == "NoSchedule" || taint.effect == "NoExecute"
}

impl<'a> Cluster<'a> {
    pub fn new(view: &'a View, seed: u64) -> Cluster<'a> {
        let mut nodes = Vec::with_capacity(view.objects.nodes.len());
        let mut usages = view.usage.nodes.iter().peekable();
        for ((key, node), (name, allocatable)) in
            view.objects.nodes.iter().zip(&view.usage.allocatable)
        {
            // `objects.nodes` and `usage.allocatable` are both updated on every Node change, so they contain the same
            // nodes in the same order.
            debug_assert_eq!(key.name, *name);
            if node.metadata.deletion_timestamp.is_some() {
                continue;
            }
            // Advance `usages` to this node's entry. The nodes and their usage entries are both sorted by node name, so
            // one pass over each is enough.
            while usages.peek().is_some_and(|(name, _)| **name < key.name) {
                usages.next();
            }
            let usage = usages.peek().filter(|(name, _)| **name == key.name);
            let taints = || {
                node.spec
                    .iter()
                    .flat_map(|spec| spec.taints.iter().flatten())
            };
            nodes.push(NodeState {
                name: &key.name,
                node,
                allocatable,
                usage: usage
                    .map(|(_, usage)| NodeUsage::clone(usage))
                    .unwrap_or_default(),
                unschedulable: node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true),
                taints: taints().filter(|taint| is_hard(taint)).collect(),
                soft_taints: taints()
                    .filter(|taint| taint.effect == "PreferNoSchedule")
                    .collect(),
            });
        }

        let next_start = usize::try_from(seed % nodes.len().max(1) as u64).unwrap_or(0);
        Cluster {
            view,
            seed,
            nodes,
            demands: &view.usage.demands,
            schedulers: view.schedulers(),
            next_start,
            lowest_priority: None,
            domains: BTreeMap::new(),
            image_nodes: BTreeMap::new(),
            assigned_volumes: BTreeSet::new(),
            selected_nodes: BTreeMap::new(),
            yielding_pods: BTreeSet::new(),
            mounted: BTreeSet::new(),
            volume_limits: VolumeLimits::of(view),
            devices: Devices::default(),
            score_cache: RefCell::default(),
            tallies: Tallies::default(),
            existing_affinity: ExistingTermsCache::default(),
        }
    }

    /// Returns the domains of a topology key across all nodes.
    pub fn domains(&mut self, key: &str) -> Arc<Domains> {
        if let Some(domains) = self.domains.get(key) {
            return domains.clone();
        }
        let mut numbers: BTreeMap<&str, u32> = BTreeMap::new();
        let mut of_node = Vec::with_capacity(self.nodes.len());
        for state in &self.nodes {
            let value = state
                .node
                .metadata
                .labels
                .as_ref()
                .and_then(|labels| labels.get(key));
            of_node.push(value.map(|value| {
                let next = u32::try_from(numbers.len()).unwrap_or(u32::MAX);
                *numbers.entry(value.as_str()).or_insert(next)
            }));
        }
        let domains = Arc::new(Domains {
            key: key.to_owned(),
            of_node,
            count: numbers.len(),
        });
        self.domains.insert(key.to_owned(), domains.clone());
        domains
    }

    /// Returns the nodes that have an image, or `None` if no node does.
    pub fn image_nodes(&mut self, image: &str) -> Option<Arc<ImageNodes>> {
        if let Some(cached) = self.image_nodes.get(image) {
            return cached.clone();
        }
        let found = ImageNodes::find(self.view, &self.nodes, image).map(Arc::new);
        self.image_nodes.insert(image.to_owned(), found.clone());
        found
    }

    /// Returns the lowest priority of any bound pod.
    pub fn lowest_priority(&mut self) -> i32 {
        let view = self.view;
        let placed = || view.pods().filter(|pod| node_of(pod).is_some());
        *self
            .lowest_priority
            .get_or_insert_with(|| placed().map(|pod| priority(pod)).min().unwrap_or(i32::MAX))
    }

    /// Reserves a pod's resources on a node, so that pods later in the same scheduling pass cannot use them.
    pub fn reserve(&mut self, pod: &Pod, node: usize) {
        if let Some(demand) = self.demands.get(&ObjectKey::of(&pod.metadata)) {
            self.nodes[node].usage.add(demand);
            self.score_cache.get_mut().invalidate(node);
        }
    }

    /// Starts a tentative placement of a group of pods, which can later be kept or rolled back. The random seed for the
    /// attempt depends only on `name`, so an attempt that fails repeatedly always produces the same message.
    pub fn checkpoint(&mut self, name: &str) -> Checkpoint {
        let seed = fnv1a(name.as_bytes());
        let start = seed % self.nodes.len().max(1) as u64;
        Checkpoint {
            seed: std::mem::replace(&mut self.seed, seed),
            next_start: std::mem::replace(
                &mut self.next_start,
                usize::try_from(start).unwrap_or(0),
            ),
            assigned_volumes: self.assigned_volumes.clone(),
            selected_nodes: self.selected_nodes.clone(),
            mounted: self.mounted.clone(),
            volume_limits: self.volume_limits.clone(),
            devices: self.devices.clone(),
        }
    }

    /// Ends the tentative placement that was started at `checkpoint`, and keeps the pods where they were placed.
    pub fn keep_trial(&mut self, checkpoint: Checkpoint) {
        self.seed = checkpoint.seed;
        self.next_start = checkpoint.next_start;
    }

    /// Undoes the tentative placement that was started at `checkpoint`. `placed` lists each placed pod with its node
    /// index, in the order of placement.
    pub fn rollback(&mut self, checkpoint: Checkpoint, placed: &[(&Arc<Pod>, usize)]) {
        for (pod, node) in placed.iter().rev() {
            if let Some(demand) = self.demands.get(&ObjectKey::of(&pod.metadata)) {
                self.nodes[*node].usage.subtract(demand);
                self.score_cache.get_mut().invalidate(*node);
            }
            self.tallies.undo();
            self.existing_affinity.undo(self.view, pod, *node);
        }
        self.assigned_volumes = checkpoint.assigned_volumes;
        self.selected_nodes = checkpoint.selected_nodes;
        self.mounted = checkpoint.mounted;
        self.volume_limits = checkpoint.volume_limits;
        self.devices = checkpoint.devices;
        self.seed = checkpoint.seed;
        self.next_start = checkpoint.next_start;
    }

    /// Records that `pod` is placed on the node with index `node`, so that all later pods in the scheduling pass
    /// account for it.
    pub fn commit(&mut self, pod: &'a Arc<Pod>, node: usize) {
        self.reserve(pod, node);
        self.mounted.extend(claims_of(pod).map(|(claim, _)| claim));
        self.volume_limits
            .add(self.view, pod, self.nodes[node].name);
        self.tallies.add(pod, node);
        self.existing_affinity.add(self.view, pod, node);
    }
}
