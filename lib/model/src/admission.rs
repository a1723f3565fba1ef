//! Webhooks and policies that users bring (admissionregistration.k8s.io), as far as they can be decided without waiting.
//!
//! In: their objects as they are stored, a write as they are shown it. Out: whether one is concerned ([`Constraints`]),
//! what its conditions say ([`Conditions`]), what a policy refuses ([`Validating`]) or changes ([`Mutating`]), and where an
//! expression does not fit the types of what it is about ([`check_types`]).
//!
//! Invariants: an expression costs no more than Kubernetes allows it, and what is wrong with one is a text, which the
//! failure policy of its owner is applied to.

mod condition;
mod constraints;
mod evaluate;
mod expression;
mod mutating;
#[cfg(test)]
mod tests;
mod types;
mod validating;

pub use condition::{Conditions, Match};
pub use constraints::{Constraints, InvalidSelector, Request};
pub use evaluate::AdmissionInput;
pub(crate) use expression::{Declarations, ExpectedType, VariableTypes, compile};
pub use mutating::{Mutating, MutationError};
pub use types::check_types;
pub use validating::{PolicyOutcome, Validating, ValidationFailure};

use serde_json::Value;

/// Whether a policy or webhook refuses what it cannot judge.
pub fn fails_closed(object: &Value) -> bool {
    object["failurePolicy"] != "Ignore"
}
