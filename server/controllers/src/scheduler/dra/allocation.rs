//! DRA allocation results: builds the ResourceClaim updates that the scheduler writes before it binds a pod.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult,
    DeviceRequestAllocationResult, ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Raw;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trireme_model::dra::is_reserved_for;
use trireme_model::{kinds, meta};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey};

use super::inventory::DeviceEntry;
use super::request::{Alternative, applies_to};
use super::search::{Pick, SearchBudget};
use super::{Claims, binding, extended};
use crate::digest::{fnv1a, mix};
use crate::dra::{self, allocation_of, is_protected};
use crate::encoding::{object_value, truncate_to_seconds};
use crate::pod::Pod;
use crate::scheduler::SCHEDULER_NAME;
use crate::scheduler::cluster::Cluster;
use crate::view::View;

/// A device that the allocator picked, together with references to the device request that it satisfies and to its
/// inventory entry.
struct ResolvedPick<'a> {
    pick: &'a Pick,
    request: &'a Alternative,
    device: &'a DeviceEntry,
}

/// Allocates the pod's DRA devices on a node, and reserves them for the rest of the scheduling pass. Returns `None` if
/// the pod's ResourceClaims are ready for the pod to be bound. Otherwise, returns the writes that must happen first.
/// That list is empty if the pod is only waiting for a driver.
pub(in crate::scheduler) fn allocate(
    cluster: &mut Cluster<'_>,
    pod: &Pod,
    node: usize,
) -> Option<Vec<Intent>> {
    let mut claims = Claims::of(cluster, pod)?;
    // The search for devices for this pod and node already succeeded during filtering, and is now repeated. Give it a
    // fresh step budget so that it cannot fail by running out of steps.
    claims.budget = SearchBudget::within(Rc::default());
    let view = cluster.view;
    let state = &cluster.nodes[node];
    let Ok((pod_requests, picks)) = claims.allocate_on(state) else {
        return Some(Vec::new());
    };

    let mut intents = Vec::new();
    let mut allocated = Vec::new();
    let mut waits = false;
    for (number, claim) in pod_requests.claims.iter().enumerate() {
        if is_reserved_for(claim, pod) {
            waits |= binding::pending_condition(claim).is_some();
            continue;
        }
        let mut planned = ResourceClaim::clone(claim);
        if allocation_of(claim).is_none() {
            let own = picks
                .iter()
                .filter(|pick| pod_requests.requests[pick.request].claim == number);
            let resolved: Vec<ResolvedPick<'_>> = own
                .map(|pick| ResolvedPick {
                    pick,
                    request: &pod_requests.requests[pick.request].alternatives[pick.alternative],
                    device: &claims.inventory.pool_devices[pick.device],
                })
                .collect();
            let results: Vec<_> = resolved.iter().map(|pick| result(claim, pick)).collect();
            allocated.extend(
                resolved
                    .iter()
                    .map(|resolved| resolved.pick.device)
                    .zip(results.clone()),
            );
            planned.status.get_or_insert_default().allocation = Some(AllocationResult {
                allocation_timestamp: Some(Time(truncate_to_seconds(view.now()))),
                devices: Some(DeviceAllocationResult {
                    config: non_empty(config(claim, &resolved)),
                    results: non_empty(results),
                }),
                node_selector: node_selector_for(&resolved, state.name),
            });
        }

        dra::reserve(&mut planned, pod);
        intents.extend(next_write(view, claim, &planned, pod, state.name));
        waits = true;
        Rc::make_mut(&mut cluster.devices.planned)
            .insert(ObjectKey::of(&claim.metadata), Arc::new(planned));
    }

    let own = extended::claim(
        pod,
        &claims.classes,
        &extended::without_device_plugin(&claims.classes, state),
    );
    let status = own.ok().flatten().map(|(_, status)| status);
    if !waits && status.as_ref() != extended::status_of(pod) {
        let mut updated = pod.to_api();
        updated
            .status
            .get_or_insert_default()
            .extended_resource_claim_status = status;
        let action = Action::UpdateStatus {
            kind: kinds::POD.clone(),
            object: object_value(&updated),
        };
        intents.push(Intent::new(
            SCHEDULER_NAME,
            "the pod's status must record the ResourceClaim for its extended resources, so that the node can find \
             the claim",
            action,
        ));
        waits = true;
    }

    // Drop this `Rc` to the device availability first. Otherwise, `Rc::make_mut` below would see a second reference and
    // clone the whole state.
    drop(claims.availability);
    for (device, result) in allocated {
        Rc::make_mut(&mut cluster.devices.availability).record_allocation(
            device,
            &claims.inventory.pool_devices[device],
            &result,
        );
    }
    waits.then_some(intents)
}

/// Returns the next write that is needed to bring a stored ResourceClaim to the state `planned`. `before` is the stored
/// claim plus the changes that the current scheduling pass has made for earlier pods.
fn next_write(
    view: &View,
    before: &ResourceClaim,
    planned: &ResourceClaim,
    pod: &Pod,
    node: &str,
) -> Option<Intent> {
    let key = ObjectKey::of(&planned.metadata);
    let mut event = None;
    let action = match view.resource_claim(&key) {
        None => dra::create(before),
        Some(stored) if allocation_of(stored).is_none() && !is_protected(stored) => {
            allocation_of(before)
                .is_none()
                .then(|| dra::set_finalizer(stored, true))?
        }
        Some(_) => {
            event = binding::pending_condition(planned).map(|condition| {
                EventRecord::normal(
                    kinds::POD,
                    &pod.metadata,
                    "BindingConditionsPending",
                    format!("waiting for device binding condition {condition} on node {node}"),
                )
            });
            dra::write_status(planned)
        }
    };

    let failure = EventRecord::warning(
        kinds::POD,
        &pod.metadata,
        "FailedScheduling",
        format!("resourceclaim {:?}: ", key.name),
    );
    let intent = Intent::new(
        SCHEDULER_NAME,
        format!("a pod that uses the ResourceClaim is being scheduled to node {node}"),
        action,
    );
    Some(Intent {
        event,
        ..intent.with_failure_event(failure)
    })
}

/// Releases the claims reserved for an unschedulable pod, so that other pods can use the devices and this pod can be
/// tried with different devices.
pub(in crate::scheduler) fn release_claims(view: &View, pod: &Pod) -> Vec<Intent> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let claims = view
        .claims_reserved_for(pod)
        .into_iter()
        .filter(|claim| is_protected(claim));
    claims
        .map(|claim| {
            Intent::new(
                SCHEDULER_NAME,
                "the pod that reserved the ResourceClaim is unschedulable",
                dra::release(claim, &[uid]),
            )
        })
        .collect()
}

/// Removes all but the last planned status write to each ResourceClaim from `intents`. All writes to a claim have the
/// same resource version precondition, so only one of them could succeed. The last write includes the pod reservations
/// of the earlier writes.
pub(in crate::scheduler) fn keep_last_writes(intents: &mut Vec<Intent>) {
    let mut seen = BTreeSet::new();
    for index in (0..intents.len()).rev() {
        if let Action::UpdateStatus { kind, object } = &intents[index].action
            && kind == kinds::RESOURCE_CLAIM
            && !seen.insert(meta::uid(object).to_owned())
        {
            intents.remove(index);
        }
    }
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

fn result(claim: &ResourceClaim, resolved: &ResolvedPick<'_>) -> DeviceRequestAllocationResult {
    let ResolvedPick {
        pick,
        request: alternative,
        device: entry,
    } = resolved;
    let device = entry.device();
    let (driver, pool) = entry.slice.pool();
    let share = entry
        .capacities()
        .zip(&pick.share)
        .map(|((_, (name, _)), (_, amount))| (name.clone(), Raw(amount.to_string())));
    let version = (&claim.metadata.uid, &claim.metadata.resource_version);
    DeviceRequestAllocationResult {
        admin_access: alternative.is_admin().then_some(true),
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
        consumed_capacity: (!pick.share.is_empty()).then(|| share.collect()),
        share_id: entry
            .is_shared()
            .then(|| uuid(&format!("{version:?} {} {}", alternative.name, pick.device))),
        device: device.name.clone(),
        driver,
        pool,
        request: alternative.name.clone(),
        tolerations: alternative.spec.tolerations.clone(),
    }
}

fn uuid(from: &str) -> String {
    let half = mix(fnv1a(from.as_bytes()));
    let digits = format!("{half:016x}{:016x}", mix(half));
    [0..8, 8..12, 12..16, 16..20, 20..32]
        .map(|part| &digits[part])
        .join("-")
}

/// Returns the driver configuration for an allocation. DeviceClass entries come first, so that the claim's own entries
/// take precedence.
fn config(
    claim: &ResourceClaim,
    resolved: &[ResolvedPick<'_>],
) -> Vec<DeviceAllocationConfiguration> {
    let mut alternatives: Vec<&Alternative> = resolved.iter().map(|pick| pick.request).collect();
    alternatives.dedup_by(|one, other| one.name == other.name);
    let mut all = Vec::new();
    let mut classes = BTreeSet::new();
    for alternative in alternatives
        .iter()
        .filter(|alternative| classes.insert(&alternative.spec.device_class_name))
    {
        let of_class = alternatives
            .iter()
            .filter(|other| Arc::ptr_eq(&other.class, &alternative.class));
        let names: Vec<String> = of_class.map(|other| other.name.clone()).collect();
        all.extend(
            alternative
                .class
                .spec
                .config
                .iter()
                .flatten()
                .map(|config| DeviceAllocationConfiguration {
                    opaque: config.opaque.clone(),
                    requests: Some(names.clone()),
                    source: "FromClass".to_owned(),
                }),
        );
    }

    let own = claim
        .spec
        .devices
        .iter()
        .flat_map(|devices| devices.config.iter().flatten());
    let own = own.filter(|config| {
        alternatives
            .iter()
            .any(|alternative| applies_to(config.requests.as_deref(), &alternative.name))
    });
    all.extend(own.map(|config| DeviceAllocationConfiguration {
        opaque: config.opaque.clone(),
        requests: config.requests.clone(),
        source: "FromClaim".to_owned(),
    }));
    all
}

/// Returns a selector for the nodes that can access all these devices, or `None` if all nodes can.
fn node_selector_for(resolved: &[ResolvedPick<'_>], node: &str) -> Option<NodeSelector> {
    let mut fields = Vec::new();
    let mut labels = Vec::new();
    let offers = resolved.iter().map(|pick| pick.device);
    if offers
        .clone()
        .any(|device| device.node_name().is_some() || device.device().binds_to_node == Some(true))
    {
        fields.push(NodeSelectorRequirement {
            key: "metadata.name".to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![node.to_owned()]),
        });
    } else {
        for term in offers
            .filter_map(DeviceEntry::node_selector)
            .flat_map(|selector| &selector.node_selector_terms)
        {
            for (all, more) in [
                (&mut fields, &term.match_fields),
                (&mut labels, &term.match_expressions),
            ] {
                for requirement in more.iter().flatten() {
                    if !all.contains(requirement) {
                        all.push(requirement.clone());
                    }
                }
            }
        }
    }

    let term = NodeSelectorTerm {
        match_expressions: non_empty(labels),
        match_fields: non_empty(fields),
    };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector {
        node_selector_terms: vec![term],
    })
}
