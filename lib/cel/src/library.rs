//! Implementations of the CEL standard functions and the Kubernetes extension libraries.

mod authorizer;
mod conversions;
mod format;
mod ip;
mod lists;
mod named_format;
mod operators;
mod optional;
mod quantity;
mod semver;
mod strings;
mod time;
mod to_string;
mod url;

pub use format::validate_format_string;
pub use operators::{find, index};

use super::expression::Call;
use super::meter::{EvalError, Meter};
use super::value::{EvalResult, Value};

/// The Rust implementation of a CEL function. It receives the evaluated arguments. For a method call such as `a.f(b)`,
/// the receiver `a` is the first argument.
pub type Operation = for<'a> fn(&Call, Vec<Value<'a>>, &Meter) -> EvalResult<'a>;

/// Returns the `no such overload` error for a call with these argument values.
pub fn no_such_overload<'a>(call: &Call, values: &[Value<'a>]) -> EvalResult<'a> {
    let types: Vec<&str> = values.iter().map(Value::type_name).collect();
    let types = types.join(", ");
    Err(EvalError::NoSuchOverload(format!(
        "no such overload: {}({types})",
        call.name
    )))
}

/// Returns the implementation of a function, or `None` if it does not exist.
pub fn operation(name: &str) -> Option<Operation> {
    Some(match name {
        // These operators and functions do not always evaluate all their operands, so the interpreter handles them
        // directly instead of through this table.
        "_?_:_" | "_&&_" | "_||_" | "@not_strictly_false" | "or" | "orValue" | "_?._" => {
            handled_by_interpreter
        }
        "!_" | "-_" | "_==_" | "_!=_" | "_<_" | "_<=_" | "_>_" | "_>=_" | "_+_" | "_-_" | "_*_"
        | "_/_" | "_%_" | "_[_]" | "@in" | "size" | "dyn" | "type" => operators::run,
        "bool" | "bytes" | "double" | "int" | "uint" => conversions::run,
        "string" => to_string::run,
        "duration" | "timestamp" | "getFullYear" | "getMonth" | "getDayOfYear"
        | "getDayOfMonth" | "getDate" | "getDayOfWeek" | "getHours" | "getMinutes"
        | "getSeconds" | "getMilliseconds" => time::run,
        "matches"
        | "startsWith"
        | "endsWith"
        | "contains"
        | "charAt"
        | "lowerAscii"
        | "upperAscii"
        | "trim"
        | "replace"
        | "split"
        | "substring"
        | "join"
        | "strings.quote"
        | "find"
        | "findAll"
        | "jsonpatch.escapeKey" => strings::run,
        "format" => format::run,
        "indexOf" | "lastIndexOf" => index_of,
        "isSorted"
        | "max"
        | "min"
        | "sum"
        | "slice"
        | "flatten"
        | "sort"
        | "@sortByAssociatedKeys"
        | "lists.range"
        | "reverse"
        | "distinct"
        | "sets.contains"
        | "sets.equivalent"
        | "sets.intersects"
        | "cel.@mapInsert" => lists::run,
        "_[?_]"
        | "first"
        | "last"
        | "optional.of"
        | "optional.ofNonZeroValue"
        | "optional.none"
        | "optional.unwrap"
        | "unwrapOpt"
        | "value"
        | "hasValue" => optional::run,
        "url" | "isURL" | "getScheme" | "getHost" | "getHostname" | "getPort"
        | "getEscapedPath" | "getQuery" => url::run,
        "quantity" | "isQuantity" | "sign" | "asApproximateFloat" | "asInteger" | "isInteger"
        | "add" | "sub" => quantity::run,
        "isGreaterThan" | "isLessThan" | "compareTo" => compare,
        "ip"
        | "isIP"
        | "ip.isCanonical"
        | "family"
        | "isUnspecified"
        | "isLoopback"
        | "isLinkLocalMulticast"
        | "isLinkLocalUnicast"
        | "isGlobalUnicast"
        | "cidr"
        | "isCIDR"
        | "containsIP"
        | "containsCIDR"
        | "prefixLength"
        | "masked" => ip::run,
        "semver" | "isSemver" | "major" | "minor" | "patch" => semver::run,
        "path" | "group" | "serviceAccount" | "resource" | "subresource" | "namespace" | "name"
        | "fieldSelector" | "labelSelector" | "check" | "allowed" | "errored" | "reason"
        | "error" => authorizer::run,
        "validate" => named_format::run,
        name if name.starts_with("format.") => named_format::run,
        _ => return None,
    })
}

fn handled_by_interpreter<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    no_such_overload(call, &values)
}

/// Implements `indexOf` and `lastIndexOf`, which apply to both strings and lists.
fn index_of<'a>(call: &Call, values: Vec<Value<'a>>, meter: &Meter) -> EvalResult<'a> {
    match values.first() {
        Some(Value::List(_)) => lists::run(call, values, meter),
        _ => strings::run(call, values, meter),
    }
}

/// Compares two quantities or two semantic versions.
fn compare<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let order = match values.as_slice() {
        [Value::Quantity(one), Value::Quantity(other)] => one.cmp(other),
        [Value::Version(one), Value::Version(other)] => one.cmp(other),
        _ => return no_such_overload(call, &values),
    };
    Ok(match call.name.as_str() {
        "isGreaterThan" => Value::Bool(order.is_gt()),
        "isLessThan" => Value::Bool(order.is_lt()),
        _ => Value::Int(order as i64),
    })
}
