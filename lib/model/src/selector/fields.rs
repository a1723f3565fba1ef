//! Field selectors. [`Kind::selectable_fields`] lists the fields that they can use.

use std::fmt;

use serde_json::Value;

use super::SelectorError;
use super::syntax::check_length;
use crate::kinds::Kind;

/// One term of a field selector: a field equals, or does not equal, a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldRequirement {
    pub field: String,
    pub equal: bool,
    pub value: String,
}

/// A field selector. It matches an object if all of its requirements match, so an empty selector matches every object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    requirements: Vec<FieldRequirement>,
}

/// The fields that are selectable for every kind.
const METADATA: [&str; 2] = ["metadata.name", "metadata.namespace"];

impl FieldSelector {
    /// Returns a selector that matches every object.
    pub fn everything() -> FieldSelector {
        FieldSelector::default()
    }

    /// Parses a selector such as `spec.nodeName=a,status.phase!=Failed`. Unsupported fields are errors.
    pub fn parse(kind: &Kind, text: &str) -> Result<FieldSelector, SelectorError> {
        check_length(text)?;
        let mut requirements = Vec::new();
        for term in split_terms(text) {
            if term.is_empty() {
                continue;
            }
            let Some((field, equal, value)) = split_term(term) else {
                return Err(SelectorError(format!(
                    "invalid selector: '{text}'; can't understand '{term}'"
                )));
            };

            let value = unescape(value)?;
            let field = kind.current_field_name(field);
            // Kubernetes has two messages for an unsupported field: one for kinds that define their own selectable
            // fields, and one for all other kinds.
            let error = match kind.selectable_fields() {
                Some(fields) if fields.contains(&field) => None,
                Some(_) => Some(format!("field label not supported: {field}")),
                None if METADATA.contains(&field) => None,
                None => Some(format!(
                    "{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
                )),
            };
            if let Some(message) = error {
                return Err(SelectorError(message));
            }

            requirements.push(FieldRequirement {
                field: field.to_string(),
                equal,
                value,
            });
        }
        Ok(FieldSelector { requirements })
    }

    pub fn matches(&self, kind: &Kind, object: &Value) -> bool {
        self.requirements
            .iter()
            .all(|r| (field_value(kind, object, &r.field) == r.value) == r.equal)
    }

    pub fn is_everything(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Returns the value that the selector requires a field to equal, if any.
    pub fn exact(&self, field: &str) -> Option<&str> {
        self.requirements
            .iter()
            .find(|r| r.equal && r.field == field)
            .map(|r| r.value.as_str())
    }

    pub fn requirements(&self) -> &[FieldRequirement] {
        &self.requirements
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, requirement) in self.requirements.iter().enumerate() {
            if index > 0 {
                f.write_str(",")?;
            }
            f.write_str(&requirement.field)?;
            f.write_str(if requirement.equal { "=" } else { "!=" })?;
            for c in requirement.value.chars() {
                if matches!(c, '\\' | ',' | '=') {
                    f.write_str("\\")?;
                }
                write!(f, "{c}")?;
            }
        }
        Ok(())
    }
}

/// Splits a selector at unescaped commas.
fn split_terms(text: &str) -> Vec<&str> {
    let mut terms = Vec::new();
    let mut start = 0;
    let mut escaped = false;
    for (index, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                terms.push(&text[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    terms.push(&text[start..]);
    terms
}

/// Splits a term at its first operator. A `!` that is not followed by `=` is part of the field name.
fn split_term(term: &str) -> Option<(&str, bool, &str)> {
    let (field, value) = term.split_once('=')?;
    Some(match field.strip_suffix('!') {
        Some(field) => (field, false, value),
        None => (field, true, value.strip_prefix('=').unwrap_or(value)),
    })
}

fn unescape(value: &str) -> Result<String, SelectorError> {
    let mut plain = String::with_capacity(value.len());
    let mut characters = value.chars();
    while let Some(c) = characters.next() {
        match c {
            '\\' => match characters.next() {
                Some(c @ ('\\' | ',' | '=')) => plain.push(c),
                other => {
                    let sequence: String = std::iter::once('\\').chain(other).collect();
                    return Err(SelectorError(format!(
                        "invalid field selector: invalid escape sequence: {sequence}"
                    )));
                }
            },
            ',' | '=' => {
                return Err(SelectorError(format!(
                    "invalid field selector: unescaped character in value: {c}"
                )));
            }
            c => plain.push(c),
        }
    }
    Ok(plain)
}

/// Returns a selectable field's value as a string, which is empty if the field is absent.
fn field_value(kind: &Kind, object: &Value, field: &str) -> String {
    if let Some(value) = kind.computed_field(object, field) {
        return value;
    }
    let value = field.split('.').fold(object, |value, part| {
        value.get(part).unwrap_or(&Value::Null)
    });
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}
