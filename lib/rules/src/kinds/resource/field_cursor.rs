//! A cursor that pairs a JSON value with its field path, and the validation helpers for DRA objects.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::quantity::Quantity;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

type NameRule = fn(&str) -> Vec<String>;

/// Maximum size of the opaque JSON data that a DRA object can hold for a device driver.
const MAX_OPAQUE_BYTES: usize = 10 * 1024;

pub(super) struct FieldCursor<'a> {
    pub value: &'a Value,
    pub path: String,
}

impl<'a> FieldCursor<'a> {
    /// Returns a cursor for a top-level field of an object.
    pub fn new(object: &'a Value, field: &str) -> FieldCursor<'a> {
        FieldCursor {
            value: &object[field],
            path: field.to_owned(),
        }
    }

    pub fn field(&self, field: &str) -> FieldCursor<'a> {
        FieldCursor {
            value: &self.value[field],
            path: format!("{}.{field}", self.path),
        }
    }

    /// Returns a cursor for a field if it is set. An empty list counts as unset.
    pub fn if_set(&self, field: &str) -> Option<FieldCursor<'a>> {
        let value = &self.value[field];
        let is_absent = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
        (!is_absent).then(|| self.field(field))
    }

    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    /// Returns the value as a quantity in nano-units.
    pub fn amount(&self) -> Option<i128> {
        Quantity::parse(self.text())
            .ok()
            .map(|quantity| quantity.nanos())
    }

    pub fn invalid(&self, detail: impl Into<String>) -> FieldError {
        FieldError {
            value_omitted: self.value.is_object() || self.value.is_array(),
            ..FieldError::invalid(&self.path, self.value.clone(), detail)
        }
    }

    /// Returns the items of a list. If the list has more than `max` items, reports an error and returns an empty
    /// vector.
    pub fn list(&self, max: usize, errors: &mut Errors) -> Vec<FieldCursor<'a>> {
        let all = items(self.value);
        if all.len() > max {
            errors.push(FieldError::too_many(&self.path, all.len(), max));
            return Vec::new();
        }
        let cursor = |(index, value)| FieldCursor {
            value,
            path: format!("{}[{index}]", self.path),
        };
        all.iter().enumerate().map(cursor).collect()
    }

    /// Returns the items of a list, like [`FieldCursor::list`]. Also validates that each item's `key` field is a DNS
    /// label that is unique in the list.
    pub fn set(&self, key: &str, max: usize, errors: &mut Errors) -> Vec<FieldCursor<'a>> {
        let all = self.list(max, errors);
        for item in &all {
            item.field(key).name(name::label, errors);
        }
        check_unique(&all, &[key], errors);
        all
    }

    /// Returns a cursor for each value of a JSON map. Validates the map's keys with `rule`.
    pub fn entries(&self, rule: NameRule, errors: &mut Errors) -> Vec<FieldCursor<'a>> {
        let mut all = Vec::new();
        for (key, value) in self.value.as_object().into_iter().flatten() {
            let path = format!("{}[{key}]", self.path);
            errors.extend(
                rule(key)
                    .into_iter()
                    .map(|detail| FieldError::invalid(&path, key.as_str(), detail)),
            );
            all.push(FieldCursor { value, path });
        }
        all
    }

    /// Validates a required name with `rule`.
    pub fn name(&self, rule: NameRule, errors: &mut Errors) {
        if self.text().is_empty() {
            errors.push(FieldError::required(&self.path, ""));
        }
        self.optional_name(rule, errors);
    }

    pub fn optional_name(&self, rule: NameRule, errors: &mut Errors) {
        if !self.text().is_empty() {
            errors.extend(
                rule(self.text())
                    .into_iter()
                    .map(|detail| self.invalid(detail)),
            );
        }
    }

    pub fn max_length(&self, max_bytes: usize, errors: &mut Errors) {
        if self.text().len() > max_bytes {
            errors.push(FieldError::too_long(&self.path, max_bytes));
        }
    }

    pub fn not_negative(&self, errors: &mut Errors) {
        if self.amount().is_some_and(|amount| amount < 0) {
            errors.push(self.invalid("must be greater than or equal to 0"));
        }
    }

    pub fn exactly_one(&self, fields: &[&str], errors: &mut Errors) {
        let detail = || format!("exactly one of `{}` is required", fields.join("`, `"));
        match fields.iter().filter_map(|field| self.if_set(field)).count() {
            0 => errors.push(FieldError::required(&self.path, detail())),
            1 => {}
            _ => errors.push(self.invalid(detail())),
        }
    }

    /// Reports an error if `field` is set.
    pub fn forbid(&self, field: &str, detail: &str, errors: &mut Errors) {
        errors.extend(
            self.if_set(field)
                .map(|cursor| FieldError::forbidden(cursor.path, detail)),
        );
    }

    /// Validates opaque driver data, which must be a JSON object within the size limit.
    pub fn opaque(&self, errors: &mut Errors) {
        if self.value.is_null() {
            errors.push(FieldError::required(&self.path, ""));
        } else if !self.value.is_object() {
            errors.push(self.invalid("must be a valid JSON object"));
        } else if self.value.to_string().len() > MAX_OPAQUE_BYTES {
            errors.push(FieldError::too_long(&self.path, MAX_OPAQUE_BYTES));
        }
    }
}

/// Validates that no two items are equal in all of `fields`. If `fields` is empty, the items are compared as strings.
pub(super) fn check_unique(all: &[FieldCursor<'_>], fields: &[&str], errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for item in all {
        let parts = fields
            .iter()
            .filter_map(|field| item.value[*field].as_str());
        let key = parts
            .chain(item.value.as_str())
            .collect::<Vec<_>>()
            .join("/");
        if !seen.insert(key.clone()) {
            errors.push(FieldError::duplicate(&item.path, key));
        }
    }
}
