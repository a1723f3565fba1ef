//! The `matchConditions` of an authorization webhook: CEL expressions that select the requests that it receives.

use std::sync::{Arc, LazyLock};

use serde_json::{Value, json};
use trireme_cel::{
    self as cel, CompileError, EvalError, Field, ListSemantics, Meter, Program, Shape, ShapeKind,
    Type,
};

/// Cost limit for one expression, in Kubernetes' CEL cost units.
const MAX_COST: u64 = 1_000_000;

const RESOURCE_FIELDS: [&str; 7] = [
    "namespace",
    "verb",
    "group",
    "version",
    "resource",
    "subresource",
    "name",
];
const PATH_FIELDS: [&str; 2] = ["path", "verb"];

/// The schema of the variable `request`, which is the `spec` of a v1 SubjectAccessReview.
static REQUEST: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    let text = || Arc::new(Shape::of(ShapeKind::String));
    let list = |item| Arc::new(Shape::of(ShapeKind::List(item, ListSemantics::Atomic)));
    let requirement = object([
        ("key", text()),
        ("operator", text()),
        ("values", list(text())),
    ]);
    let selector = object([("rawSelector", text()), ("requirements", list(requirement))]);
    let selectors = ["fieldSelector", "labelSelector"].map(|name| (name, selector.clone()));
    let resource = RESOURCE_FIELDS.map(|name| (name, text()));
    object([
        ("user", text()),
        ("uid", text()),
        ("groups", list(text())),
        ("extra", Arc::new(Shape::of(ShapeKind::Map(list(text()))))),
        (
            "resourceAttributes",
            object(resource.into_iter().chain(selectors)),
        ),
        (
            "nonResourceAttributes",
            object(PATH_FIELDS.map(|name| (name, text()))),
        ),
    ])
});

fn object(fields: impl IntoIterator<Item = (&'static str, Arc<Shape>)>) -> Arc<Shape> {
    let fields = fields.into_iter().map(|(name, shape)| {
        let name = name.to_owned();
        (name.clone(), Field { name, shape })
    });
    Arc::new(Shape::of(ShapeKind::Object(fields.collect())))
}

pub(crate) struct Condition {
    expression: String,
    program: Program,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidCondition {
    #[error("compilation failed: {0}")]
    Compilation(#[from] CompileError),
    #[error("must evaluate to bool but got {0}")]
    WrongType(String),
}

#[derive(Debug, thiserror::Error)]
#[error("cel evaluation error: expression '{expression}' resulted in error: {cause}")]
pub(super) struct ConditionError {
    expression: String,
    cause: String,
}

impl Condition {
    pub fn compile(expression: &str) -> Result<Condition, InvalidCondition> {
        let program = Program::compile(expression, &REQUEST, &[("request", REQUEST.type_of())])?;
        if *program.result() != Type::Bool {
            return Err(InvalidCondition::WrongType(program.result().to_string()));
        }
        Ok(Condition {
            expression: expression.to_owned(),
            program,
        })
    }

    fn evaluate(&self, request: &Value) -> Result<bool, ConditionError> {
        let variables = vec![("request", cel::Value::from_json(request, &REQUEST))];
        let cause = match self.program.evaluate_with(variables, &Meter::new(MAX_COST)) {
            Ok(cel::Value::Bool(matches)) => return Ok(matches),
            Ok(other) => format!("expected bool but got {}", other.type_name()),
            Err(EvalError::Error(message) | EvalError::NoSuchOverload(message)) => message,
            Err(EvalError::CostLimitExceeded) => "cost limit exceeded".to_owned(),
        };
        Err(ConditionError {
            expression: self.expression.clone(),
            cause,
        })
    }
}

/// Returns true if all conditions are true. A false condition takes precedence over an error in another one.
pub(super) fn evaluate(conditions: &[Condition], spec: &Value) -> Result<bool, ConditionError> {
    let request = with_empty_fields(spec.clone());
    let mut result = Ok(true);
    for condition in conditions {
        match condition.evaluate(&request) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(error) => result = result.and(Err(error)),
        }
    }
    result
}

/// Adds the fields that the review omits because they are empty, so that expressions can read them without `has()`.
fn with_empty_fields(mut request: Value) -> Value {
    let set_default = |object: &mut Value, field: &str, empty: Value| {
        if object[field].is_null() {
            object[field] = empty;
        }
    };
    set_default(&mut request, "user", json!(""));
    set_default(&mut request, "uid", json!(""));
    set_default(&mut request, "groups", json!([]));
    set_default(&mut request, "extra", json!({}));
    if let Some(attributes) = request.get_mut("nonResourceAttributes") {
        for field in PATH_FIELDS {
            set_default(attributes, field, json!(""));
        }
    }
    if let Some(attributes) = request.get_mut("resourceAttributes") {
        for field in RESOURCE_FIELDS {
            set_default(attributes, field, json!(""));
        }
        let requirements = attributes.pointer_mut("/labelSelector/requirements");
        for requirement in requirements
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            set_default(requirement, "values", json!([]));
        }
    }
    request
}
