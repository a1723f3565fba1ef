//! Normalizes zero values in fields for which empty and missing are equivalent, such as `readOnly: false` and `env:
//! []`.
//!
//! For these fields, Go clients cannot distinguish a zero value from a missing field. When a Go client writes an object
//! back, it omits such fields and adds empty structs. These differences must not count as changes. Otherwise, a Go
//! client that adds a label to a pod would be rejected for changing the immutable spec, and a Go client that writes a
//! Deployment back would start a rollout.
//!
//! In other fields, zero is meaningful (`replicas: 0`). `zeros.txt` lists the fields for which zero equals missing, one
//! line per type; `!` marks the fields that Go serializes even when they are empty.

use std::sync::OnceLock;

use serde_json::{Map, Value};
use trireme_model::kinds::Kind;
use trireme_model::schema::tree::{Container, Field, Shape, tree};

use crate::schema::{KindSchema, Schema};

/// When an updated object is compared with the stored object, a list item may have moved to another position. At most
/// this many stored items are searched for it, which bounds the comparisons per item.
const MAX_MOVED_ITEM_SEARCH: usize = 64;

/// Whether a field that is set to its zero value (`0`, `false`, `""` or empty) is equivalent to an absent field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Zero {
    /// The zero value has its own meaning and differs from an absent field, as in `replicas: 0`.
    Significant,
    /// The zero value is equivalent to an absent field, and Go clients omit it from JSON (`omitempty`).
    Omitted,
    /// The zero value is equivalent to an absent field, but Go clients still write it to JSON.
    Written,
}

/// Returns the fields of a built-in Kubernetes type, each with whether its zero value is equivalent to an absent field.
/// `index` is the type's index in the table of built-in types.
pub(crate) fn fields(index: usize) -> impl Iterator<Item = (&'static Field, Zero)> {
    static ALL: OnceLock<Vec<Vec<Zero>>> = OnceLock::new();
    let zeros = ALL.get_or_init(read)[index].iter().copied();
    tree().types[index].fields.iter().zip(zeros)
}

fn read() -> Vec<Vec<Zero>> {
    let types = &tree().types;
    let mut all: Vec<_> = types
        .iter()
        .map(|api_type| vec![Zero::Significant; api_type.fields.len()])
        .collect();
    for line in include_str!("zeros.txt").lines() {
        let mut words = line.split(' ');
        let Some(index) = words.next().and_then(|name| tree().index(name)) else {
            continue;
        };
        for word in words {
            let name = word.trim_end_matches('!');
            let mut fields = types[index].fields.iter().zip(&mut all[index]);
            if let Some((field, zero)) = fields.find(|(field, _)| field.name == name) {
                let is_struct = field.container == Container::One
                    && matches!(
                        field.shape,
                        Shape::Struct(_) | Shape::Quantity | Shape::IntOrString | Shape::Raw
                    );
                *zero = match is_struct || name != word {
                    true => Zero::Written,
                    false => Zero::Omitted,
                };
            }
        }
    }
    all
}

pub(crate) fn is_zero(field: &Field, value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty() || field.shape == Shape::Quantity && text == "0",
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}

/// Removes from `new` the zero values that are equivalent to an absent field, such as `readOnly: false`. If the stored
/// object also has such a field zero or absent, `new` gets the same form as the stored object. The field then does not
/// count as changed.
pub fn normalize(kind: &Kind, new: &mut Value, stored: Option<&Value>) {
    if let (Schema::Type(index), Value::Object(map)) = (kind.schema(), new) {
        normalize_struct(index, map, stored);
    }
}

fn normalize_struct(index: usize, new: &mut Map<String, Value>, stored: Option<&Value>) {
    for (field, zero) in fields(index) {
        // Look up the field in the stored object. The result is `Some(Null)` if only the field is missing there, and
        // `None` if the enclosing struct is missing too.
        let before = stored.map(|stored| &stored[field.name]);
        if let Shape::Struct(inner) | Shape::Or(inner, _) = field.shape {
            if field.inline {
                normalize_struct(inner, new, stored);
            } else if let Some(value) = new.get_mut(field.name) {
                let before = before.filter(|value| zero != Zero::Significant || !value.is_null());
                normalize_nested(field.container, inner, value, before);
            }
        }
        if zero == Zero::Significant
            || new
                .get(field.name)
                .is_some_and(|current| !is_zero(field, current))
        {
            continue;
        }
        match before {
            Some(Value::Null) => new.remove(field.name),
            Some(before) if is_zero(field, before) => {
                new.insert(field.name.to_owned(), before.clone())
            }
            _ if zero == Zero::Omitted => new.remove(field.name),
            _ => None,
        };
    }
}

fn normalize_nested(container: Container, index: usize, new: &mut Value, stored: Option<&Value>) {
    match (container, new) {
        (_, Value::Array(items)) => {
            for (position, item) in items.iter_mut().enumerate() {
                // Find the stored list item with the same name, trying the same position first. The update may have
                // reordered the list.
                let all = stored.and_then(Value::as_array).into_iter().flatten();
                let mut candidates = stored
                    .and_then(|items| items.get(position))
                    .into_iter()
                    .chain(all.take(MAX_MOVED_ITEM_SEARCH));
                let before = candidates.find(|candidate| candidate["name"] == item["name"]);
                normalize_nested(Container::One, index, item, before);
            }
        }
        (Container::Map, Value::Object(entries)) => {
            for (key, entry) in entries {
                normalize_nested(
                    Container::One,
                    index,
                    entry,
                    stored.and_then(|entries| entries.get(key)),
                );
            }
        }
        (_, Value::Object(map)) => normalize_struct(index, map, stored),
        _ => {}
    }
}
