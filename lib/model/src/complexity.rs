//! Limits on the structure of an API object, such as its nesting depth. They are checked before any processing whose
//! cost depends on that structure.
//!
//! The limit on request size does not bound the processing cost, for three reasons. First, schema pruning, validation
//! and `managedFields` tracking build a field path for each value. Second, defaulting and validation add data for each
//! list item. Third, a regular expression of a few bytes can compile to a megabyte.

use serde_json::Value;
use trireme_cel as cel;
use trireme_re2::Cost;

use crate::kinds::Kind;
use crate::schema::Schema;
use crate::status::{FieldError, Status};

/// Maximum nesting depth of a request body or a patched object, which is `serde_json`'s limit.
pub const MAX_DEPTH: usize = trireme_yaml::MAX_DEPTH;

/// Maximum nesting depth of a stored object, including its `managedFields`. The remaining levels up to [`MAX_DEPTH`]
/// are reserved for the lists, tables, watch events and admission reviews that wrap the object.
pub const MAX_STORED_DEPTH: usize = 120;

/// Maximum number of JSON objects that appear as list items anywhere in one API object. Each such item costs memory: it
/// gets defaults, a `managedFields` entry and possibly several validation errors. Ordinary objects stay below the
/// limit. Even an object of the maximum stored size reaches it only if its list items average 15 bytes or less.
pub const MAX_LIST_OBJECTS: usize = 100_000;

/// Maximum total length of the field paths of all values in one object, such as `spec.containers[0].name`. For
/// comparison, the total for a CRD of 1.5 MiB is about 15 MiB.
pub const MAX_PATH_BYTES: usize = 128 * 1024 * 1024;

/// Limit on the estimated cost of compiling all regular expressions in an object (see [`Cost`]). It allows about 10,000
/// ordinary patterns, or 80 patterns of the maximum size.
pub const MAX_REGEX_COST: u64 = 4_000_000;

/// Checks a decoded request body or a patched object against the limits on depth, list items and path length.
pub fn check(value: &Value) -> Result<(), Status> {
    Totals::default().add(value, 0, 0)
}

#[derive(Default)]
struct Totals {
    list_objects: usize,
    path_bytes: usize,
}

impl Totals {
    fn add(&mut self, value: &Value, depth: usize, path_bytes: usize) -> Result<(), Status> {
        self.path_bytes += path_bytes;
        if self.path_bytes > MAX_PATH_BYTES {
            return Err(Status::limit_exceeded(format!(
                "the object has too many values below long field names: the sum of the lengths of its field paths \
                 exceeds the limit of {MAX_PATH_BYTES} bytes"
            )));
        }
        match value {
            Value::Object(_) | Value::Array(_) if depth == MAX_DEPTH => Err(too_deep(MAX_DEPTH)),
            Value::Object(map) => map.iter().try_for_each(|(name, value)| {
                self.add(value, depth + 1, path_bytes + 1 + name.len())
            }),
            Value::Array(items) => {
                self.list_objects += items.iter().filter(|item| item.is_object()).count();
                if self.list_objects > MAX_LIST_OBJECTS {
                    return Err(Status::limit_exceeded(format!(
                        "the object's lists contain more than the limit of {MAX_LIST_OBJECTS} objects"
                    )));
                }
                let mut items = items.iter();
                items.try_for_each(|item| self.add(item, depth + 1, path_bytes + "[0]".len()))
            }
            _ => Ok(()),
        }
    }
}

/// Checks that an object is shallow enough to be decoded again after it is stored. An object that an earlier release
/// stored with more than [`MAX_STORED_DEPTH`] levels can be updated if its depth does not increase.
pub fn check_stored_depth(new: &Value, old: Option<&Value>) -> Result<(), Status> {
    let levels = depth(new);
    if levels <= MAX_STORED_DEPTH || old.is_some_and(|old| levels <= depth(old)) {
        return Ok(());
    }
    Err(Status::bad_request(format!(
        "the object's nesting, including metadata.managedFields, exceeds the limit of {MAX_STORED_DEPTH} levels"
    )))
}

pub(crate) fn too_deep(limit: usize) -> Status {
    Status::bad_request(format!(
        "the object's nesting exceeds the limit of {limit} levels"
    ))
}

/// Returns the nesting depth, which is 0 for a scalar.
pub(crate) fn depth(value: &Value) -> usize {
    match value {
        Value::Object(map) => 1 + map.values().map(depth).max().unwrap_or(0),
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Returns the length in bytes of a value's JSON encoding.
pub(crate) fn encoded_bytes(value: &Value) -> usize {
    struct Count(usize);
    impl std::io::Write for Count {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let mut count = Count(0);
    // Ignore the result: the byte-counting writer never fails, and a JSON `Value` always serializes.
    let _ = serde_json::to_writer(&mut count, value);
    count.0
}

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
