//! The kinds of the API group `policy`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

pub static POD_DISRUPTION_BUDGET: Row = Row {
    short_names: &["pdb"],
    subresources: &[STATUS],
    ..grouped(
        "policy",
        "io.k8s.api.policy.v1",
        "PodDisruptionBudget",
        "poddisruptionbudgets",
        "poddisruptionbudget",
        "/registry/policy/poddisruptionbudgets",
        RuleSet::PodDisruptionBudget,
    )
};
