//! What the functions of the language do.

mod address;
mod authorizer;
mod format;
mod lists;
mod named;
mod numbers;
mod operators;
mod optional;
mod quantity;
mod strings;
mod texts;
mod time;
mod url;
mod version;

pub use address::Cidr;
pub use authorizer::{Asked, Authority, Question};
pub use format::unfit_template;
pub use named::NamedFormat;
pub use operators::{find, index};
pub use version::{Version, VersionError};

pub type Url = trireme_formats::uri::Uri;

use super::expression::Call;
use super::meter::{Fault, Meter};
use super::value::{Answer, Value};

/// Runs a function. A target is the first of the values.
pub type Operation = for<'a> fn(&Call, Vec<Value<'a>>, &Meter) -> Answer<'a>;

/// No function takes such values.
pub fn unfit<'a>(call: &Call, values: &[Value<'a>]) -> Answer<'a> {
    let types: Vec<&str> = values.iter().map(Value::type_name).collect();
    let types = types.join(", ");
    Err(Fault::Error(format!(
        "no such overload: {}({types})",
        call.name
    )))
}

/// What a function does; none if there is no such function.
pub fn operation(name: &str) -> Option<Operation> {
    Some(match name {
        // The evaluation itself knows these: they do not need all their operands.
        "_?_:_" | "_&&_" | "_||_" | "@not_strictly_false" | "or" | "orValue" | "_?._" => apart,
        "!_" | "-_" | "_==_" | "_!=_" | "_<_" | "_<=_" | "_>_" | "_>=_" | "_+_" | "_-_" | "_*_"
        | "_/_" | "_%_" | "_[_]" | "@in" | "size" | "dyn" | "type" => operators::run,
        "bool" | "bytes" | "double" | "int" | "uint" => numbers::run,
        "string" => texts::run,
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
        "indexOf" | "lastIndexOf" => either_index,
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
        "isGreaterThan" | "isLessThan" | "compareTo" => either_order,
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
        | "masked" => address::run,
        "semver" | "isSemver" | "major" | "minor" | "patch" => version::run,
        "path" | "group" | "serviceAccount" | "resource" | "subresource" | "namespace" | "name"
        | "fieldSelector" | "labelSelector" | "check" | "allowed" | "errored" | "reason"
        | "error" => authorizer::run,
        "validate" => named::run,
        name if name.starts_with("format.") => named::run,
        _ => return None,
    })
}

fn apart<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> Answer<'a> {
    unfit(call, &values)
}

/// The place of a part in a text, or of an item in a list.
fn either_index<'a>(call: &Call, values: Vec<Value<'a>>, meter: &Meter) -> Answer<'a> {
    match values.first() {
        Some(Value::List(_)) => lists::run(call, values, meter),
        _ => strings::run(call, values, meter),
    }
}

/// The order of two quantities or versions.
fn either_order<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> Answer<'a> {
    let order = match values.as_slice() {
        [Value::Quantity(one), Value::Quantity(other)] => one.cmp(other),
        [Value::Version(one), Value::Version(other)] => one.cmp(other),
        _ => return unfit(call, &values),
    };
    Ok(match call.name.as_str() {
        "isGreaterThan" => Value::Bool(order.is_gt()),
        "isLessThan" => Value::Bool(order.is_lt()),
        _ => Value::Int(order as i64),
    })
}
