//! The kinds of the API group `discovery.k8s.io`.

use super::RuleSet;
use super::row::{Row, grouped};

pub static ENDPOINT_SLICE: Row = grouped(
    "discovery.k8s.io",
    "io.k8s.api.discovery.v1",
    "EndpointSlice",
    "endpointslices",
    "endpointslice",
    "/registry/discovery.k8s.io/endpointslices",
    RuleSet::EndpointSlice,
);
