//! Conditions on which a webhook or policy is asked about a request that its rules mean.

use serde_json::Value;
use trireme_cel::Value as Found;

use super::evaluate::{CONDITIONS_MAX, Data, Evaluator};
use super::expression::{Expression, Known, Scope, Variable, Wanted};
use crate::validate::{items, text};

#[derive(Debug, Default)]
pub struct Conditions(Vec<Expression>);

/// What conditions say of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    Yes,
    No,
    /// None says no, and some say nothing: it is for the failure policy to decide.
    Fault(String),
}

impl Conditions {
    /// `matchConditions` of a webhook.
    pub fn of_webhook(conditions: &Value) -> Conditions {
        let known = Known {
            authorizer: true,
            ..Known::default()
        };
        Conditions::read(conditions, &Scope::new(known))
    }

    pub(super) fn read(conditions: &Value, scope: &Scope) -> Conditions {
        let read = items(conditions)
            .iter()
            .map(|condition| scope.read(text(condition, "expression"), Wanted::Bool));
        Conditions(read.collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn ask(&self, data: &Data<'_>) -> Match {
        self.ask_with(data, &[])
    }

    pub(super) fn ask_with<'a>(&'a self, data: &Data<'a>, variables: &'a [Variable]) -> Match {
        let mut evaluator = Evaluator::new(data, variables, CONDITIONS_MAX);
        let mut faults = Vec::new();
        for condition in &self.0 {
            match evaluator.run(condition) {
                Ok(Found::Bool(true)) => {}
                Ok(_) => return Match::No,
                Err(why) => faults.push(why),
            }
        }
        match faults.len() {
            0 => Match::Yes,
            1 => Match::Fault(faults.remove(0)),
            _ => Match::Fault(format!("[{}]", faults.join(", "))),
        }
    }
}
