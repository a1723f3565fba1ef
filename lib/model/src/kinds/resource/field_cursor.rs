//! A part of an object together with its path, and what is asked of such parts again and again.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::kinds::Errors;
use crate::quantity::Quantity;
use crate::status::FieldError;
use crate::validate::{items, name};

type NameRule = fn(&str) -> Vec<String>;

/// What a driver's own data may take in an object.
const OPAQUE_MAX_BYTES: usize = 10 * 1024;

pub(super) struct Place<'a> {
    pub value: &'a Value,
    pub path: String,
}

impl<'a> Place<'a> {
    /// A field at the top of an object.
    pub fn of(object: &'a Value, field: &str) -> Place<'a> {
        Place {
            value: &object[field],
            path: field.to_owned(),
        }
    }

    pub fn at(&self, field: &str) -> Place<'a> {
        Place {
            value: &self.value[field],
            path: format!("{}.{field}", self.path),
        }
    }

    /// A field that is there; an empty list is as none.
    pub fn given(&self, field: &str) -> Option<Place<'a>> {
        let value = &self.value[field];
        let is_absent = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
        (!is_absent).then(|| self.at(field))
    }

    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    /// A quantity, in billionths.
    pub fn amount(&self) -> Option<i128> {
        Quantity::parse(self.text()).ok().map(|it| it.nanos())
    }

    pub fn invalid(&self, why: impl Into<String>) -> FieldError {
        FieldError {
            value_omitted: self.value.is_object() || self.value.is_array(),
            ..FieldError::invalid(&self.path, self.value.clone(), why)
        }
    }

    /// The items of a list; none of one that is too long.
    pub fn list(&self, most: usize, errors: &mut Errors) -> Vec<Place<'a>> {
        let all = items(self.value);
        if all.len() > most {
            errors.push(FieldError::too_many(&self.path, all.len(), most));
            return Vec::new();
        }
        let place = |(index, value)| Place {
            value,
            path: format!("{}[{index}]", self.path),
        };
        all.iter().enumerate().map(place).collect()
    }

    /// The items of a list in which each has a label of its own in the field `key`.
    pub fn set(&self, key: &str, most: usize, errors: &mut Errors) -> Vec<Place<'a>> {
        let all = self.list(most, errors);
        for item in &all {
            item.at(key).name(name::label, errors);
        }
        unique(&all, &[key], errors);
        all
    }

    /// The values of a map whose keys follow a rule.
    pub fn entries(&self, rule: NameRule, errors: &mut Errors) -> Vec<Place<'a>> {
        let mut all = Vec::new();
        for (key, value) in self.value.as_object().into_iter().flatten() {
            let path = format!("{}[{key}]", self.path);
            errors.extend(
                rule(key)
                    .into_iter()
                    .map(|why| FieldError::invalid(&path, key.as_str(), why)),
            );
            all.push(Place { value, path });
        }
        all
    }

    /// A name that has to be there.
    pub fn name(&self, rule: NameRule, errors: &mut Errors) {
        if self.text().is_empty() {
            errors.push(FieldError::required(&self.path, ""));
        }
        self.name_if_given(rule, errors);
    }

    pub fn name_if_given(&self, rule: NameRule, errors: &mut Errors) {
        if !self.text().is_empty() {
            errors.extend(rule(self.text()).into_iter().map(|why| self.invalid(why)));
        }
    }

    pub fn no_longer(&self, most_bytes: usize, errors: &mut Errors) {
        if self.text().len() > most_bytes {
            errors.push(FieldError::too_long(&self.path, most_bytes));
        }
    }

    pub fn not_negative(&self, errors: &mut Errors) {
        if self.amount().is_some_and(|amount| amount < 0) {
            errors.push(self.invalid("must be greater than or equal to 0"));
        }
    }

    pub fn exactly_one(&self, fields: &[&str], errors: &mut Errors) {
        let why = || format!("exactly one of `{}` is required", fields.join("`, `"));
        match fields.iter().filter_map(|field| self.given(field)).count() {
            0 => errors.push(FieldError::required(&self.path, why())),
            1 => {}
            _ => errors.push(self.invalid(why())),
        }
    }

    /// A field that must not be there.
    pub fn refuse(&self, field: &str, why: &str, errors: &mut Errors) {
        errors.extend(
            self.given(field)
                .map(|it| FieldError::forbidden(it.path, why)),
        );
    }

    /// Data that only its driver understands.
    pub fn opaque(&self, errors: &mut Errors) {
        if self.value.is_null() {
            errors.push(FieldError::required(&self.path, ""));
        } else if !self.value.is_object() {
            errors.push(self.invalid("must be a valid JSON object"));
        } else if self.value.to_string().len() > OPAQUE_MAX_BYTES {
            errors.push(FieldError::too_long(&self.path, OPAQUE_MAX_BYTES));
        }
    }
}

/// No two items agree in all these fields; without fields, the items are texts themselves.
pub(super) fn unique(all: &[Place<'_>], fields: &[&str], errors: &mut Errors) {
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
