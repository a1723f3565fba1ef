//! The kinds of the API group `flowcontrol.apiserver.k8s.io`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";

pub static FLOW_SCHEMA: Row = Row {
    namespaced: false,
    subresources: &[STATUS],
    ..grouped(
        GROUP,
        "io.k8s.api.flowcontrol.v1",
        "FlowSchema",
        "flowschemas",
        "flowschema",
        "/registry/flowcontrol.apiserver.k8s.io/flowschemas",
        RuleSet::FlowSchema,
    )
};

pub static PRIORITY_LEVEL_CONFIGURATION: Row = Row {
    namespaced: false,
    subresources: &[STATUS],
    ..grouped(
        GROUP,
        "io.k8s.api.flowcontrol.v1",
        "PriorityLevelConfiguration",
        "prioritylevelconfigurations",
        "prioritylevelconfiguration",
        "/registry/flowcontrol.apiserver.k8s.io/prioritylevelconfigurations",
        RuleSet::PriorityLevelConfiguration,
    )
};

/// The condition that reports whether the referenced priority level is missing.
pub const FLOW_SCHEMA_DANGLING: &str = "Dangling";
