//! CEL device selectors of Dynamic Resource Allocation (DRA), and the `device` variable that they evaluate.
//!
//! Inputs are the expressions of DeviceClasses and ResourceClaims, and the devices of ResourceSlices. The API server
//! compiles a selector to validate it, and the scheduler evaluates it.
//!
//! Invariant: every evaluation has Kubernetes' cost limit.
//!
//! Non-goals: device allocation, which belongs to the scheduler.

#![forbid(unsafe_code)]

use std::sync::{Arc, LazyLock};

use serde_json::{Value as Json, json};
use trireme_cel::{EvalError, Field, Meter, Program, Shape, ShapeKind, Type, Value};

/// Cost limit for evaluating one selector against one device, as in Kubernetes.
const MAX_COST: u64 = 1_000_000;

/// The CEL type of `device`, with the maximum sizes that a ResourceSlice allows.
static DEVICE: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    let sized = |form, count_max| {
        Arc::new(Shape {
            max_elements: count_max,
            ..Shape::of(form)
        })
    };
    let domains = |form| {
        sized(
            ShapeKind::Map(sized(ShapeKind::Map(sized(form, 64)), 32)),
            32,
        )
    };
    let fields = [
        ("driver", sized(ShapeKind::String, 63)),
        ("allowMultipleAllocations", sized(ShapeKind::Bool, 0)),
        ("attributes", domains(ShapeKind::Attribute)),
        ("capacity", domains(ShapeKind::Quantity)),
    ];
    let fields = fields.map(|(name, shape)| {
        let name = name.to_owned();
        (name.clone(), Field { name, shape })
    });
    sized(ShapeKind::Object(fields.into()), 0)
});

/// A device's attributes and capacities, grouped by domain. Unqualified names belong to the driver's domain.
#[derive(Clone, Debug)]
pub struct DeviceProperties(Json);

impl DeviceProperties {
    /// Builds the properties from an item of a ResourceSlice's `spec.devices`.
    pub fn of(driver: &str, device: &Json) -> DeviceProperties {
        let mut properties = json!({
            "driver": driver,
            "allowMultipleAllocations": device["allowMultipleAllocations"] == true,
            "attributes": {},
            "capacity": {},
        });
        for field in ["attributes", "capacity"] {
            for (name, entry) in device[field].as_object().into_iter().flatten() {
                let (domain, name) = name.split_once('/').unwrap_or((driver, name));
                properties[field][domain][name] = entry.get("value").unwrap_or(entry).clone();
            }
        }
        DeviceProperties(properties)
    }

    /// Returns the attribute with the qualified name `domain/name`. The returned JSON contains the attribute's type and
    /// value, so two attributes compare equal only if both match.
    pub fn attribute(&self, name: &str) -> Option<&Json> {
        let (domain, name) = name.split_once('/')?;
        self.0["attributes"][domain].get(name)
    }
}

/// The reason that a CEL device selector fails to compile or evaluate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    #[error("compilation failed: {0}")]
    Compilation(String),
    #[error("must evaluate to bool or the unknown type, not {0}")]
    ExpressionType(String),
    #[error("the result is of type {0}, not bool")]
    ResultType(String),
    #[error("{0}")]
    Evaluation(String),
    #[error("actual cost limit exceeded")]
    CostLimit,
}

#[derive(Debug)]
pub struct Selector(Program);

impl Selector {
    pub fn compile(expression: &str) -> Result<Selector, SelectorError> {
        let variables = [("device", DEVICE.type_of()), ("cel", Type::Null)];
        let program = Program::compile(expression, &DEVICE, &variables)
            .map_err(|error| SelectorError::Compilation(error.to_string()))?;
        match program.result() {
            Type::Bool | Type::Dyn => Ok(Selector(program)),
            other => Err(SelectorError::ExpressionType(other.to_string())),
        }
    }

    /// Returns true if the estimated worst-case cost exceeds the limit.
    pub fn exceeds_cost_limit(&self) -> bool {
        self.0.max_cost() > MAX_COST
    }

    /// Evaluates the selector for a device. Returns whether it matches, and the cost of the evaluation.
    pub fn matches(&self, device: &DeviceProperties) -> (Result<bool, SelectorError>, u64) {
        let meter = Meter::new(MAX_COST);
        let variables = vec![
            ("device", Value::from_json(&device.0, &DEVICE)),
            ("cel", Ok(Value::Null)),
        ];
        let result = match self.0.evaluate_with(variables, &meter) {
            Ok(Value::Bool(is_match)) => Ok(is_match),
            Ok(other) => Err(SelectorError::ResultType(other.type_name().to_string())),
            Err(EvalError::Error(message) | EvalError::NoSuchOverload(message)) => {
                Err(SelectorError::Evaluation(message))
            }
            Err(EvalError::CostLimitExceeded) => Err(SelectorError::CostLimit),
        };
        (result, meter.cost())
    }
}
