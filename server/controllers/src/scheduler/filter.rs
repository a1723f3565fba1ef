//! Filter plugins: decide whether a node is feasible for a pod, with kube-scheduler's order and messages.

use std::borrow::Cow;
use std::ops::ControlFlow;

use super::cycle_state::CycleState;
use super::declared_features;
use super::node_state::NodeState;
use super::rejection::Rejection;
use super::shortage::{self, Shortage};
use super::spread::Violation;
use crate::view::{HostPort, NodeUsage};
use crate::{node_affinity, toleration};

/// Runs the filters in kube-scheduler's order and passes each rejection to `on_rejection`. Stops when the callback
/// returns `ControlFlow::Break`.
fn run_filters<'a, B>(
    profile: &CycleState<'_>,
    state: &NodeState<'a>,
    node: usize,
    mut on_rejection: impl FnMut(Rejection<'a>) -> ControlFlow<B>,
) -> ControlFlow<B> {
    let scheduler = &profile.scheduler;
    let mut reject = |rejection: Rejection<'a>| match scheduler.filters_by(rejection.plugin()) {
        true => on_rejection(rejection),
        false => ControlFlow::Continue(()),
    };
    if let Some(claim_error) = &profile.volumes.claim_error {
        reject(Rejection::Claim(claim_error.clone()))?;
    }
    if state.unschedulable && !profile.tolerates_unschedulable {
        reject(Rejection::Unschedulable)?;
    }

    for taint in &state.taints {
        if !toleration::any_tolerates(profile.tolerations, taint) {
            reject(Rejection::Taint(taint))?;
        }
    }

    if scheduler.added_affinity.is_some() && !node_affinity::is_allowed_by(scheduler, state.node) {
        reject(Rejection::AddedAffinity)?;
    }
    if profile.selects_nodes && !node_affinity::allows(profile.spec, state.node) {
        reject(Rejection::NodeAffinity)?;
    }
    if conflicting_ports(profile, state).next().is_some() {
        reject(Rejection::Ports)?;
    }

    if may_be_short(profile, state) {
        let insufficient = shortages(profile, state);
        if !insufficient.is_empty() {
            reject(Rejection::Resources(insufficient))?;
        }
    }

    if let Err(rejection) = profile.volumes.check(state.node) {
        reject(rejection)?;
    }
    for (number, constraint) in profile.hard_spread.iter().enumerate() {
        match constraint.violation(node) {
            None => {}
            Some(Violation::Label) => reject(Rejection::SpreadLabel(number))?,
            Some(Violation::Skew) => reject(Rejection::Spread(number))?,
        }
    }

    if profile.pod_affinity.has_terms() {
        for rejection in profile.pod_affinity.rejections(node) {
            reject(rejection)?;
        }
    }

    if let Some(claims) = &profile.claims
        && let Err(failure) = claims.evaluate(state, node)
    {
        reject(Rejection::Devices(failure))?;
    }
    if let Some(feature) = profile.required_feature
        && !declared_features::is_supported(feature, state.node)
    {
        reject(Rejection::MissingFeature(feature))?;
    }
    ControlFlow::Continue(())
}

/// Runs the filters and returns the first rejection.
pub(super) fn check<'a>(
    profile: &CycleState<'_>,
    state: &NodeState<'a>,
    node: usize,
) -> Result<(), Rejection<'a>> {
    match run_filters(profile, state, node, ControlFlow::Break) {
        ControlFlow::Break(rejection) => Err(rejection),
        ControlFlow::Continue(()) => Ok(()),
    }
}

/// Runs all filters and returns every rejection.
pub(super) fn all_rejections<'a>(
    profile: &CycleState<'_>,
    state: &NodeState<'a>,
    node: usize,
) -> Vec<Rejection<'a>> {
    let mut rejections = Vec::new();
    let _ = run_filters(profile, state, node, |rejection| {
        rejections.push(rejection);
        ControlFlow::<!>::Continue(())
    });
    rejections
}

/// Returns the pod's host ports that are already in use on the node.
pub(super) fn conflicting_ports<'p>(
    profile: &'p CycleState<'_>,
    state: &NodeState<'_>,
) -> impl Iterator<Item = &'p HostPort> {
    let ports = profile.demand.host_ports.iter();
    ports.filter(move |port| is_port_in_use(port, &state.usage))
}

fn is_port_in_use(port: &HostPort, usage: &NodeUsage) -> bool {
    const ANY: &str = "0.0.0.0";
    let (protocol, address, number) = port;
    usage
        .host_ports
        .keys()
        .any(|(other_protocol, other_address, other_number)| {
            number == other_number
                && protocol == other_protocol
                && (address == other_address || address == ANY || other_address == ANY)
        })
}

/// Returns one tuple for each of pod count, CPU, memory and ephemeral storage. A tuple holds the resource name, the
/// pod's request, the node's allocatable amount, and the amount already requested on the node.
fn standard_resources(
    profile: &CycleState<'_>,
    state: &NodeState<'_>,
) -> [(&'static str, i64, i64, i64); 4] {
    let requests = &profile.demand.requests;
    let allocatable = state.allocatable;
    let used = &state.usage.requested;
    [
        (shortage::PODS, 1, allocatable.pods, used.pods),
        (
            "cpu",
            requests.cpu_milli,
            allocatable.cpu_milli,
            used.cpu_milli,
        ),
        (
            "memory",
            requests.memory_bytes,
            allocatable.memory_bytes,
            used.memory_bytes,
        ),
        (
            "ephemeral-storage",
            requests.ephemeral_storage_bytes,
            allocatable.ephemeral_storage_bytes,
            used.ephemeral_storage_bytes,
        ),
    ]
}

/// A cheap pre-check for a resource shortage. It avoids the full check in the common case: the filter runs on hundreds
/// of nodes per pod, and nearly all of those nodes have enough capacity.
fn may_be_short(profile: &CycleState<'_>, state: &NodeState<'_>) -> bool {
    let exceeds = |(_, request, allocatable, used): &(&str, i64, i64, i64)| {
        *request > allocatable.saturating_sub(*used)
    };
    standard_resources(profile, state).iter().any(exceeds)
        || !profile.demand.requests.extended.is_empty()
}

fn shortages(profile: &CycleState<'_>, state: &NodeState<'_>) -> Vec<Shortage> {
    let requests = &profile.demand.requests;
    let allocatable = state.allocatable;
    let used = &state.usage.requested;
    let mut insufficient = Vec::new();
    for (name, request, allocatable, used) in standard_resources(profile, state) {
        insufficient.extend(shortage::of(request, allocatable, used, || {
            Cow::Borrowed(name)
        }));
    }
    for (name, request) in &requests.extended {
        let allocatable = allocatable.extended.get(name).copied().unwrap_or(0);
        let used = used.extended.get(name).copied().unwrap_or(0);
        let is_claimed = allocatable == 0
            && profile
                .claims
                .as_ref()
                .is_some_and(|claims| claims.provides_resource(name));
        if !profile.scheduler.fit.ignores(name) && !is_claimed {
            insufficient.extend(shortage::of(*request, allocatable, used, || {
                name.clone().into()
            }));
        }
    }
    insufficient
}
