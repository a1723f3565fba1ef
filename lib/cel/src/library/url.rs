//! The Kubernetes CEL URL library.

use std::collections::BTreeMap;
use std::rc::Rc;

use trireme_formats::uri;

use super::no_such_overload;
use crate::collection::Map;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{CelString, EvalResult, Key, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let url = match values.as_slice() {
        [Value::String(text)] if call.name == "isURL" => {
            return Ok(Value::Bool(uri::parse_request_uri(text).is_ok()));
        }
        [Value::String(text)] if call.name == "url" => {
            let parsed = uri::parse_request_uri(text).map_err(|error| {
                EvalError::Error(format!(
                    "URL parse error during conversion from string: {error}"
                ))
            });
            return Ok(Value::Url(Rc::new(parsed?)));
        }
        [Value::Url(url)] => url,
        _ => return no_such_overload(call, &values),
    };
    Ok(match call.name.as_str() {
        "getScheme" => Value::text(url.scheme.as_str()),
        "getHost" => Value::text(url.host.as_str()),
        "getHostname" => Value::text(url.hostname()),
        "getPort" => Value::text(url.port()),
        "getEscapedPath" => Value::text(escaped(&url.path)),
        "getQuery" => {
            let entry = |(name, values): (String, Vec<String>)| {
                let name: Rc<str> = name.into();
                let values = values.into_iter().map(Value::text).collect();
                let key = Key::String(CelString::Owned(name.clone()));
                (
                    key,
                    (Value::String(CelString::Owned(name)), Value::list(values)),
                )
            };
            let entries: BTreeMap<_, _> = url.query_params().into_iter().map(entry).collect();
            Value::Map(Map::Owned(Rc::new(entries)))
        }
        _ => return no_such_overload(call, &values),
    })
}

/// Percent-encodes the bytes that are not allowed in a path. Existing escapes are preserved.
fn escaped(path: &str) -> String {
    let one =
        |byte: u8| match byte.is_ascii_alphanumeric() || b"-_.~!$&'()*+,;=:@[]%/".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
    path.bytes().map(one).collect()
}
