//! Holds the expressions of one webhook or policy against one request.

use serde_json::Value;
use trireme_cel::{Answer, Asked, Authority, Fault, Meter, Program, Question, Value as Found};

use super::expression::{Expression, Variable};
use crate::validate::text;

/// The most one expression may cost: about a tenth of a second. All numbers are Kubernetes'.
const EACH_MAX: u64 = 1_000_000;
/// The most that all expressions of a policy may cost for one request.
pub(super) const POLICY_MAX: u64 = 10_000_000;
/// The same for the conditions on which a policy or webhook is asked at all.
pub(super) const CONDITIONS_MAX: u64 = POLICY_MAX / 4;

/// What expressions are told. Null stands for what there is not.
#[derive(Clone, Copy, Debug)]
pub struct Data<'a> {
    pub object: &'a Value,
    pub old_object: &'a Value,
    /// An AdmissionRequest without its objects.
    pub request: &'a Value,
    pub params: &'a Value,
    /// The namespace that the object is in.
    pub namespace: &'a Value,
    pub authority: &'a dyn Authority,
}

pub(super) struct Evaluator<'a> {
    names: Vec<(&'a str, Answer<'a>)>,
    /// Those of them that are not among the names yet have not been asked for.
    variables: &'a [Variable],
    /// What may still be spent.
    left: u64,
}

impl<'a> Evaluator<'a> {
    pub fn new(data: &Data<'a>, variables: &'a [Variable], budget: u64) -> Evaluator<'a> {
        let known = [
            ("object", Found::plain(data.object)),
            ("oldObject", Found::plain(data.old_object)),
            ("request", Found::plain(data.request)),
            ("params", Found::plain(data.params)),
            ("namespaceObject", Found::plain(data.namespace)),
            ("authorizer", Question::begin(data.authority)),
            (
                "authorizer.requestResource",
                Question::about(data.authority, asked(data.request)),
            ),
        ];
        Evaluator {
            names: known
                .into_iter()
                .map(|(name, value)| (name, Ok(value)))
                .collect(),
            variables,
            left: budget,
        }
    }

    /// What an expression results in, or why it does not.
    pub fn run(&mut self, expression: &'a Expression) -> Result<Found<'a>, String> {
        let program = expression.program.as_ref().map_err(String::clone)?;
        self.settle(program);
        let why = match self.evaluate(program) {
            Ok(found) => return Ok(found),
            Err(Fault::Costly) if self.left == 0 => {
                let why = "validation failed due to running out of cost budget, no further validation rules will be run";
                return Err(why.to_owned());
            }
            Err(Fault::Costly) => "operation cancelled: actual cost limit exceeded".to_owned(),
            Err(Fault::Error(error)) => error,
        };
        let text = &expression.text;
        Err(format!("expression '{text}' resulted in error: {why}"))
    }

    /// Evaluates the variables that a program asks for. A fault is one of who uses the value.
    fn settle(&mut self, program: &'a Program) {
        let variables = self.variables;
        for variable in variables {
            let name = variable.name.as_str();
            let known = self.names.iter().any(|(known, _)| *known == name);
            if known || !program.mentions(name) {
                continue;
            }
            let found = match &variable.expression.program {
                Ok(inner) => {
                    self.settle(inner);
                    self.evaluate(inner)
                }
                Err(why) => Err(Fault::Error(why.clone())),
            };
            let found = found.map_err(|fault| match fault {
                Fault::Error(why) => {
                    let name = name.trim_start_matches("variables.");
                    let why = format!("composited variable {name:?} fails to evaluate: {why}");
                    Fault::Error(why)
                }
                Fault::Costly => Fault::Costly,
            });
            self.names.push((name, found));
        }
    }

    fn evaluate(&mut self, program: &'a Program) -> Answer<'a> {
        let meter = Meter::new(EACH_MAX.min(self.left));
        let answer = program.evaluate_with(self.names.clone(), &meter);
        self.left = self.left.saturating_sub(meter.cost());
        answer
    }
}

/// What the request itself is about, as far as permissions go.
fn asked(request: &Value) -> Asked {
    let resource = &request["requestResource"];
    let of = |value: &Value, field: &str| text(value, field).to_owned();
    Asked {
        group: of(resource, "group"),
        resource: of(resource, "resource"),
        subresource: of(request, "requestSubResource"),
        namespace: of(request, "namespace"),
        name: of(request, "name"),
        ..Asked::default()
    }
}
