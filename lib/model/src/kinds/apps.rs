//! The kinds of the API group `apps`.

use super::RuleSet;
use super::row::{Row, SCALE, STATUS, grouped};

pub static CONTROLLER_REVISION: Row = grouped(
    "apps",
    "io.k8s.api.apps.v1",
    "ControllerRevision",
    "controllerrevisions",
    "controllerrevision",
    "/registry/apps/controllerrevisions",
    RuleSet::ControllerRevision,
);

pub static DAEMON_SET: Row = Row {
    short_names: &["ds"],
    categories: &["all"],
    subresources: &[STATUS],
    ..grouped(
        "apps",
        "io.k8s.api.apps.v1",
        "DaemonSet",
        "daemonsets",
        "daemonset",
        "/registry/apps/daemonsets",
        RuleSet::DaemonSet,
    )
};

pub static DEPLOYMENT: Row = Row {
    short_names: &["deploy"],
    categories: &["all"],
    subresources: &[SCALE, STATUS],
    ..grouped(
        "apps",
        "io.k8s.api.apps.v1",
        "Deployment",
        "deployments",
        "deployment",
        "/registry/apps/deployments",
        RuleSet::Deployment,
    )
};

pub static REPLICA_SET: Row = Row {
    short_names: &["rs"],
    categories: &["all"],
    subresources: &[SCALE, STATUS],
    ..grouped(
        "apps",
        "io.k8s.api.apps.v1",
        "ReplicaSet",
        "replicasets",
        "replicaset",
        "/registry/apps/replicasets",
        RuleSet::ReplicaSet,
    )
};

pub static STATEFUL_SET: Row = Row {
    short_names: &["sts"],
    categories: &["all"],
    subresources: &[SCALE, STATUS],
    ..grouped(
        "apps",
        "io.k8s.api.apps.v1",
        "StatefulSet",
        "statefulsets",
        "statefulset",
        "/registry/apps/statefulsets",
        RuleSet::StatefulSet,
    )
};
