//! The Kubernetes CEL format library, as in `format.dns1123Label().validate(name)`.

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::Meter;
use crate::named_format::format_by_name;
use crate::value::{EvalResult, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    match values.as_slice() {
        [Value::Format(format), Value::String(text)] => {
            let errors = (format.validate)(text);
            Ok(if errors.is_empty() {
                Value::Optional(None)
            } else {
                Value::some(Value::list(errors.into_iter().map(Value::text).collect()))
            })
        }
        [Value::String(name)] => Ok(
            format_by_name(name).map_or(Value::Optional(None), |format| {
                Value::some(Value::Format(format))
            }),
        ),
        [] => match call.name.strip_prefix("format.").and_then(format_by_name) {
            Some(format) => Ok(Value::Format(format)),
            None => no_such_overload(call, &values),
        },
        _ => no_such_overload(call, &values),
    }
}
