//! What a ValidatingAdmissionPolicy says of a request.

use serde_json::Value;
use trireme_cel::Value as Found;

use super::condition::{Conditions, Match};
use super::evaluate::{AdmissionInput, Evaluator, POLICY_COST_BUDGET};
use super::expression::{Declarations, ExpectedType, Expression, Scope, Variable};
use super::fails_closed;
use crate::validate::{items, text};

/// Longest message that an expression may make.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
/// Longest note for the audit.
const MAX_AUDIT_ANNOTATION_BYTES: usize = 10 * 1024;

#[derive(Debug)]
pub struct Validating {
    fails_closed: bool,
    conditions: Conditions,
    variables: Vec<Variable>,
    validations: Vec<Validation>,
    audit_annotations: Vec<(String, Expression)>,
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
pub struct ValidationFailure {
    /// Of the validation in its policy.
    pub index: usize,
    pub message: String,
    /// `Invalid`, `Forbidden` or the like.
    pub reason: String,
    /// The policy could not judge, which is no fault of the request.
    pub is_evaluation_error: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyOutcome {
    pub failures: Vec<ValidationFailure>,
    /// For the audit, by name.
    pub audit_annotations: Vec<(String, String)>,
    /// Notes that could not be made. They refuse the request whatever the binding says.
    pub annotation_errors: Vec<String>,
}

fn evaluation_error(index: usize, message: String) -> ValidationFailure {
    ValidationFailure {
        index,
        message,
        reason: "Invalid".to_owned(),
        is_evaluation_error: true,
    }
}

impl Validating {
    /// Reads the `spec` of a policy.
    pub fn compile(spec: &Value) -> Validating {
        let declarations = Declarations {
            params: !spec["paramKind"].is_null(),
            authorizer: true,
            patch_types: false,
        };
        let mut scope = Scope::new(declarations);
        let variables = scope.add(items(&spec["variables"]));
        // Who is told why has no business in asking for permissions.
        let mut message_scope = Scope::new(Declarations {
            authorizer: false,
            ..declarations
        });
        message_scope.add(items(&spec["variables"]));
        let validations = items(&spec["validations"]).iter().map(|validation| {
            let message = text(validation, "messageExpression");
            Validation {
                expression: scope.compile(text(validation, "expression"), ExpectedType::Bool),
                message: text(validation, "message").trim().to_owned(),
                message_expression: (!message.is_empty())
                    .then(|| message_scope.compile(message, ExpectedType::Text)),
                reason: match text(validation, "reason") {
                    "" => "Invalid".to_owned(),
                    reason => reason.to_owned(),
                },
            }
        });
        let audit_annotations = items(&spec["auditAnnotations"]).iter().map(|annotation| {
            let value = scope.compile(
                text(annotation, "valueExpression"),
                ExpectedType::TextOrNull,
            );
            (text(annotation, "key").to_owned(), value)
        });
        Validating {
            fails_closed: fails_closed(spec),
            conditions: Conditions::compile(&spec["matchConditions"], &scope),
            validations: validations.collect(),
            audit_annotations: audit_annotations.collect(),
            variables,
        }
    }

    pub fn evaluate(&self, data: &AdmissionInput<'_>) -> PolicyOutcome {
        let mut outcome = PolicyOutcome::default();
        match self.conditions.evaluate_with(data, &self.variables) {
            Match::Yes => {}
            Match::No => return outcome,
            Match::Error(error) => {
                if self.fails_closed {
                    outcome.failures.push(evaluation_error(0, error));
                }
                return outcome;
            }
        }
        let mut evaluator = Evaluator::new(data, &self.variables, POLICY_COST_BUDGET);
        for (index, validation) in self.validations.iter().enumerate() {
            match evaluator.run(&validation.expression) {
                Ok(Found::Bool(true)) => {}
                Ok(_) => outcome.failures.push(ValidationFailure {
                    index,
                    message: validation.failure_message(&mut evaluator),
                    reason: validation.reason.clone(),
                    is_evaluation_error: false,
                }),
                Err(error) if self.fails_closed => {
                    outcome.failures.push(evaluation_error(index, error))
                }
                Err(_) => {}
            }
        }
        // They have a budget of their own.
        let mut evaluator = Evaluator::new(data, &self.variables, POLICY_COST_BUDGET);
        for (name, expression) in &self.audit_annotations {
            match evaluator.run(expression) {
                Ok(Found::String(annotation)) if !annotation.trim().is_empty() => {
                    let mut annotation = annotation.trim().to_owned();
                    annotation.truncate(annotation.floor_char_boundary(MAX_AUDIT_ANNOTATION_BYTES));
                    outcome.audit_annotations.push((name.clone(), annotation));
                }
                Ok(_) => {}
                Err(error) if self.fails_closed => outcome.annotation_errors.push(error),
                Err(_) => {}
            }
        }
        outcome
    }
}

impl Validation {
    /// What is said when it does not hold.
    fn failure_message<'a>(&'a self, evaluator: &mut Evaluator<'a>) -> String {
        let evaluated = self.message_expression.as_ref().and_then(|expression| {
            let Ok(Found::String(evaluated)) = evaluator.run(expression) else {
                return None;
            };
            let evaluated = evaluated.trim();
            let is_valid = !evaluated.is_empty()
                && evaluated.len() <= MAX_MESSAGE_BYTES
                && !evaluated.contains('\n');
            is_valid.then(|| evaluated.to_owned())
        });
        match evaluated {
            Some(evaluated) => evaluated,
            None if self.message.is_empty() => {
                format!("failed expression: {}", self.expression.text)
            }
            None => self.message.clone(),
        }
    }
}
