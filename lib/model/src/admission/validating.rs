//! What a ValidatingAdmissionPolicy says of a request.

use serde_json::Value;
use trireme_cel::Value as Found;

use super::condition::{Conditions, Match};
use super::evaluate::{Data, Evaluator, POLICY_MAX};
use super::expression::{Expression, Known, Scope, Variable, Wanted};
use super::fails;
use crate::validate::{items, text};

/// Longest message that an expression may make.
const MESSAGE_MAX: usize = 5 * 1024;
/// Longest note for the audit.
const NOTE_MAX: usize = 10 * 1024;

#[derive(Debug)]
pub struct Validating {
    fails: bool,
    conditions: Conditions,
    variables: Vec<Variable>,
    validations: Vec<Validation>,
    notes: Vec<(String, Expression)>,
}

#[derive(Debug)]
struct Validation {
    expression: Expression,
    message: String,
    message_expression: Option<Expression>,
    reason: String,
}

/// What speaks against a request. What is done about it, the binding says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Of the validation in its policy.
    pub index: usize,
    pub message: String,
    /// `Invalid`, `Forbidden` or the like.
    pub reason: String,
    /// The policy could not judge, which is no fault of the request.
    pub unjudged: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    pub refusals: Vec<Refusal>,
    /// For the audit, by name.
    pub notes: Vec<(String, String)>,
    /// Notes that could not be made. They refuse the request whatever the binding says.
    pub faults: Vec<String>,
}

fn unjudged(index: usize, message: String) -> Refusal {
    Refusal {
        index,
        message,
        reason: "Invalid".to_owned(),
        unjudged: true,
    }
}

impl Validating {
    /// Reads the `spec` of a policy.
    pub fn read(spec: &Value) -> Validating {
        let known = Known {
            params: !spec["paramKind"].is_null(),
            authorizer: true,
            makes: false,
        };
        let mut scope = Scope::new(known);
        let variables = scope.add(items(&spec["variables"]));
        // Who is told why has no business in asking for permissions.
        let mut told = Scope::new(Known {
            authorizer: false,
            ..known
        });
        told.add(items(&spec["variables"]));
        let validations = items(&spec["validations"]).iter().map(|validation| {
            let message = text(validation, "messageExpression");
            Validation {
                expression: scope.read(text(validation, "expression"), Wanted::Bool),
                message: text(validation, "message").trim().to_owned(),
                message_expression: (!message.is_empty()).then(|| told.read(message, Wanted::Text)),
                reason: match text(validation, "reason") {
                    "" => "Invalid".to_owned(),
                    reason => reason.to_owned(),
                },
            }
        });
        let notes = items(&spec["auditAnnotations"]).iter().map(|note| {
            let value = scope.read(text(note, "valueExpression"), Wanted::TextOrNull);
            (text(note, "key").to_owned(), value)
        });
        Validating {
            fails: fails(spec),
            conditions: Conditions::read(&spec["matchConditions"], &scope),
            validations: validations.collect(),
            notes: notes.collect(),
            variables,
        }
    }

    pub fn judge(&self, data: &Data<'_>) -> Judgement {
        let mut judgement = Judgement::default();
        match self.conditions.ask_with(data, &self.variables) {
            Match::Yes => {}
            Match::No => return judgement,
            Match::Fault(why) => {
                if self.fails {
                    judgement.refusals.push(unjudged(0, why));
                }
                return judgement;
            }
        }
        let mut evaluator = Evaluator::new(data, &self.variables, POLICY_MAX);
        for (index, validation) in self.validations.iter().enumerate() {
            match evaluator.run(&validation.expression) {
                Ok(Found::Bool(true)) => {}
                Ok(_) => judgement.refusals.push(Refusal {
                    index,
                    message: validation.told(&mut evaluator),
                    reason: validation.reason.clone(),
                    unjudged: false,
                }),
                Err(why) if self.fails => judgement.refusals.push(unjudged(index, why)),
                Err(_) => {}
            }
        }
        // They have a budget of their own.
        let mut evaluator = Evaluator::new(data, &self.variables, POLICY_MAX);
        for (name, expression) in &self.notes {
            match evaluator.run(expression) {
                Ok(Found::Text(note)) if !note.trim().is_empty() => {
                    let mut note = note.trim().to_owned();
                    note.truncate(note.floor_char_boundary(NOTE_MAX));
                    judgement.notes.push((name.clone(), note));
                }
                Ok(_) => {}
                Err(why) if self.fails => judgement.faults.push(why),
                Err(_) => {}
            }
        }
        judgement
    }
}

impl Validation {
    /// What is said when it does not hold.
    fn told<'a>(&'a self, evaluator: &mut Evaluator<'a>) -> String {
        let made = self.message_expression.as_ref().and_then(|expression| {
            let Ok(Found::Text(made)) = evaluator.run(expression) else {
                return None;
            };
            let made = made.trim();
            let fits = !made.is_empty() && made.len() <= MESSAGE_MAX && !made.contains('\n');
            fits.then(|| made.to_owned())
        });
        match made {
            Some(made) => made,
            None if self.message.is_empty() => {
                format!("failed expression: {}", self.expression.text)
            }
            None => self.message.clone(),
        }
    }
}
