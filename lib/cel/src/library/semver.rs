//! The Kubernetes CEL semver library, for versions such as `1.2.3-rc.1+build`.

use std::rc::Rc;

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};
use crate::version::{Version, VersionError};

impl From<VersionError> for EvalError {
    fn from(error: VersionError) -> EvalError {
        EvalError::Error(error.to_string())
    }
}

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let read = |text: &str| match values.get(1) {
        Some(Value::Bool(true)) => Version::parse_tolerant(text),
        _ => Version::parse(text),
    };
    Ok(match (call.name.as_str(), values.as_slice()) {
        ("semver", [Value::String(text), ..]) => Value::Version(Rc::new(read(text)?)),
        ("isSemver", [Value::String(text), ..]) => Value::Bool(read(text).is_ok()),
        (name, [Value::Version(version)]) => {
            let index = match name {
                "major" => 0,
                "minor" => 1,
                _ => 2,
            };
            Value::Int(i64::try_from(version.numbers[index]).unwrap_or(i64::MAX))
        }
        _ => return no_such_overload(call, &values),
    })
}
