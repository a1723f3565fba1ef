//! Validates a value against a structural schema.

use serde_json::{Map, Value};
use trireme_model::status::{FieldError, FieldErrorKind, MAX_CAUSES};
use trireme_model::validate::name;

use super::{ListType, SchemaType, Structural, join};

fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// The part of an object that is validated against the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Whole,
    /// Only `status` is checked against the OpenAPI schema. The CEL validation rules are still evaluated on the whole
    /// object.
    Status,
}

impl Structural {
    /// Validates a custom resource against its schema and appends to `errors`, which already holds the metadata errors.
    /// Validation ratcheting applies to values that are unchanged from `old`. Their schema errors are ignored, and
    /// their CEL rule failures are returned as warnings.
    pub fn check(
        &self,
        new: &Value,
        old: Option<&Value>,
        part: Part,
        errors: &mut Vec<FieldError>,
    ) -> Vec<String> {
        match (part, self.properties.get("status"), new.get("status")) {
            (Part::Whole, ..) => self.check_at(new, old, "", errors),
            (Part::Status, Some(schema), Some(status)) => {
                let old = old.and_then(|old| old.get("status"));
                schema.check_at(status, old, "status", errors);
            }
            (Part::Status, ..) => {}
        }

        if part == Part::Whole {
            self.check_embedded_resources(new, "", errors);
        }
        let duplicates = |object: &Value| {
            let mut errors = Vec::new();
            self.check_duplicates(object, "", &mut errors);
            errors
        };
        if old.is_none_or(|old| duplicates(old).is_empty()) {
            errors.extend(duplicates(new));
        }
        if !self.has_rules() {
            return Vec::new();
        }

        // CEL rules assume a structurally valid object, so they are not evaluated if there is an error of one of the
        // following kinds.
        let blocks_rules = |error: &FieldError| {
            matches!(
                error.kind,
                FieldErrorKind::NotSupported
                    | FieldErrorKind::Required
                    | FieldErrorKind::TooLong
                    | FieldErrorKind::TooMany
                    | FieldErrorKind::TypeInvalid
            )
        };
        if errors.iter().any(blocks_rules) {
            let detail = "some validation rules were not checked because the object was invalid; correct the existing errors to \
                       complete validation";
            errors.push(FieldError::invalid("<nil>", Value::Null, detail));
            return Vec::new();
        }
        self.evaluate_rules(new, old, errors)
    }

    pub(super) fn check_at(
        &self,
        value: &Value,
        old: Option<&Value>,
        path: &str,
        errors: &mut Vec<FieldError>,
    ) {
        // Stop early once there are more errors than a response can list. Stopping is safe even though validation
        // ratcheting may later discard the errors of an unchanged value. In that case, ratcheting would also have
        // discarded the errors that were skipped.
        if errors.len() > MAX_CAUSES || value.is_null() && self.nullable {
            return;
        }

        let before = errors.len();
        if !self.type_matches(value) {
            let found = json_type_name(value);
            let expected = self.schema_type.name();
            let detail = format!("{path} in body must be of type {expected}: {found:?}");
            errors.push(FieldError::type_invalid(path, found, detail));
        }

        match value {
            Value::Object(map) => {
                for (name, value) in map {
                    // Do not apply validation ratcheting to `apiVersion` and `kind`, because the API version of the
                    // stored object may differ from the API version in which the object was written.
                    let can_ratchet =
                        !(path.is_empty() && matches!(name.as_str(), "apiVersion" | "kind"));
                    let old = old.filter(|_| can_ratchet).and_then(|old| old.get(name));
                    if let Some(child) = self.child(name) {
                        child.check_at(value, old, &join(path, name), errors);
                    }
                }
                let required = self.limits.iter().flat_map(|limits| &limits.required);
                for name in required.filter(|name| !map.contains_key(*name)) {
                    errors.push(FieldError::required(join(path, name), ""));
                }
            }
            Value::Array(list) => {
                if let Some(items) = &self.items {
                    let old_items = self.old_items(old);
                    for (index, item) in list.iter().enumerate() {
                        let old = old_items.get(item);
                        items.check_at(item, old, &format!("{path}[{index}]"), errors);
                    }
                }
            }
            _ => {}
        }

        if let Some(limits) = &self.limits {
            limits.check(value, path, errors);
        }
        if errors.len() > before && old.is_some_and(|old| self.is_unchanged(value, old)) {
            errors.truncate(before);
        }
    }

    fn type_matches(&self, value: &Value) -> bool {
        match self.schema_type {
            SchemaType::Any => true,
            SchemaType::Object => value.is_object(),
            SchemaType::Array => value.is_array(),
            SchemaType::String => value.is_string(),
            SchemaType::Integer => match value.as_number() {
                // Kubernetes accepts 3.0 as an integer.
                Some(number) => {
                    number.is_i64()
                        || number.as_f64().is_some_and(|float| {
                            float.fract() == 0.0 && float.abs() < i64::MAX as f64
                        })
                }
                None => false,
            },
            SchemaType::Number => value.is_number(),
            SchemaType::Boolean => value.is_boolean(),
            SchemaType::IntOrString => {
                value.is_string() || value.as_i64().is_some() || value.as_u64().is_some()
            }
        }
    }

    /// Calls `visitor` with the schema, value and path of every node that has a schema.
    fn visit(&self, value: &Value, path: &str, visitor: &mut dyn FnMut(&Structural, &Value, &str)) {
        visitor(self, value, path);
        match value {
            Value::Object(map) => {
                for (name, value) in map {
                    if let Some(child) = self.child(name) {
                        child.visit(value, &join(path, name), visitor);
                    }
                }
            }
            Value::Array(list) => {
                for (index, item) in list.iter().enumerate() {
                    if let Some(items) = &self.items {
                        items.visit(item, &format!("{path}[{index}]"), visitor);
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks that embedded resources have an `apiVersion` and a `kind`, and that their name is a valid path segment.
    fn check_embedded_resources(&self, value: &Value, path: &str, errors: &mut Vec<FieldError>) {
        self.visit(value, path, &mut |schema, value, path| {
            if path.is_empty() || !schema.is_resource || !value.is_object() {
                return;
            }
            for field in ["apiVersion", "kind"] {
                if value[field].as_str().is_none_or(str::is_empty) {
                    errors.push(FieldError::required(join(path, field), "must not be empty"));
                }
            }
            if let Some(object_name) = value["metadata"]["name"].as_str() {
                for error in name::path_segment(object_name) {
                    let path = format!("{path}.metadata.name");
                    errors.push(FieldError::invalid(path, object_name, error));
                }
            }
        });
    }

    /// Checks that sets and associative lists have no duplicate items.
    fn check_duplicates(&self, value: &Value, path: &str, errors: &mut Vec<FieldError>) {
        self.visit(value, path, &mut |schema, value, path| {
            let Some(list) = value.as_array() else {
                return;
            };
            let identity = |item: &Value| match schema.list_type {
                ListType::Atomic => None,
                ListType::Set => Some(item.clone()),
                ListType::Map => {
                    let key_entry = |key: &String| Some((key.clone(), item.get(key)?.clone()));
                    let keys: Map<String, Value> =
                        schema.keys.iter().filter_map(key_entry).collect();
                    Some(Value::Object(keys))
                }
            };
            let mut seen = std::collections::BTreeSet::new();
            for (index, item) in list.iter().enumerate() {
                if let Some(identity) = identity(item)
                    && !seen.insert(identity.to_string())
                {
                    let path = format!("{path}[{index}]");
                    errors.push(FieldError::duplicate(path, identity));
                }
            }
        });
    }

    /// Returns the schema at a field path such as `spec.replicas`.
    pub(crate) fn at(&self, path: &[&str]) -> Option<&Structural> {
        path.iter()
            .try_fold(self, |schema, name| schema.child(name))
    }
}
