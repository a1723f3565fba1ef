//! The kinds of the API group `metrics.k8s.io`.

use super::RuleSet;
use super::row::{GET_LIST, Row, grouped};

pub(crate) const GROUP: &str = "metrics.k8s.io";
const PACKAGE: &str = "io.k8s.metrics.pkg.apis.metrics.v1beta1";

pub static NODE_METRICS: Row = Row {
    version: "v1beta1",
    namespaced: false,
    verbs: GET_LIST,
    ..grouped(
        GROUP,
        PACKAGE,
        "NodeMetrics",
        "nodes",
        "",
        "",
        RuleSet::NodeMetrics,
    )
};

pub static POD_METRICS: Row = Row {
    version: "v1beta1",
    verbs: GET_LIST,
    ..grouped(
        GROUP,
        PACKAGE,
        "PodMetrics",
        "pods",
        "",
        "",
        RuleSet::PodMetrics,
    )
};
