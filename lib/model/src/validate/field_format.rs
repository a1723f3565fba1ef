//! Table-driven validation of individual fields: each entry pairs a field path with the format that the value must
//! have.

use core::fmt::NumBuffer;
use serde_json::Value;

use super::{metadata, name, one_of};
use crate::json::{items, text};
use crate::status::{Errors, FieldError};

/// Field paths and their formats. `[]` in a path means every item of a list. Absent fields are not checked.
pub type FieldFormats = &'static [(&'static str, FieldFormat)];

#[derive(Clone, Copy)]
pub enum FieldFormat {
    /// An optional string. Unless it is empty, it is validated by the given function.
    Name(fn(&str) -> Vec<String>),
    /// A string that is validated by the given function even if the string is empty.
    RequiredName(fn(&str) -> Vec<String>),
    OneOf(&'static [&'static str]),
    /// An object that must have a non-empty string field with the given name.
    RequiredField(&'static str),
    NotNegative,
    /// A list without duplicate items.
    Set,
    /// A list in which no two items have the same value for the given field.
    Keyed(&'static str),
    /// A value that is validated by a custom function.
    Custom(fn(&Value, &str, &mut Errors)),
}

impl FieldFormat {
    pub const LABEL: FieldFormat = FieldFormat::Name(name::label);
    pub const SUBDOMAIN: FieldFormat = FieldFormat::Name(name::subdomain);
    pub const NON_EMPTY_SUBDOMAIN: FieldFormat = FieldFormat::RequiredName(name::subdomain);
    pub const QUALIFIED: FieldFormat = FieldFormat::RequiredName(name::qualified);
    pub const SEGMENT: FieldFormat = FieldFormat::Name(name::path_segment);
    pub const LABEL_VALUE: FieldFormat = FieldFormat::Name(name::label_value);
    pub const ADDRESS: FieldFormat = FieldFormat::Name(name::address);
    pub const LABELS: FieldFormat = FieldFormat::Custom(metadata::labels);
    pub const ANNOTATIONS: FieldFormat = FieldFormat::Custom(metadata::annotations);
    /// A list of `metav1.Condition`.
    pub const CONDITIONS: FieldFormat = FieldFormat::Custom(conditions);

    pub fn check(self, value: &Value, path: &str, errors: &mut Errors) {
        let string = value.as_str().unwrap_or_default();
        match self {
            FieldFormat::Name(_) if string.is_empty() => {}
            FieldFormat::Name(problems) | FieldFormat::RequiredName(problems) => {
                let problems = problems(string).into_iter();
                errors.extend(problems.map(|message| FieldError::invalid(path, string, message)));
            }
            FieldFormat::OneOf(supported) if !supported.contains(&string) => {
                errors.push(FieldError::not_supported(path, string, supported));
            }
            FieldFormat::RequiredField(field) if text(value, field).is_empty() => {
                errors.push(FieldError::required(format!("{path}.{field}"), ""));
            }
            FieldFormat::NotNegative if value.as_i64().is_some_and(|number| number < 0) => {
                let detail = "must be greater than or equal to 0";
                errors.push(FieldError::invalid(path, value.clone(), detail));
            }
            FieldFormat::Set => check_duplicates(items(value).iter(), path, "", errors),
            FieldFormat::Keyed(field) => {
                let keys = items(value).iter().map(|item| &item[field]);
                check_duplicates(keys, path, &format!(".{field}"), errors);
            }
            FieldFormat::Custom(check) => check(value, path, errors),
            FieldFormat::OneOf(_) | FieldFormat::RequiredField(_) | FieldFormat::NotNegative => {}
        }
    }
}

fn check_duplicates<'a>(
    keys: impl Iterator<Item = &'a Value>,
    path: &str,
    suffix: &str,
    errors: &mut Errors,
) {
    let mut seen = std::collections::BTreeSet::new();
    for (index, key) in keys.enumerate() {
        if !seen.insert(key.to_string()) {
            errors.push(FieldError::duplicate(
                format!("{path}[{index}]{suffix}"),
                key.clone(),
            ));
        }
    }
}

fn conditions(list: &Value, path: &str, errors: &mut Errors) {
    FieldFormat::Keyed("type").check(list, path, errors);
    for (index, condition) in items(list).iter().enumerate() {
        let path = format!("{path}[{index}]");
        FieldFormat::QUALIFIED.check(&condition["type"], &format!("{path}.type"), errors);
        one_of(
            condition,
            &path,
            "status",
            &["False", "True", "Unknown"],
            errors,
        );
        for field in ["lastTransitionTime", "reason"] {
            FieldFormat::RequiredField(field).check(condition, &path, errors);
        }

        let generation = [("observedGeneration", FieldFormat::NotNegative)];
        check(&generation, condition, &path, errors);
        let reason = text(condition, "reason");
        let is_valid_reason = reason.starts_with(|first: char| first.is_ascii_alphabetic())
            && !reason.ends_with([',', ':'])
            && reason
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "_,:".contains(character));
        if !reason.is_empty() && !is_valid_reason {
            let detail = "a condition reason must start with alphabetic character, optionally followed by a string of \
                          alphanumeric characters or '_,:', and must end with an alphanumeric character or '_'";
            errors.push(FieldError::invalid(
                format!("{path}.reason"),
                reason,
                detail,
            ));
        }
    }
}

/// Checks the fields below `value` against their formats. `path` is the path of `value`, and is empty for a whole
/// object.
pub fn check<'a>(
    formats: impl IntoIterator<Item = &'a (&'static str, FieldFormat)>,
    value: &Value,
    path: &str,
    errors: &mut Errors,
) {
    let mut path = path.to_owned();
    for (pattern, field_format) in formats {
        check_path(pattern, *field_format, value, &mut path, errors);
    }
}

/// Extends `path` while it checks the fields below `value`, and then restores it.
fn check_path(
    pattern: &str,
    field_format: FieldFormat,
    value: &Value,
    path: &mut String,
    errors: &mut Errors,
) {
    if pattern.is_empty() {
        return field_format.check(value, path, errors);
    }
    let (step, rest) = pattern.split_once('.').unwrap_or((pattern, ""));
    let field = step.strip_suffix("[]").unwrap_or(step);
    let child = &value[field];
    if child.is_null() {
        return;
    }

    let parent_length = path.len();
    path.extend([if path.is_empty() { "" } else { "." }, field]);
    if field == step {
        check_path(rest, field_format, child, path, errors);
    } else {
        let list_length = path.len();
        for (index, item) in items(child).iter().enumerate() {
            path.extend(["[", index.format_into(&mut NumBuffer::new()), "]"]);
            check_path(rest, field_format, item, path, errors);
            path.truncate(list_length);
        }
    }
    path.truncate(parent_length);
}
