//! The kinds of the API group `node.k8s.io`.

use super::RuleSet;
use super::row::{Row, grouped};

pub static RUNTIME_CLASS: Row = Row {
    namespaced: false,
    ..grouped(
        "node.k8s.io",
        "io.k8s.api.node.v1",
        "RuntimeClass",
        "runtimeclasses",
        "runtimeclass",
        "/registry/node.k8s.io/runtimeclasses",
        RuleSet::RuntimeClass,
    )
};
