//! The reasons for which filter plugins reject a node, with kube-scheduler's messages.

use std::mem::discriminant;
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Taint;

use super::dra::{self, AllocationFailure};
use super::shortage::Shortage;

/// The reason that a filter rejected a node.
#[derive(Clone, Debug)]
pub(super) enum Rejection<'a> {
    /// A problem with one of the pod's PVCs rules out every node.
    Claim(Arc<str>),
    Unschedulable,
    Taint(&'a Taint),
    /// The node does not match the scheduler profile's `addedAffinity`.
    AddedAffinity,
    NodeAffinity,
    /// The node does not declare this feature, which the pod needs.
    MissingFeature(&'static str),
    Ports,
    Resources(Vec<Shortage>),
    /// Another pod already mounts one of the pod's `ReadWriteOncePod` PVCs.
    ClaimInUse,
    /// The node has reached a CSI driver's volume limit.
    TooManyVolumes,
    Volumes(Conflicts),
    /// The labels of a PV name other zones or regions than the node's.
    VolumeZone,
    /// The node lacks the topology key label of a topology spread constraint. The value is the index of that
    /// constraint. Likewise, the next four variants hold the index of the violated constraint or affinity term.
    SpreadLabel(usize),
    Spread(usize),
    PodAffinity(usize),
    PodAntiAffinity(usize),
    ExistingAntiAffinity(usize),
    Devices(Rc<AllocationFailure>),
}

impl Rejection<'_> {
    pub fn plugin(&self) -> &'static str {
        match self {
            Rejection::Unschedulable => "NodeUnschedulable",
            Rejection::Taint(_) => "TaintToleration",
            Rejection::AddedAffinity | Rejection::NodeAffinity => "NodeAffinity",
            Rejection::MissingFeature(_) => "NodeDeclaredFeatures",
            Rejection::Ports => "NodePorts",
            Rejection::Devices(_) => dra::PLUGIN,
            Rejection::Resources(_) => "NodeResourcesFit",
            Rejection::ClaimInUse => "VolumeRestrictions",
            Rejection::TooManyVolumes => "NodeVolumeLimits",
            Rejection::Claim(_) | Rejection::Volumes(_) => "VolumeBinding",
            Rejection::VolumeZone => "VolumeZone",
            Rejection::SpreadLabel(_) | Rejection::Spread(_) => "PodTopologySpread",
            Rejection::PodAffinity(_)
            | Rejection::PodAntiAffinity(_)
            | Rejection::ExistingAntiAffinity(_) => "InterPodAffinity",
        }
    }

    /// Returns true if another rejection produces the same messages.
    pub fn has_same_reasons(&self, other: &Rejection<'_>) -> bool {
        match (self, other) {
            (Rejection::Claim(one), Rejection::Claim(other)) => one == other,
            (Rejection::Taint(one), Rejection::Taint(other)) => {
                one.key == other.key && one.value == other.value
            }
            (Rejection::Resources(one), Rejection::Resources(other)) => {
                let one = one.iter();
                let other = other.iter();
                one.map(|shortage| &shortage.resource)
                    .eq(other.map(|shortage| &shortage.resource))
            }
            (Rejection::Volumes(one), Rejection::Volumes(other)) => one == other,
            (Rejection::Devices(one), Rejection::Devices(other)) => one.reason == other.reason,
            _ => discriminant(self) == discriminant(other),
        }
    }

    /// Returns the kube-scheduler messages. There are several if the node lacks more than one resource.
    pub fn reasons(&self) -> Vec<String> {
        let one = |reason: &str| vec![reason.to_owned()];
        match self {
            Rejection::Claim(message) => one(message),
            Rejection::Devices(failure) => one(&failure.reason),
            Rejection::ClaimInUse => one(
                "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode",
            ),
            Rejection::TooManyVolumes => one("node(s) exceed max volume count"),
            Rejection::Volumes(conflicts) => conflicts.reasons(),
            Rejection::VolumeZone => one("node(s) had no available volume zone"),
            Rejection::Unschedulable => one("node(s) were unschedulable"),
            Rejection::Taint(taint) => {
                let value = taint.value.as_deref().unwrap_or_default();
                vec![format!(
                    "node(s) had untolerated taint {{{}: {value}}}",
                    taint.key
                )]
            }
            Rejection::AddedAffinity => {
                one("node(s) didn't match scheduler-enforced node affinity")
            }
            Rejection::NodeAffinity => one("node(s) didn't match Pod's node affinity/selector"),
            Rejection::MissingFeature(_) => one("node(s) didn't match Pod's required features"),
            Rejection::Ports => one("node(s) didn't have free ports for the requested pod ports"),
            Rejection::Resources(insufficient) => {
                insufficient.iter().map(Shortage::reason).collect()
            }
            Rejection::SpreadLabel(_) => {
                one("node(s) didn't match pod topology spread constraints (missing required label)")
            }
            Rejection::Spread(_) => one("node(s) didn't match pod topology spread constraints"),
            Rejection::PodAffinity(_) => one("node(s) didn't match pod affinity rules"),
            Rejection::PodAntiAffinity(_) => one("node(s) didn't match pod anti-affinity rules"),
            Rejection::ExistingAntiAffinity(_) => {
                one("node(s) didn't satisfy existing pods anti-affinity rules")
            }
        }
    }

    /// Returns true if preempting other pods could resolve the rejection.
    pub fn is_resolvable(&self) -> bool {
        match self {
            Rejection::Resources(insufficient) => {
                !insufficient.iter().any(Shortage::exceeds_allocatable)
            }
            Rejection::Ports
            | Rejection::ClaimInUse
            | Rejection::TooManyVolumes
            | Rejection::Spread(_)
            | Rejection::PodAntiAffinity(_)
            | Rejection::ExistingAntiAffinity(_) => true,
            Rejection::Claim(_)
            | Rejection::Volumes(_)
            | Rejection::VolumeZone
            | Rejection::MissingFeature(_)
            | Rejection::Unschedulable
            | Rejection::Taint(_)
            | Rejection::AddedAffinity
            | Rejection::NodeAffinity
            | Rejection::SpreadLabel(_)
            | Rejection::Devices(_)
            | Rejection::PodAffinity(_) => false,
        }
    }
}

/// The reasons that a node cannot satisfy a pod's volumes. Several can apply at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Conflicts {
    pub node_affinity: bool,
    pub nothing_to_bind: bool,
    pub no_capacity: bool,
    pub lost: bool,
}

impl Conflicts {
    /// Returns kube-scheduler's message for each volume conflict that rules out the node.
    pub fn reasons(self) -> Vec<String> {
        let all = [
            (
                self.node_affinity,
                "node(s) didn't match PersistentVolume's node affinity",
            ),
            (
                self.nothing_to_bind,
                "node(s) didn't find available persistent volumes to bind",
            ),
            (self.no_capacity, "node(s) did not have enough free storage"),
            (
                self.lost,
                "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",
            ),
        ];
        let active = all.iter().filter(|(applies, _)| *applies);
        active.map(|(_, reason)| (*reason).to_owned()).collect()
    }
}
