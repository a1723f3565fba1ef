//! Dynamic admission control (`admissionregistration.k8s.io`): the parts of admission webhooks and policies that need
//! no I/O.
//!
//! This module matches a request against the rules and selectors of a webhook or policy ([`Constraints`]), and
//! evaluates its match conditions ([`Conditions`]). It also runs admission policies ([`Validating`], [`Mutating`]) and
//! type-checks their expressions ([`check_types`]).
//!
//! Expressions are subject to Kubernetes' CEL cost limits. If an evaluation fails, the error is returned as a message.
//! The `failurePolicy` of the webhook or policy then determines whether the request is rejected.

mod condition;
mod constraints;
mod evaluate;
mod mutating;
#[cfg(test)]
mod tests;
mod types;
mod validating;

pub use condition::{Conditions, Match};
pub use constraints::{Constraints, InvalidSelector, Request};
pub use evaluate::AdmissionInput;
pub use mutating::{Mutating, MutationError};
pub use types::check_types;
pub use validating::{PolicyOutcome, Validating, ValidationFailure};

use serde_json::Value;

/// Returns true if the webhook or policy rejects a request when evaluation fails (`failurePolicy` is not `Ignore`).
pub fn fails_closed(object: &Value) -> bool {
    object["failurePolicy"] != "Ignore"
}
