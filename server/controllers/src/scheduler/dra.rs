//! The `DynamicResources` scheduler plugin for Dynamic Resource Allocation (DRA). It finds the nodes that can satisfy a
//! pod's ResourceClaims, and allocates devices before the pod is bound.
//!
//! The scheduler first adds its finalizer to a claim. It then writes the claim's allocation together with the pod's
//! reservation. A later scheduling pass observes these writes and binds the pod. All progress is stored in the claims,
//! so the scheduler keeps no state between passes. If a pod turns out to be unschedulable, its claims are released.

mod allocation;
mod binding;
mod extended;
mod inventory;
mod request;
mod search;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::resource::v1::ResourceClaim;
use trireme_model::dra::{MAX_CONSUMERS, claims_of, is_controlled_by, is_reserved_for};
use trireme_reconcile::ObjectKey;

use super::cluster::Cluster;
use super::node_state::NodeState;
use super::scheduler_name_of;
use crate::dra::{allocation_of, eviction};
use crate::pod::Pod;
use crate::references::{consumers, key_in_pod_namespace};
use crate::view::View;
use crate::{node_affinity, toleration};

pub(super) use allocation::{allocate, keep_last_writes, release_claims};
pub(super) use binding::deadline;

use inventory::{Availability, Inventory};
use request::{Request, Selectors};
use search::{Pick, SearchBudget};

pub(super) const PLUGIN: &str = "DynamicResources";

/// Score for a request's first `firstAvailable` alternative. Each later alternative scores one point less.
const FIRST_ALTERNATIVE_SCORE: i64 = 8;
/// Maximum number of nodes on which a pod's selectors are checked for errors before filtering. This is the smallest
/// sample of nodes that filtering uses, so the check's cost does not grow with the cluster.
const MAX_SELECTOR_CHECK_NODES: usize = 100;

/// The state of DRA device allocation during one scheduling pass. It is cheap to clone, so that a tentative placement
/// can be rolled back.
#[derive(Clone, Default)]
pub(super) struct Devices {
    /// The available devices, loaded when the first pod needs them.
    inventory: Option<Rc<Inventory>>,
    availability: Rc<Availability>,
    /// The ResourceClaims that the current scheduling pass has changed, in the state in which it will write them.
    planned: Rc<BTreeMap<ObjectKey, Arc<ResourceClaim>>>,
    selectors: Rc<Selectors>,
    /// The total number of steps that the searches for free devices have used in the current scheduling pass.
    /// [`SearchBudget`] limits this number.
    spent: Rc<Cell<u64>>,
}

impl Devices {
    fn claim(&self, view: &View, key: &ObjectKey) -> Option<Arc<ResourceClaim>> {
        self.planned
            .get(key)
            .or_else(|| view.resource_claim(key))
            .cloned()
    }
}

/// The reason that a node cannot satisfy a pod's claims.
#[derive(Clone, Debug)]
pub(super) struct AllocationFailure {
    /// A short reason. The `FailedScheduling` message groups the nodes by this reason and counts them.
    pub reason: String,
    pub detail: String,
    /// True if the failure does not depend on the node, so that the pod's ResourceClaims cannot be satisfied on any
    /// node.
    pub is_general: bool,
}

impl AllocationFailure {
    fn general(reason: impl Into<String>) -> AllocationFailure {
        AllocationFailure {
            is_general: true,
            ..AllocationFailure::on_node(reason, "")
        }
    }

    fn on_node(reason: impl Into<String>, detail: impl Into<String>) -> AllocationFailure {
        AllocationFailure {
            reason: reason.into(),
            detail: detail.into(),
            is_general: false,
        }
    }
}

/// A pod's ResourceClaims, and the device requests of the claims that are not allocated yet.
#[derive(Default)]
struct PodRequests {
    claims: Vec<Arc<ResourceClaim>>,
    requests: Vec<Request>,
}

/// The DRA scheduling state of one pod.
pub(super) struct Claims {
    /// The pod's extended resources that a DeviceClass can provide.
    classes: extended::Classes,
    /// The pod's ResourceClaims and device requests, which can differ between nodes. If a node has no device plugin for
    /// some of the pod's extended resources, those resources need an additional, generated claim. The key is the list
    /// of such resources.
    requests: BTreeMap<Vec<String>, Result<PodRequests, AllocationFailure>>,
    inventory: Rc<Inventory>,
    availability: Rc<Availability>,
    budget: SearchBudget,
    /// A CEL runtime error that makes the pod unschedulable on every node.
    selector_error: Option<Rc<AllocationFailure>>,
    /// The DRA score or allocation failure of each node that has been evaluated, by node index. It is cached because
    /// preemption evaluates a node repeatedly.
    results: RefCell<BTreeMap<usize, Result<i64, Rc<AllocationFailure>>>>,
}

impl Claims {
    /// Builds the pod's DRA state. Returns `None` if the pod needs no devices.
    pub fn of(cluster: &mut Cluster<'_>, pod: &Pod) -> Option<Box<Claims>> {
        let view = cluster.view;
        let classes = extended::classes(view, pod);
        let needs_none = classes.is_empty()
            && claims_of(pod).next().is_none()
            && extended::status_of(pod).is_none();
        if needs_none
            || !cluster
                .schedulers
                .or_default(scheduler_name_of(pod))
                .filters_by(PLUGIN)
        {
            return None;
        }

        let variants: BTreeSet<Vec<String>> = match classes.is_empty() {
            true => [Vec::new()].into(),
            false => cluster
                .nodes
                .iter()
                .map(|state| extended::without_device_plugin(&classes, state))
                .collect(),
        };
        let devices = &mut cluster.devices;
        let mut pod_requests = BTreeMap::new();
        for resources in variants {
            let generated = extended::claim(pod, &classes, &resources);
            pod_requests.insert(
                resources,
                generated.and_then(|generated| {
                    PodRequests::of(view, devices, pod, generated.map(|generated| generated.0))
                }),
            );
        }

        let searches = pod_requests
            .values()
            .flatten()
            .any(|requests| !requests.requests.is_empty());
        if searches && devices.inventory.is_none() {
            let (inventory, availability) = Inventory::of(view);
            (devices.inventory, devices.availability) =
                (Some(Rc::new(inventory)), Rc::new(availability));
        }

        let mut claims = Box::new(Claims {
            classes,
            requests: pod_requests,
            inventory: devices.inventory.clone().unwrap_or_default(),
            availability: devices.availability.clone(),
            budget: SearchBudget::within(devices.spent.clone()),
            selector_error: None,
            results: RefCell::default(),
        });
        if searches {
            claims.selector_error = claims.find_selector_error(&cluster.nodes, pod).map(Rc::new);
        }
        Some(claims)
    }

    /// Returns the first CEL runtime error on a node that the pod may run on. As in kube-scheduler, such an error stops
    /// the pod's scheduling, because using another node would hide the faulty selector.
    fn find_selector_error(&self, nodes: &[NodeState<'_>], pod: &Pod) -> Option<AllocationFailure> {
        let spec = pod.spec.as_deref()?;
        let tolerations = spec.tolerations.as_deref().unwrap_or_default();
        let eligible = nodes.iter().filter(|state| {
            !state.unschedulable
                && node_affinity::allows(spec, state.node)
                && state
                    .taints
                    .iter()
                    .all(|taint| toleration::any_tolerates(tolerations, taint))
        });
        let failure = eligible
            .take(MAX_SELECTOR_CHECK_NODES)
            .find_map(|state| self.check_selectors(state).err())?;

        // A general failure means that the search budget is exhausted, which filtering reports.
        if failure.is_general {
            return None;
        }
        Some(AllocationFailure {
            is_general: true,
            ..failure
        })
    }

    /// Evaluates the selectors of each request's preferred alternative on the devices of a node.
    fn check_selectors(&self, state: &NodeState<'_>) -> Result<(), AllocationFailure> {
        let resources = extended::without_device_plugin(&self.classes, state);
        let Ok(pod_requests) = &self.requests[&resources] else {
            return Ok(());
        };
        let devices = self.inventory.accessible_from(state.node);
        let preferred = pod_requests
            .requests
            .iter()
            .filter_map(|request| request.alternatives.first());
        for alternative in preferred {
            for &device in &devices {
                alternative.selects(device, &self.inventory.pool_devices[device], &self.budget)?;
            }
        }
        Ok(())
    }

    /// Returns true if a ResourceClaim can provide this extended resource on a node that does not advertise it.
    pub fn provides_resource(&self, resource: &str) -> bool {
        self.classes.contains_key(resource)
    }

    /// Returns the node's score, or the reason that the node cannot satisfy the claims. A node scores higher if it
    /// satisfies earlier `firstAvailable` alternatives.
    pub fn evaluate(
        &self,
        state: &NodeState<'_>,
        node: usize,
    ) -> Result<i64, Rc<AllocationFailure>> {
        if let Some(error) = &self.selector_error {
            return Err(error.clone());
        }
        let compute = || {
            let (pod_requests, picks) = self.allocate_on(state).map_err(Rc::new)?;
            let chosen = picks
                .chunk_by(|one, next| one.request == next.request)
                .map(|picks| &picks[0]);
            let chosen =
                chosen.filter(|pick| pod_requests.requests[pick.request].alternatives.len() > 1);
            Ok(chosen
                .map(|pick| FIRST_ALTERNATIVE_SCORE - pick.alternative as i64)
                .sum())
        };
        self.results
            .borrow_mut()
            .entry(node)
            .or_insert_with(compute)
            .clone()
    }

    fn allocate_on(
        &self,
        state: &NodeState<'_>,
    ) -> Result<(&PodRequests, Vec<Pick>), AllocationFailure> {
        let pod_requests = self.requests[&extended::without_device_plugin(&self.classes, state)]
            .as_ref()
            .map_err(AllocationFailure::clone)?;
        for claim in &pod_requests.claims {
            let selector =
                allocation_of(claim).and_then(|allocation| allocation.node_selector.as_ref());
            if selector
                .is_some_and(|selector| !node_affinity::selector_matches(selector, state.node))
            {
                let detail = format!(
                    "the devices of claim {} are not accessible from this node",
                    ObjectKey::of(&claim.metadata)
                );
                return Err(AllocationFailure::on_node(
                    "resourceclaim not available on the node",
                    detail,
                ));
            }
        }
        let picks = search::find(
            &self.inventory,
            &self.availability,
            &pod_requests.requests,
            state.node,
            &self.budget,
        )?;
        Ok((pod_requests, picks))
    }
}

impl PodRequests {
    /// Collects the pod's claims. `extended` is the generated claim for the pod's extended resources, if the pod needs
    /// such a claim.
    fn of(
        view: &View,
        devices: &Devices,
        pod: &Pod,
        extended: Option<ResourceClaim>,
    ) -> Result<PodRequests, AllocationFailure> {
        let mut found = Vec::new();
        for (entry, name) in claims_of(pod) {
            let template = entry.resource_claim_template_name.as_deref();
            let Some(name) = name else {
                let template = template.unwrap_or_default();
                return Err(AllocationFailure::general(
                    match view
                        .objects
                        .resource_claim_templates
                        .contains_key(&key_in_pod_namespace(pod, template))
                    {
                        true => format!("waiting for the resourceclaim from template {template:?}"),
                        false => format!("resourceclaimtemplate {template:?} not found"),
                    },
                ));
            };
            let claim = devices.claim(view, &key_in_pod_namespace(pod, name));
            let claim = claim.ok_or_else(|| {
                AllocationFailure::general(format!("resourceclaim {name:?} not found"))
            })?;
            found.push((entry.name.as_str(), claim, template.is_some()));
        }

        if let Some(claim) = extended {
            let existing = devices.claim(view, &ObjectKey::of(&claim.metadata));
            found.push((
                extended::PURPOSE,
                existing.unwrap_or_else(|| Arc::new(claim)),
                true,
            ));
        }

        let mut pod_requests = PodRequests::default();
        for (pod_claim_name, claim, is_generated) in found {
            if let Some(cause) = unusable_reason(view, &claim, pod, is_generated) {
                let name = claim.metadata.name.as_deref().unwrap_or_default();
                return Err(AllocationFailure::general(format!(
                    "resourceclaim {name:?} {cause}"
                )));
            }

            if pod_requests
                .claims
                .iter()
                .any(|existing| Arc::ptr_eq(existing, &claim))
            {
                continue;
            }

            if allocation_of(&claim).is_none() {
                let requests = request::requests(
                    view,
                    &devices.selectors,
                    &claim,
                    pod_requests.claims.len(),
                    pod_claim_name,
                );
                let requests =
                    requests.map_err(|error| AllocationFailure::general(error.to_string()))?;
                pod_requests.requests.extend(requests);
            }
            pod_requests.claims.push(claim);
        }
        Ok(pod_requests)
    }
}

/// Returns the reason that the pod cannot use a claim on any node, if there is one.
fn unusable_reason(
    view: &View,
    claim: &ResourceClaim,
    pod: &Pod,
    is_generated: bool,
) -> Option<String> {
    if claim.metadata.deletion_timestamp.is_some() {
        Some("is being deleted".to_owned())
    } else if is_generated && !is_controlled_by(claim, pod) {
        Some("was not created for this pod".to_owned())
    } else if consumers(claim).len() >= MAX_CONSUMERS && !is_reserved_for(claim, pod) {
        Some(format!(
            "is already reserved for the maximum of {MAX_CONSUMERS} pods"
        ))
    } else {
        let tainted = eviction(view, claim).filter(|(at, _)| *at <= view.now());
        let cause = tainted
            .map(|(_, cause)| cause)
            .or_else(|| binding::failure(claim, view.now()))?;
        Some(format!("cannot be used: {cause}"))
    }
}

/// Returns true if the ResourceClaims of two pods request the same devices, and no claim is reserved for either pod
/// yet.
pub(super) fn are_equivalent(view: &View, one: &Pod, other: &Pod) -> bool {
    let unallocated_spec = |pod: &Pod, name: Option<&str>| {
        let claim = view.resource_claim(&key_in_pod_namespace(pod, name?))?;
        let is_unallocated =
            allocation_of(claim).is_none() && unusable_reason(view, claim, pod, true).is_none();
        is_unallocated.then_some(&claim.spec)
    };
    claims_of(one).count() == claims_of(other).count()
        && claims_of(one).zip(claims_of(other)).all(|(left, right)| {
            left == right
                || left.0 == right.0
                    && unallocated_spec(one, left.1)
                        .is_some_and(|spec| Some(spec) == unallocated_spec(other, right.1))
        })
        && [one, other]
            .iter()
            .all(|pod| view.claims_reserved_for(pod).is_empty())
}

/// Returns true if a claim of the pod has not been generated from its template yet. Like kube-scheduler, the scheduler
/// does not write the status of such a pod, which would conflict with the write that records the claim.
pub(super) fn awaits_generated_claim(pod: &Pod) -> bool {
    claims_of(pod).any(|(_, name)| name.is_none())
}
