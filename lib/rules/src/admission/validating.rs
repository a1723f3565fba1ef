//! ValidatingAdmissionPolicy evaluation: validations and audit annotations for one request.

use serde_json::Value;
use trireme_cel::Value as Found;
use trireme_model::json::{items, text};

use super::condition::{Conditions, Match};
use super::evaluate::{AdmissionInput, Evaluator, POLICY_COST_BUDGET};
use super::fails_closed;
use crate::policy_expression::{Declarations, ExpectedType, Expression, Scope, Variable};

/// Maximum length in bytes of the result of a `messageExpression`.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
/// Maximum length in bytes of an audit annotation value.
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

/// A failed validation. The binding's `validationActions` determine its effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidationFailure {
    /// The index of the validation in its policy.
    pub index: usize,
    pub message: String,
    /// The status reason, such as `Invalid` or `Forbidden`.
    pub reason: String,
    /// True if the policy failed to evaluate, as opposed to the request violating it.
    pub is_evaluation_error: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyOutcome {
    pub failures: Vec<ValidationFailure>,
    /// Audit annotations as key-value pairs.
    pub audit_annotations: Vec<(String, String)>,
    /// Errors from evaluating the policy's `auditAnnotations`. Such an error denies the request, regardless of the
    /// `validationActions` of the policy's binding.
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
    /// Compiles the `spec` of a policy.
    pub fn compile(spec: &Value) -> Validating {
        let declarations = Declarations {
            params: !spec["paramKind"].is_null(),
            authorizer: true,
            patch_types: false,
        };
        let mut scope = Scope::new(declarations);
        let variables = scope.add(items(&spec["variables"]));

        // A `messageExpression` has no access to `authorizer`.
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

        // Use a new evaluator for the audit annotations, because they do not share the CEL cost budget of the policy's
        // validations.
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
    /// Returns the message to report when this validation fails.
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
