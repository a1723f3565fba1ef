//! Filters: why a node can not take a pod, in kube-scheduler's order and words.

use std::borrow::Cow;
use std::convert::Infallible;
use std::mem::discriminant;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Taint;

use super::cluster::NodeState;
use super::devices::{self, Lack};
use super::mounts::Conflicts;
use super::profile::Profile;
use super::shortage::{self, Shortage};
use super::spread::Misfit;
use super::{nodeaffinity, toleration};
use crate::view::{HostPort, NodeUsage};

/// A filter that refused a node, and why.
#[derive(Clone, Debug)]
pub(super) enum Refusal<'a> {
    /// No node will do, for one of the pod's claims.
    Claim(Arc<str>),
    Unschedulable,
    Taint(&'a Taint),
    /// The scheduler asks for other nodes, whatever the pod does.
    AddedAffinity,
    NodeAffinity,
    Ports,
    Resources(Vec<Shortage>),
    /// Another pod mounts a claim that only one may have.
    ClaimInUse,
    /// It has as many volumes of a storage driver as it can have.
    TooManyVolumes,
    Volumes(Conflicts),
    /// With the number of the constraint among the profile's; those below, of the term.
    SpreadLabel(usize),
    Spread(usize),
    PodAffinity(usize),
    PodAntiAffinity(usize),
    ExistingAntiAffinity(usize),
    Devices(Rc<Lack>),
}

impl Refusal<'_> {
    pub fn plugin(&self) -> &'static str {
        match self {
            Refusal::Unschedulable => "NodeUnschedulable",
            Refusal::Taint(_) => "TaintToleration",
            Refusal::AddedAffinity | Refusal::NodeAffinity => "NodeAffinity",
            Refusal::Ports => "NodePorts",
            Refusal::Devices(_) => devices::PLUGIN,
            Refusal::Resources(_) => "NodeResourcesFit",
            Refusal::ClaimInUse => "VolumeRestrictions",
            Refusal::TooManyVolumes => "NodeVolumeLimits",
            Refusal::Claim(_) | Refusal::Volumes(_) => "VolumeBinding",
            Refusal::SpreadLabel(_) | Refusal::Spread(_) => "PodTopologySpread",
            Refusal::PodAffinity(_)
            | Refusal::PodAntiAffinity(_)
            | Refusal::ExistingAntiAffinity(_) => "InterPodAffinity",
        }
    }

    /// Whether another refusal has the same reasons.
    pub fn says_the_same(&self, other: &Refusal<'_>) -> bool {
        match (self, other) {
            (Refusal::Claim(one), Refusal::Claim(other)) => one == other,
            (Refusal::Taint(one), Refusal::Taint(other)) => {
                one.key == other.key && one.value == other.value
            }
            (Refusal::Resources(one), Refusal::Resources(other)) => {
                let (one, other) = (one.iter(), other.iter());
                one.map(|it| &it.resource).eq(other.map(|it| &it.resource))
            }
            (Refusal::Volumes(one), Refusal::Volumes(other)) => one == other,
            (Refusal::Devices(one), Refusal::Devices(other)) => one.reason == other.reason,
            _ => discriminant(self) == discriminant(other),
        }
    }

    /// Kubernetes' words; a node can lack several resources at once.
    pub fn reasons(&self) -> Vec<String> {
        let one = |reason: &str| vec![reason.to_owned()];
        match self {
            Refusal::Claim(why) => one(why),
            Refusal::Devices(lack) => one(&lack.reason),
            Refusal::ClaimInUse => one(
                "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode",
            ),
            Refusal::TooManyVolumes => one("node(s) exceed max volume count"),
            Refusal::Volumes(conflicts) => conflicts.reasons(),
            Refusal::Unschedulable => one("node(s) were unschedulable"),
            Refusal::Taint(taint) => {
                let value = taint.value.as_deref().unwrap_or_default();
                vec![format!(
                    "node(s) had untolerated taint {{{}: {value}}}",
                    taint.key
                )]
            }
            Refusal::AddedAffinity => one("node(s) didn't match scheduler-enforced node affinity"),
            Refusal::NodeAffinity => one("node(s) didn't match Pod's node affinity/selector"),
            Refusal::Ports => one("node(s) didn't have free ports for the requested pod ports"),
            Refusal::Resources(lacking) => lacking.iter().map(Shortage::reason).collect(),
            Refusal::SpreadLabel(_) => {
                one("node(s) didn't match pod topology spread constraints (missing required label)")
            }
            Refusal::Spread(_) => one("node(s) didn't match pod topology spread constraints"),
            Refusal::PodAffinity(_) => one("node(s) didn't match pod affinity rules"),
            Refusal::PodAntiAffinity(_) => one("node(s) didn't match pod anti-affinity rules"),
            Refusal::ExistingAntiAffinity(_) => {
                one("node(s) didn't satisfy existing pods anti-affinity rules")
            }
        }
    }

    /// Whether the node would fit were other pods not there.
    pub fn is_curable(&self) -> bool {
        match self {
            Refusal::Resources(lacking) => !lacking.iter().any(Shortage::is_hopeless),
            Refusal::Ports
            | Refusal::ClaimInUse
            | Refusal::TooManyVolumes
            | Refusal::Spread(_)
            | Refusal::PodAntiAffinity(_)
            | Refusal::ExistingAntiAffinity(_) => true,
            Refusal::Claim(_)
            | Refusal::Volumes(_)
            | Refusal::Unschedulable
            | Refusal::Taint(_)
            | Refusal::AddedAffinity
            | Refusal::NodeAffinity
            | Refusal::SpreadLabel(_)
            | Refusal::Devices(_)
            | Refusal::PodAffinity(_) => false,
        }
    }
}

/// Asks all filters in kube-scheduler's order, until `heard` has heard enough.
fn walk<'a, B>(
    profile: &Profile<'_>,
    state: &NodeState<'a>,
    node: usize,
    mut heard: impl FnMut(Refusal<'a>) -> ControlFlow<B>,
) -> ControlFlow<B> {
    let scheduler = &profile.scheduler;
    let mut refused = |refusal: Refusal<'a>| match scheduler.filters_by(refusal.plugin()) {
        true => heard(refusal),
        false => ControlFlow::Continue(()),
    };
    if let Some(obstacle) = &profile.mounts.obstacle {
        refused(Refusal::Claim(obstacle.clone()))?;
    }
    if state.unschedulable && !profile.tolerates_unschedulable {
        refused(Refusal::Unschedulable)?;
    }
    for taint in &state.taints {
        if !toleration::any_tolerates(profile.tolerations, taint) {
            refused(Refusal::Taint(taint))?;
        }
    }
    if scheduler.added_affinity.is_some() && !nodeaffinity::is_allowed_by(scheduler, state.node) {
        refused(Refusal::AddedAffinity)?;
    }
    if profile.selects_nodes && !nodeaffinity::allows(profile.spec, state.node) {
        refused(Refusal::NodeAffinity)?;
    }
    if taken_ports(profile, state).next().is_some() {
        refused(Refusal::Ports)?;
    }
    if may_be_short(profile, state) {
        let lacking = shortages(profile, state);
        if !lacking.is_empty() {
            refused(Refusal::Resources(lacking))?;
        }
    }
    if let Err(refusal) = profile.mounts.check(state.node) {
        refused(refusal)?;
    }
    for (number, constraint) in profile.hard_spread.iter().enumerate() {
        match constraint.misfit(node) {
            None => {}
            Some(Misfit::Label) => refused(Refusal::SpreadLabel(number))?,
            Some(Misfit::Skew) => refused(Refusal::Spread(number))?,
        }
    }
    if profile.company.has_terms() {
        for refusal in profile.company.refusals(node) {
            refused(refusal)?;
        }
    }
    if let Some(claims) = &profile.claims
        && let Err(lack) = claims.verdict(state, node)
    {
        refused(Refusal::Devices(lack))?;
    }
    ControlFlow::Continue(())
}

/// The first filter that refuses the node.
pub(super) fn check<'a>(
    profile: &Profile<'_>,
    state: &NodeState<'a>,
    node: usize,
) -> Result<(), Refusal<'a>> {
    match walk(profile, state, node, ControlFlow::Break) {
        ControlFlow::Break(refusal) => Err(refusal),
        ControlFlow::Continue(()) => Ok(()),
    }
}

/// All that is wrong with the node.
pub(super) fn refusals<'a>(
    profile: &Profile<'_>,
    state: &NodeState<'a>,
    node: usize,
) -> Vec<Refusal<'a>> {
    let mut refusals = Vec::new();
    let _ = walk(profile, state, node, |refusal| {
        refusals.push(refusal);
        ControlFlow::<Infallible>::Continue(())
    });
    refusals
}

/// Ports that the pod wants and others have.
pub(super) fn taken_ports<'p>(
    profile: &'p Profile<'_>,
    state: &NodeState<'_>,
) -> impl Iterator<Item = &'p HostPort> {
    let ports = profile.demand.host_ports.iter();
    ports.filter(move |port| is_taken(port, &state.usage))
}

fn is_taken(port: &HostPort, usage: &NodeUsage) -> bool {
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

/// What every node has, by name: how much the pod wants, the node has, and others use.
fn common(profile: &Profile<'_>, state: &NodeState<'_>) -> [(&'static str, i64, i64, i64); 4] {
    let wanted = &profile.demand.requests;
    let (has, used) = (state.allocatable, &state.usage.requested);
    [
        (shortage::PODS, 1, has.pods, used.pods),
        ("cpu", wanted.cpu_milli, has.cpu_milli, used.cpu_milli),
        (
            "memory",
            wanted.memory_bytes,
            has.memory_bytes,
            used.memory_bytes,
        ),
        (
            "ephemeral-storage",
            wanted.ephemeral_storage_bytes,
            has.ephemeral_storage_bytes,
            used.ephemeral_storage_bytes,
        ),
    ]
}

/// Asked of hundreds of nodes for each pod, nearly all of which have room.
fn may_be_short(profile: &Profile<'_>, state: &NodeState<'_>) -> bool {
    let exceeds =
        |(_, wants, has, used): &(&str, i64, i64, i64)| *wants > has.saturating_sub(*used);
    common(profile, state).iter().any(exceeds) || !profile.demand.requests.extended.is_empty()
}

fn shortages(profile: &Profile<'_>, state: &NodeState<'_>) -> Vec<Shortage> {
    let wanted = &profile.demand.requests;
    let (has, used) = (state.allocatable, &state.usage.requested);
    let mut lacking = Vec::new();
    for (name, wants, has, used) in common(profile, state) {
        lacking.extend(shortage::of(wants, has, used, || Cow::Borrowed(name)));
    }
    for (name, wants) in &wanted.extended {
        let has = has.extended.get(name).copied().unwrap_or(0);
        let used = used.extended.get(name).copied().unwrap_or(0);
        let is_claimed = has == 0
            && profile
                .claims
                .as_ref()
                .is_some_and(|it| it.stand_in_for(name));
        if !profile.scheduler.fit.ignores(name) && !is_claimed {
            lacking.extend(shortage::of(*wants, has, used, || name.clone().into()));
        }
    }
    lacking
}
