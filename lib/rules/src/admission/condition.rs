//! CEL `matchConditions`, which further filter the requests that match the rules of a webhook or policy.

use serde_json::Value;
use trireme_cel::Value as Found;
use trireme_model::json::{items, text};

use super::evaluate::{AdmissionInput, CONDITIONS_COST_BUDGET, Evaluator};
use crate::policy_expression::{Declarations, ExpectedType, Expression, Scope, Variable};

#[derive(Debug, Default)]
pub struct Conditions(Vec<Expression>);

/// The result of evaluating match conditions for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    Yes,
    No,
    /// No condition is false, but at least one failed to evaluate. The failure policy decides the outcome.
    Error(String),
}

impl Conditions {
    /// Compiles the `matchConditions` of a webhook.
    pub fn for_webhook(conditions: &Value) -> Conditions {
        let options = Declarations {
            authorizer: true,
            ..Declarations::default()
        };
        Conditions::compile(conditions, &Scope::new(options))
    }

    pub(super) fn compile(conditions: &Value, scope: &Scope) -> Conditions {
        let compiled = items(conditions)
            .iter()
            .map(|condition| scope.compile(text(condition, "expression"), ExpectedType::Bool));
        Conditions(compiled.collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn evaluate(&self, data: &AdmissionInput<'_>) -> Match {
        self.evaluate_with(data, &[])
    }

    pub(super) fn evaluate_with<'a>(
        &'a self,
        data: &AdmissionInput<'a>,
        variables: &'a [Variable],
    ) -> Match {
        let mut evaluator = Evaluator::new(data, variables, CONDITIONS_COST_BUDGET);
        let mut errors = Vec::new();
        for condition in &self.0 {
            match evaluator.run(condition) {
                Ok(Found::Bool(true)) => {}
                Ok(_) => return Match::No,
                Err(error) => errors.push(error),
            }
        }
        match errors.len() {
            0 => Match::Yes,
            1 => Match::Error(errors.remove(0)),
            _ => Match::Error(format!("[{}]", errors.join(", "))),
        }
    }
}
