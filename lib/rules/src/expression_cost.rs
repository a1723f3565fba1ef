//! Limits on the regular expressions and CEL expressions in an object. They are checked before validation, because an
//! expression of a few bytes can compile to a megabyte.

use serde_json::Value;
use trireme_cel as cel;
use trireme_model::kinds::Kind;
use trireme_model::status::FieldError;
use trireme_re2::Cost;

use crate::schema::{KindSchema, Schema};

/// Limit on the estimated cost of compiling all regular expressions in an object (see [`Cost`]). It allows about 10,000
/// ordinary patterns, or 80 patterns of the maximum size.
pub const MAX_REGEX_COST: u64 = 4_000_000;

/// Returns true if validating an object of this kind compiles or evaluates expressions, which can make even a small
/// object expensive to validate.
pub fn has_expressions(kind: &Kind) -> bool {
    match kind.schema() {
        Schema::Structural(schema) => schema.has_rules(),
        _ => contains_patterns(kind),
    }
}

fn contains_patterns(kind: &Kind) -> bool {
    const GROUPS: [&str; 3] = [
        "admissionregistration.k8s.io",
        "apiextensions.k8s.io",
        "resource.k8s.io",
    ];
    kind.is_gateway_api()
        || !kind.is_from_crd() && (kind.is_istio() || GROUPS.contains(&kind.group()))
}

/// Checks the object's regular expressions against [`MAX_REGEX_COST`] before validation compiles any of them. If an
/// earlier release stored the object with a cost above the limit, the object can still be updated as long as its cost
/// does not increase.
pub(crate) fn check_regex_cost(
    kind: &Kind,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), FieldError> {
    if !contains_patterns(kind) {
        return Ok(());
    }
    let cost = regex_cost(new);
    if cost <= MAX_REGEX_COST || old.is_some_and(|old| cost <= regex_cost(old)) {
        return Ok(());
    }
    let detail = format!(
        "the estimated cost of compiling the object's regular expressions, {cost}, exceeds the limit of {MAX_REGEX_COST}; \
         use fewer patterns or smaller repetition counts"
    );
    Err(FieldError::forbidden("spec", detail))
}

/// Estimates the total cost of compiling the regular expressions in an object, including the literal patterns in its
/// CEL expressions. Fields that hold a regular expression or a CEL expression are recognized by name, such as `pattern`
/// or `regex`. The names cover the kinds for which [`contains_patterns`] is true.
fn regex_cost(value: &Value) -> u64 {
    match value {
        Value::Array(items) => items.iter().map(regex_cost).sum(),
        Value::Object(map) => {
            let is_regex_match = value["type"] == "RegularExpression";
            let field = |(name, value): (&String, &Value)| match (name.as_str(), value) {
                ("pattern" | "regex" | "match", Value::String(text)) => Cost::of(text).total(),
                ("value" | "service" | "method", Value::String(text)) if is_regex_match => {
                    Cost::of(text).total()
                }
                (
                    "rule" | "expression" | "messageExpression" | "valueExpression",
                    Value::String(text),
                ) => cel::regex_cost(text),
                _ => regex_cost(value),
            };
            map.iter().map(field).sum()
        }
        _ => 0,
    }
}
