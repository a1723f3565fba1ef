//! Evaluates the CEL expressions of one webhook or policy for one request, within a cost budget.

use serde_json::Value;
use trireme_cel::{
    AuthzCheck, CelAuthorizer, CheckAttributes, EvalError, EvalResult, Meter, Program,
    Value as Found,
};
use trireme_model::json::text;

use crate::policy_expression::{Expression, Variable};

/// CEL cost limit for one admission expression, which corresponds to about 0.1 s of evaluation. Kubernetes uses the
/// same limit, and the same per-request budgets.
const MAX_EXPRESSION_COST: u64 = 1_000_000;
/// Cost budget for all expressions of a policy, per request.
pub(super) const POLICY_COST_BUDGET: u64 = 10_000_000;
/// Cost budget for all match conditions of a policy or webhook, per request.
pub(super) const CONDITIONS_COST_BUDGET: u64 = POLICY_COST_BUDGET / 4;

/// The values bound to the CEL variables of an admission expression. Absent values are null.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionInput<'a> {
    pub object: &'a Value,
    pub old_object: &'a Value,
    /// The AdmissionRequest without `object` and `oldObject`.
    pub request: &'a Value,
    pub params: &'a Value,
    /// The Namespace that contains the object.
    pub namespace: &'a Value,
    pub authorizer: &'a dyn CelAuthorizer,
}

pub(super) struct Evaluator<'a> {
    bindings: Vec<(&'a str, EvalResult<'a>)>,
    /// The admission policy's `spec.variables`. Each is evaluated when an expression first refers to it, and its result
    /// is then cached in `bindings`.
    variables: &'a [Variable],
    /// The CEL cost that this evaluator's expressions may still incur for the current request.
    remaining_budget: u64,
}

impl<'a> Evaluator<'a> {
    pub fn new(data: &AdmissionInput<'a>, variables: &'a [Variable], budget: u64) -> Evaluator<'a> {
        let bound = [
            ("object", Found::wrap_untyped_json(data.object)),
            ("oldObject", Found::wrap_untyped_json(data.old_object)),
            ("request", Found::wrap_untyped_json(data.request)),
            ("params", Found::wrap_untyped_json(data.params)),
            ("namespaceObject", Found::wrap_untyped_json(data.namespace)),
            ("authorizer", AuthzCheck::root(data.authorizer)),
            (
                "authorizer.requestResource",
                AuthzCheck::for_resource(data.authorizer, request_attributes(data.request)),
            ),
        ];
        Evaluator {
            bindings: bound
                .into_iter()
                .map(|(name, value)| (name, Ok(value)))
                .collect(),
            variables,
            remaining_budget: budget,
        }
    }

    /// Evaluates an expression and returns its result or an error message.
    pub fn run(&mut self, expression: &'a Expression) -> Result<Found<'a>, String> {
        let program = expression.program.as_ref().map_err(ToString::to_string)?;
        self.bind_variables(program);
        let message = match self.evaluate(program) {
            Ok(value) => return Ok(value),
            Err(EvalError::CostLimitExceeded) if self.remaining_budget == 0 => {
                let message = "validation failed due to running out of cost budget, no further validation rules will be run";
                return Err(message.to_owned());
            }
            Err(EvalError::CostLimitExceeded) => {
                "operation cancelled: actual cost limit exceeded".to_owned()
            }
            Err(EvalError::Error(error) | EvalError::NoSuchOverload(error)) => error,
        };
        let text = &expression.text;
        Err(format!("expression '{text}' resulted in error: {message}"))
    }

    /// Evaluates the policy variables that a program references. If a variable fails to evaluate, the error is stored,
    /// and is reported only if an expression uses that variable's value.
    fn bind_variables(&mut self, program: &'a Program) {
        let variables = self.variables;
        for variable in variables {
            let name = variable.name.as_str();
            let bound = self.bindings.iter().any(|(bound, _)| *bound == name);
            if bound || !program.mentions(name) {
                continue;
            }
            let value = match &variable.expression.program {
                Ok(inner) => {
                    self.bind_variables(inner);
                    self.evaluate(inner)
                }
                Err(error) => Err(EvalError::Error(error.to_string())),
            };
            let value = value.map_err(|error| match error {
                EvalError::Error(message) | EvalError::NoSuchOverload(message) => {
                    let name = name.trim_start_matches("variables.");
                    let message =
                        format!("composited variable {name:?} fails to evaluate: {message}");
                    EvalError::Error(message)
                }
                EvalError::CostLimitExceeded => EvalError::CostLimitExceeded,
            });
            self.bindings.push((name, value));
        }
    }

    fn evaluate(&mut self, program: &'a Program) -> EvalResult<'a> {
        let meter = Meter::new(MAX_EXPRESSION_COST.min(self.remaining_budget));
        let result = program.evaluate_with(self.bindings.clone(), &meter);
        self.remaining_budget = self.remaining_budget.saturating_sub(meter.cost());
        result
    }
}

/// Returns the authorization attributes of the request, for `authorizer.requestResource`.
fn request_attributes(request: &Value) -> CheckAttributes {
    let resource = &request["requestResource"];
    let string_field = |value: &Value, field: &str| text(value, field).to_owned();
    CheckAttributes {
        group: string_field(resource, "group"),
        resource: string_field(resource, "resource"),
        subresource: string_field(request, "requestSubResource"),
        namespace: string_field(request, "namespace"),
        name: string_field(request, "name"),
        ..CheckAttributes::default()
    }
}
