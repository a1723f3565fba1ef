//! Holds the expressions of one webhook or policy against one request.

use serde_json::Value;
use trireme_cel::{
    AuthzCheck, CelAuthorizer, CheckAttributes, EvalError, EvalResult, Meter, Program,
    Value as Found,
};

use super::expression::{Expression, Variable};
use crate::validate::text;

/// The most one expression may cost: about a tenth of a second. All numbers are Kubernetes'.
const MAX_EXPRESSION_COST: u64 = 1_000_000;
/// The most that all expressions of a policy may cost for one request.
pub(super) const POLICY_COST_BUDGET: u64 = 10_000_000;
/// The same for the conditions on which a policy or webhook is asked at all.
pub(super) const CONDITIONS_COST_BUDGET: u64 = POLICY_COST_BUDGET / 4;

/// What expressions are told. Null stands for what there is not.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionInput<'a> {
    pub object: &'a Value,
    pub old_object: &'a Value,
    /// An AdmissionRequest without its objects.
    pub request: &'a Value,
    pub params: &'a Value,
    /// The namespace that the object is in.
    pub namespace: &'a Value,
    pub authorizer: &'a dyn CelAuthorizer,
}

pub(super) struct Evaluator<'a> {
    bindings: Vec<(&'a str, EvalResult<'a>)>,
    /// Those of them that are not among the names yet have not been asked for.
    variables: &'a [Variable],
    /// What may still be spent.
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

    /// What an expression results in, or why it does not.
    pub fn run(&mut self, expression: &'a Expression) -> Result<Found<'a>, String> {
        let program = expression.program.as_ref().map_err(String::clone)?;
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
            Err(EvalError::Error(error)) => error,
        };
        let text = &expression.text;
        Err(format!("expression '{text}' resulted in error: {message}"))
    }

    /// Evaluates the variables that a program asks for. A fault is one of who uses the value.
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
                Err(message) => Err(EvalError::Error(message.clone())),
            };
            let value = value.map_err(|error| match error {
                EvalError::Error(message) => {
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

/// What the request itself is about, as far as permissions go.
fn request_attributes(request: &Value) -> CheckAttributes {
    let resource = &request["requestResource"];
    let of = |value: &Value, field: &str| text(value, field).to_owned();
    CheckAttributes {
        group: of(resource, "group"),
        resource: of(resource, "resource"),
        subresource: of(request, "requestSubResource"),
        namespace: of(request, "namespace"),
        name: of(request, "name"),
        ..CheckAttributes::default()
    }
}
