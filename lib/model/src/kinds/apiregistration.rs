//! The kinds of the API group `apiregistration.k8s.io`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

pub static API_SERVICE: Row = Row {
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[STATUS],
    ..grouped(
        "apiregistration.k8s.io",
        "io.k8s.kube-aggregator.pkg.apis.apiregistration.v1",
        "APIService",
        "apiservices",
        "apiservice",
        "/registry/apiregistration.k8s.io/apiservices",
        RuleSet::ApiService,
    )
};
