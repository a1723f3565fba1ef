//! A pod's claims for devices: which nodes can satisfy them, and what is written before the pod can go.
//!
//! A claim gets its finalizer, then its devices together with the reservation, and the pod is bound by a later plan that sees
//! all of it. So nothing has to be remembered between plans, and a pod that fits nowhere after all gives back what it has.

mod allocation;
mod binding;
mod extended;
mod inventory;
mod search;
mod wish;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use trireme_model::devices::{CONSUMERS_MAX, claims_of, is_made_for, is_reserved_for};

pub(super) use allocation::{give_back, keep_last_writes, missing};
pub(super) use binding::deadline;
use inventory::{Inventory, Stock};
use search::{Effort, Pick};
use wish::{Request, Selectors};

use super::cluster::{Cluster, NodeState};
use super::{named_scheduler, nodeaffinity};
use crate::devices::{allocation_of, beside, consumers, eviction};
use crate::key::ObjectKey;
use crate::view::View;

pub(super) const PLUGIN: &str = "DynamicResources";

/// What the first alternative of a request is worth; each later one a point less.
const FIRST_CHOICE: i64 = 8;

/// The devices as one plan sees them; cheap to copy for a trial.
#[derive(Clone, Default)]
pub(super) struct Devices {
    /// Taken when the first pod asks.
    inventory: Option<Rc<Inventory>>,
    stock: Rc<Stock>,
    /// Claims as this plan wants them.
    planned: Rc<BTreeMap<ObjectKey, Arc<ResourceClaim>>>,
    selectors: Rc<Selectors>,
    /// By all searches, see [`Effort`].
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

/// Why a node will not do.
#[derive(Clone, Debug)]
pub(super) struct Lack {
    /// What nodes are counted by.
    pub reason: String,
    pub detail: String,
    /// It is no matter of this node.
    pub is_general: bool,
}

impl Lack {
    fn general(reason: impl Into<String>) -> Lack {
        Lack {
            is_general: true,
            ..Lack::here(reason, "")
        }
    }

    fn here(reason: impl Into<String>, detail: impl Into<String>) -> Lack {
        Lack {
            reason: reason.into(),
            detail: detail.into(),
            is_general: false,
        }
    }
}

/// The claims of a pod, and the requests of those that have no devices yet.
#[derive(Default)]
struct Wants {
    claims: Vec<Arc<ResourceClaim>>,
    requests: Vec<Request>,
}

/// What the claims of one pod ask of its node.
pub(super) struct Claims {
    /// The pod's extended resources that classes stand for.
    classes: extended::Classes,
    /// By those of them that a node has no device plugin for.
    wants: BTreeMap<Vec<String>, Result<Wants, Lack>>,
    inventory: Rc<Inventory>,
    stock: Rc<Stock>,
    effort: Effort,
    /// The scores of the nodes that were asked: preemption asks again and again.
    verdicts: RefCell<BTreeMap<usize, Result<i64, Rc<Lack>>>>,
}

impl Claims {
    /// `None` for a pod that needs no devices.
    pub fn of(cluster: &mut Cluster<'_>, pod: &Pod) -> Option<Box<Claims>> {
        let view = cluster.view;
        let classes = extended::classes(view, pod);
        let is_free = classes.is_empty()
            && claims_of(pod).next().is_none()
            && extended::status_of(pod).is_none();
        if is_free
            || !cluster
                .schedulers
                .or_default(named_scheduler(pod))
                .filters_by(PLUGIN)
        {
            return None;
        }
        let variants: BTreeSet<Vec<String>> = match classes.is_empty() {
            true => [Vec::new()].into(),
            false => cluster
                .nodes
                .iter()
                .map(|it| extended::lacking(&classes, it))
                .collect(),
        };
        let devices = &mut cluster.devices;
        let mut wants = BTreeMap::new();
        for resources in variants {
            let own = extended::claim(pod, &classes, &resources);
            wants.insert(
                resources,
                own.and_then(|own| Wants::of(view, devices, pod, own.map(|it| it.0))),
            );
        }
        let searches = wants.values().flatten().any(|it| !it.requests.is_empty());
        if searches && devices.inventory.is_none() {
            let (inventory, stock) = Inventory::of(view);
            (devices.inventory, devices.stock) = (Some(Rc::new(inventory)), Rc::new(stock));
        }
        Some(Box::new(Claims {
            classes,
            wants,
            inventory: devices.inventory.clone().unwrap_or_default(),
            stock: devices.stock.clone(),
            effort: Effort::within(devices.spent.clone()),
            verdicts: RefCell::default(),
        }))
    }

    /// Whether a claim can stand in for an extended resource that a node does not have.
    pub fn stand_in_for(&self, resource: &str) -> bool {
        self.classes.contains_key(resource)
    }

    /// How early among their alternatives the requests are satisfied on a node, or why they are not.
    pub fn verdict(&self, state: &NodeState<'_>, node: usize) -> Result<i64, Rc<Lack>> {
        let judge = || {
            let (wants, picks) = self.on(state).map_err(Rc::new)?;
            let chosen = picks
                .chunk_by(|one, next| one.request == next.request)
                .map(|picks| &picks[0]);
            let chosen = chosen.filter(|pick| wants.requests[pick.request].wishes.len() > 1);
            Ok(chosen.map(|pick| FIRST_CHOICE - pick.wish as i64).sum())
        };
        self.verdicts
            .borrow_mut()
            .entry(node)
            .or_insert_with(judge)
            .clone()
    }

    fn on(&self, state: &NodeState<'_>) -> Result<(&Wants, Vec<Pick>), Lack> {
        let wants = self.wants[&extended::lacking(&self.classes, state)]
            .as_ref()
            .map_err(Lack::clone)?;
        for claim in &wants.claims {
            let selector = allocation_of(claim).and_then(|it| it.node_selector.as_ref());
            if selector.is_some_and(|it| !nodeaffinity::picks(it, state.node)) {
                let detail = format!(
                    "the devices of claim {} are elsewhere",
                    ObjectKey::of(&claim.metadata)
                );
                return Err(Lack::here(
                    "resourceclaim not available on the node",
                    detail,
                ));
            }
        }
        let picks = search::find(
            &self.inventory,
            &self.stock,
            &wants.requests,
            state.node,
            &self.effort,
        )?;
        Ok((wants, picks))
    }
}

impl Wants {
    /// `extended` is the claim that the pod needs beside those that it names.
    fn of(
        view: &View,
        devices: &Devices,
        pod: &Pod,
        extended: Option<ResourceClaim>,
    ) -> Result<Wants, Lack> {
        let mut found = Vec::new();
        for (entry, name) in claims_of(pod) {
            let template = entry.resource_claim_template_name.as_deref();
            let Some(name) = name else {
                let template = template.unwrap_or_default();
                return Err(Lack::general(
                    match view
                        .objects
                        .resource_claim_templates
                        .contains_key(&beside(pod, template))
                    {
                        true => format!("waiting for the resourceclaim from template {template:?}"),
                        false => format!("resourceclaimtemplate {template:?} not found"),
                    },
                ));
            };
            let claim = devices.claim(view, &beside(pod, name));
            let claim =
                claim.ok_or_else(|| Lack::general(format!("resourceclaim {name:?} not found")))?;
            found.push((entry.name.as_str(), claim, template.is_some()));
        }
        if let Some(claim) = extended {
            let known = devices.claim(view, &ObjectKey::of(&claim.metadata));
            found.push((
                extended::PURPOSE,
                known.unwrap_or_else(|| Arc::new(claim)),
                true,
            ));
        }
        let mut wants = Wants::default();
        for (called, claim, is_own) in found {
            if let Some(why) = obstacle(view, &claim, pod, is_own) {
                let name = claim.metadata.name.as_deref().unwrap_or_default();
                return Err(Lack::general(format!("resourceclaim {name:?} {why}")));
            }
            if wants.claims.iter().any(|known| Arc::ptr_eq(known, &claim)) {
                continue;
            }
            if allocation_of(&claim).is_none() {
                let requests =
                    wish::requests(view, &devices.selectors, &claim, wants.claims.len(), called);
                wants.requests.extend(requests.map_err(Lack::general)?);
            }
            wants.claims.push(claim);
        }
        Ok(wants)
    }
}

/// Why a pod cannot have a claim, wherever it goes.
fn obstacle(view: &View, claim: &ResourceClaim, pod: &Pod, is_own: bool) -> Option<String> {
    if claim.metadata.deletion_timestamp.is_some() {
        Some("is being deleted".to_owned())
    } else if is_own && !is_made_for(claim, pod) {
        Some("was not created for this pod".to_owned())
    } else if consumers(claim).len() >= CONSUMERS_MAX && !is_reserved_for(claim, pod) {
        Some(format!(
            "is in use by {CONSUMERS_MAX} pods, which is the most"
        ))
    } else {
        let tainted = eviction(view, claim).filter(|(at, _)| *at <= view.now());
        let why = tainted
            .map(|(_, why)| why)
            .or_else(|| binding::failure(claim, view.now()))?;
        Some(format!("cannot be used: {why}"))
    }
}

/// Whether two pods ask the same of devices, and have none yet.
pub(super) fn are_alike(view: &View, one: &Pod, other: &Pod) -> bool {
    let open = |pod: &Pod, name: Option<&str>| {
        let claim = view.resource_claim(&beside(pod, name?))?;
        let is_open = allocation_of(claim).is_none() && obstacle(view, claim, pod, true).is_none();
        is_open.then_some(&claim.spec)
    };
    claims_of(one).count() == claims_of(other).count()
        && claims_of(one).zip(claims_of(other)).all(|(ours, theirs)| {
            ours == theirs
                || ours.0 == theirs.0
                    && open(one, ours.1).is_some_and(|it| Some(it) == open(other, theirs.1))
        })
        && [one, other]
            .iter()
            .all(|pod| view.claims_reserved_for(pod).is_empty())
}
