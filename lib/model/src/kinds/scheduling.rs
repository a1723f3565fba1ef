//! The kinds of the API group `scheduling.k8s.io`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

const PACKAGE: &str = "io.k8s.api.scheduling.v1alpha2";

pub static PRIORITY_CLASS: Row = Row {
    short_names: &["pc"],
    namespaced: false,
    ..grouped(
        "scheduling.k8s.io",
        "io.k8s.api.scheduling.v1",
        "PriorityClass",
        "priorityclasses",
        "priorityclass",
        "/registry/scheduling.k8s.io/priorityclasses",
        RuleSet::PriorityClass,
    )
};

pub static POD_GROUP: Row = Row {
    version: "v1alpha2",
    subresources: &[STATUS],
    ..grouped(
        "scheduling.k8s.io",
        PACKAGE,
        "PodGroup",
        "podgroups",
        "podgroup",
        "/registry/scheduling.k8s.io/podgroups",
        RuleSet::PodGroup,
    )
};

pub static WORKLOAD: Row = Row {
    version: "v1alpha2",
    ..grouped(
        "scheduling.k8s.io",
        PACKAGE,
        "Workload",
        "workloads",
        "workload",
        "/registry/scheduling.k8s.io/workloads",
        RuleSet::Workload,
    )
};
