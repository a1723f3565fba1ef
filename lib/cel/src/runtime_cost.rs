//! Runtime cost of function calls, in Kubernetes cost units.
//!
//! The costs must match those of Kubernetes, so that a CRD validation rule exceeds its budget on both systems or on
//! neither.

use super::expression::Call;
use super::value::Value;

/// Cost of traversing one character of a string.
pub const STRING_TRAVERSAL_COST: f64 = 0.1;
/// Cost per character of a regular expression's pattern. The cost of a match is the pattern's cost multiplied by the
/// cost of traversing the input string.
pub const REGEX_COST: f64 = 0.25;
/// Base cost of creating a list, a map or an object.
pub const LIST_CREATE_COST: u64 = 10;
pub const MAP_CREATE_COST: u64 = 30;
pub const OBJECT_CREATE_COST: u64 = 40;
/// Cost of an authorization check. The cost limit allows at most two checks in one expression.
const AUTHZ_CHECK_COST: u64 = 350_000;

fn factor(size: u64, each: f64) -> u64 {
    (size as f64 * each).ceil() as u64
}

/// Returns the cost of matching a string against a regular expression. An empty string has a nonzero cost.
fn regex_match_cost(text: u64, pattern: u64) -> u64 {
    factor(text + 1, STRING_TRAVERSAL_COST).saturating_mul(factor(pattern, REGEX_COST))
}

/// Returns the part of a CEL function call's cost that depends on its arguments. It is charged before the function
/// runs.
pub fn cost_before_call(call: &Call, values: &[Value<'_>]) -> u64 {
    let size = |index: usize| values.get(index).map_or(0, Value::size);
    let is_text = |index: usize| matches!(values.get(index), Some(Value::String(_)));
    let is_string_or_bytes =
        |index: usize| matches!(values.get(index), Some(Value::String(_) | Value::Bytes(_)));
    match call.name.as_str() {
        "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" => {
            values.first().map_or(0, traversal)
        }
        "url" | "lowerAscii" | "upperAscii" | "substring" | "trim" | "cidr" | "isIP" | "isCIDR"
        | "quantity" | "isQuantity" | "semver" | "isSemver" | "startsWith" | "endsWith"
        | "strings.quote" | "format" => factor(size(0), STRING_TRAVERSAL_COST),
        "ip" | "string" | "bytes" if is_string_or_bytes(0) => {
            factor(size(0), STRING_TRAVERSAL_COST)
        }
        "replace" | "split" | "ip.isCanonical" => factor(size(0), 2.0 * STRING_TRAVERSAL_COST),
        "find" | "findAll" | "matches" => regex_match_cost(size(0), size(1)),
        "contains" => factor(size(0), STRING_TRAVERSAL_COST)
            .saturating_mul(factor(size(1), STRING_TRAVERSAL_COST)),
        "validate" => match values.first() {
            Some(Value::Format(format)) => regex_match_cost(size(1), format.regex_len),
            _ => 1,
        },
        "containsIP" | "containsCIDR" => {
            let parsed = if is_text(1) {
                factor(size(1), STRING_TRAVERSAL_COST)
            } else {
                0
            };
            let masked = if call.name == "containsCIDR" {
                factor(size(0), STRING_TRAVERSAL_COST) + 1
            } else {
                0
            };
            factor(2 * size(0), STRING_TRAVERSAL_COST) + masked + parsed
        }
        "flatten" => {
            let depth = match values.get(1) {
                Some(Value::Int(depth)) => u64::try_from(*depth).unwrap_or(0),
                _ => 1,
            };
            list_creation_cost(size(0).saturating_mul(depth))
        }
        "distinct" | "sort" => values.first().map_or(0, pairwise_comparison_cost),
        "@sortByAssociatedKeys" => values.get(1).map_or(0, pairwise_comparison_cost),
        "sets.contains" | "sets.intersects" => 1 + size(0).saturating_mul(size(1)),
        "sets.equivalent" => 1 + size(0).saturating_mul(size(1)).saturating_mul(2),
        "@in" if matches!(values.get(1), Some(Value::List(_))) => size(1),
        "_+_" if is_string_or_bytes(0) => factor(size(0) + size(1), STRING_TRAVERSAL_COST),
        "_==_" | "_!=_" | "_<_" | "_<=_" | "_>_" | "_>=_" => {
            factor(size(0).min(size(1)), STRING_TRAVERSAL_COST)
        }
        "check" => AUTHZ_CHECK_COST,
        // The cost of these functions depends on the size of their result, so `cost_after_call` charges it after they
        // have run.
        "join" | "slice" | "lists.range" | "reverse" => 0,
        _ => 1,
    }
}

/// Returns the part of a CEL function call's cost that depends on its result. It is charged after the function has run.
pub fn cost_after_call(call: &Call, result: &Value<'_>) -> u64 {
    match call.name.as_str() {
        "join" => factor(result.size(), 2.0 * STRING_TRAVERSAL_COST),
        "slice" | "lists.range" | "reverse" => list_creation_cost(result.size()),
        _ => 0,
    }
}

fn list_creation_cost(items: u64) -> u64 {
    items.saturating_add(1 + LIST_CREATE_COST)
}

/// Returns the cost of comparing every item of a list with every other item.
fn pairwise_comparison_cost(list: &Value<'_>) -> u64 {
    let count = list.size();
    let first = match list {
        Value::List(list) => list.get(0),
        _ => None,
    };
    let each = match first {
        Some(Ok(Value::String(_) | Value::Bytes(_))) => 2.0 + STRING_TRAVERSAL_COST,
        _ => 2.0,
    };
    (count.saturating_mul(count) as f64 * each) as u64 + 1 + LIST_CREATE_COST
}

/// Returns the cost of traversing a value recursively.
fn traversal(value: &Value<'_>) -> u64 {
    match value {
        Value::String(text) => (text.len() as f64 * STRING_TRAVERSAL_COST) as u64,
        Value::Bytes(bytes) => (bytes.len() as f64 * STRING_TRAVERSAL_COST) as u64,
        Value::List(list) => list.all().map_or(1, |all| all.iter().map(traversal).sum()),
        Value::Map(map) => map
            .keys()
            .iter()
            .map(|key| {
                let value = map.find(key).ok().flatten();
                traversal(key) + value.as_ref().map_or(0, traversal)
            })
            .sum(),
        _ => 1,
    }
}
