//! What a field must look like whatever stands beside it, as rows of a table: where it is, and its form.

use serde_json::Value;

use super::{Errors, claim, items, metadata, name, one_of, resources, text};
use crate::status::FieldError;

/// Ways to fields, with `[]` for every item of a list, and what is asked of those that are there.
pub type Forms = &'static [(&'static str, Form)];

#[derive(Clone, Copy)]
pub enum Form {
    /// A text with these faults; an empty one stands for none.
    Name(fn(&str) -> Vec<String>),
    /// The same where it may not be empty.
    Filled(fn(&str) -> Vec<String>),
    OneOf(&'static [&'static str]),
    /// A map that has this text.
    With(&'static str),
    NotNegative,
    /// A list without two equal items.
    Set,
    /// A list without two items that are equal in this field.
    Keyed(&'static str),
    /// Whatever a function says of the value at a path.
    By(fn(&Value, &str, &mut Errors)),
}

impl Form {
    pub const LABEL: Form = Form::Name(name::label);
    pub const SUBDOMAIN: Form = Form::Name(name::subdomain);
    pub const FILLED_SUBDOMAIN: Form = Form::Filled(name::subdomain);
    pub const QUALIFIED: Form = Form::Filled(name::qualified);
    pub const SEGMENT: Form = Form::Name(name::path_segment);
    pub const LABEL_VALUE: Form = Form::Name(name::label_value);
    pub const ADDRESS: Form = Form::Name(name::address);
    pub const LABELS: Form = Form::By(metadata::labels);
    pub const ANNOTATIONS: Form = Form::By(metadata::annotations);
    pub const AMOUNTS: Form = Form::By(resources::list);
    pub const CLAIM: Form = Form::By(claim::spec);
    /// Those of `metav1`.
    pub const CONDITIONS: Form = Form::By(conditions);

    pub(crate) fn check(self, value: &Value, path: &str, errors: &mut Errors) {
        let given = value.as_str().unwrap_or_default();
        match self {
            Form::Name(_) if given.is_empty() => {}
            Form::Name(faults) | Form::Filled(faults) => {
                let faults = faults(given).into_iter();
                errors.extend(faults.map(|fault| FieldError::invalid(path, given, fault)));
            }
            Form::OneOf(known) if !known.contains(&given) => {
                errors.push(FieldError::not_supported(path, given, known));
            }
            Form::With(field) if text(value, field).is_empty() => {
                errors.push(FieldError::required(format!("{path}.{field}"), ""));
            }
            Form::NotNegative if value.as_i64().is_some_and(|number| number < 0) => {
                let detail = "must be greater than or equal to 0";
                errors.push(FieldError::invalid(path, value.clone(), detail));
            }
            Form::Set => repeated(items(value).iter(), path, "", errors),
            Form::Keyed(field) => {
                let keys = items(value).iter().map(|item| &item[field]);
                repeated(keys, path, &format!(".{field}"), errors);
            }
            Form::By(check) => check(value, path, errors),
            Form::OneOf(_) | Form::With(_) | Form::NotNegative => {}
        }
    }
}

fn repeated<'a>(keys: impl Iterator<Item = &'a Value>, path: &str, end: &str, errors: &mut Errors) {
    let mut seen = std::collections::BTreeSet::new();
    for (index, key) in keys.enumerate() {
        if !seen.insert(key.to_string()) {
            errors.push(FieldError::duplicate(
                format!("{path}[{index}]{end}"),
                key.clone(),
            ));
        }
    }
}

fn conditions(list: &Value, path: &str, errors: &mut Errors) {
    Form::Keyed("type").check(list, path, errors);
    for (index, condition) in items(list).iter().enumerate() {
        let path = format!("{path}[{index}]");
        Form::QUALIFIED.check(&condition["type"], &format!("{path}.type"), errors);
        one_of(
            condition,
            &path,
            "status",
            &["False", "True", "Unknown"],
            errors,
        );
        for field in ["lastTransitionTime", "reason"] {
            Form::With(field).check(condition, &path, errors);
        }
        let generation = [("observedGeneration", Form::NotNegative)];
        check(&generation, condition, &path, errors);
        let reason = text(condition, "reason");
        let is_word = reason.starts_with(|first: char| first.is_ascii_alphabetic())
            && !reason.ends_with([',', ':'])
            && reason
                .chars()
                .all(|it| it.is_ascii_alphanumeric() || "_,:".contains(it));
        if !reason.is_empty() && !is_word {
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

/// Faults of what lies below `value`, which is at `path`; that of an object is empty.
pub(crate) fn check<'a>(
    forms: impl IntoIterator<Item = &'a (&'static str, Form)>,
    value: &Value,
    path: &str,
    errors: &mut Errors,
) {
    for (way, form) in forms {
        follow(way, *form, value, path, errors);
    }
}

fn follow(way: &str, form: Form, value: &Value, path: &str, errors: &mut Errors) {
    if way.is_empty() {
        return form.check(value, path, errors);
    }
    let (step, rest) = way.split_once('.').unwrap_or((way, ""));
    let field = step.trim_end_matches("[]");
    let below = &value[field];
    if below.is_null() {
        return;
    }
    let path = [path, if path.is_empty() { "" } else { "." }, field].concat();
    if field == step {
        return follow(rest, form, below, &path, errors);
    }
    for (index, item) in items(below).iter().enumerate() {
        follow(rest, form, item, &format!("{path}[{index}]"), errors);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kinds::{ENDPOINTS, POD};
    use crate::validate::{status_update, update};

    #[test]
    fn what_was_stored_with_a_fault_can_be_changed_but_gets_no_further_one() {
        let named = |hostname: &str, label: &str| {
            json!({"metadata": {"name": "a", "namespace": "b", "labels": {"c": label}},
                "subsets": [{"addresses": [{"ip": "10.0.0.1", "hostname": hostname}]}]})
        };
        let faults = |new, old| update(ENDPOINTS, &new, &old).len();
        assert_eq!(faults(named("A", "new"), named("A", "old")), 0);
        assert_eq!(faults(named("B", "old"), named("A", "old")), 1);
        assert_eq!(faults(named("A", "old"), named("a", "old")), 1);
    }

    #[test]
    fn a_status_has_forms_of_its_own() {
        let at = |address: &str| json!({"metadata": {"name": "a", "namespace": "b"}, "status": {"podIP": address}});
        let faults = status_update(POD, &at("10.0.0"), &at("10.0.0.1"));
        let fields: Vec<&str> = faults.iter().map(|it| it.field.as_str()).collect();
        assert_eq!(fields, ["status.podIP"]);
        assert_eq!(status_update(POD, &at("10.0.0"), &at("10.0.0")), []);
    }
}
