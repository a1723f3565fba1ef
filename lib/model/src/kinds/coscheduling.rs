//! The kinds of the API group `scheduling.x-k8s.io`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

pub(crate) const GROUP: &str = "scheduling.x-k8s.io";

pub static COSCHEDULING_POD_GROUP: Row = Row {
    version: "v1alpha1",
    short_names: &["pg", "pgs"],
    subresources: &[STATUS],
    ..grouped(
        GROUP,
        "io.x-k8s.scheduling.v1alpha1",
        "PodGroup",
        "podgroups",
        "podgroup",
        "/registry/scheduling.x-k8s.io/podgroups",
        RuleSet::CoschedulingPodGroup,
    )
};

/// The pod label whose value is the name of the pod's PodGroup.
pub const POD_GROUP_LABEL: &str = "scheduling.x-k8s.io/pod-group";
