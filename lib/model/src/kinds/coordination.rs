//! The kinds of the API group `coordination.k8s.io`.

use super::RuleSet;
use super::row::{Row, grouped};

pub static LEASE: Row = grouped(
    "coordination.k8s.io",
    "io.k8s.api.coordination.v1",
    "Lease",
    "leases",
    "lease",
    "/registry/coordination.k8s.io/leases",
    RuleSet::Lease,
);
