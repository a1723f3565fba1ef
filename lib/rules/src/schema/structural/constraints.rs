//! OpenAPI value validations: bounds, lengths, patterns, enums, formats and logical junctors.

use std::sync::OnceLock;

use regex::Regex;
use serde_json::{Map, Number, Value};
use trireme_formats::schema as formats;
use trireme_model::status::FieldError;
use trireme_re2 as pattern;

use super::{Structural, flag, normalize_numbers, strings, text};

/// How many of the subschemas a value must match (`allOf`, `anyOf`, `oneOf` or `not`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Junctor {
    All,
    Any,
    One,
    None,
}

/// A regular expression, compiled on first use.
#[derive(Debug)]
struct Pattern {
    text: String,
    compiled: OnceLock<Option<Regex>>,
}

impl Pattern {
    /// Returns true if the string matches. An invalid pattern matches nothing; CRD validation rejects such patterns.
    fn matches(&self, text: &str) -> bool {
        let compiled = self
            .compiled
            .get_or_init(|| pattern::compile(&self.text).ok());
        compiled.as_ref().is_some_and(|regex| regex.is_match(text))
    }
}

#[derive(Debug, Default)]
pub(super) struct Constraints {
    pub required: Vec<String>,
    pub allowed: Vec<Value>,
    format: String,
    minimum: Option<(Number, bool)>,
    maximum: Option<(Number, bool)>,
    multiple_of: Option<Number>,
    min_length: Option<u64>,
    pub max_length: Option<u64>,
    pattern: Option<Pattern>,
    min_items: Option<u64>,
    pub max_items: Option<u64>,
    min_properties: Option<u64>,
    pub max_properties: Option<u64>,
    combinations: Vec<(Junctor, Vec<Structural>)>,
}

/// The OpenAPI schema keywords that constrain a value. A schema without any of them has no `Constraints`.
const KEYWORDS: [&str; 18] = [
    "required",
    "enum",
    "format",
    "minimum",
    "maximum",
    "multipleOf",
    "minLength",
    "maxLength",
    "pattern",
    "minItems",
    "maxItems",
    "uniqueItems",
    "minProperties",
    "maxProperties",
    "allOf",
    "anyOf",
    "oneOf",
    "not",
];

/// Returns true if `quotient` is an integer within rounding error. The tolerance lets the `multipleOf` check accept 0.3
/// as a multiple of 0.1.
fn is_integral(quotient: f64) -> bool {
    (quotient - quotient.round()).abs() <= quotient.abs() * 2.0 * f64::EPSILON
}

impl Constraints {
    /// Parses the constraints of a schema. Returns `None` in the common case that there are none.
    pub fn read(map: &Map<String, Value>) -> Option<Box<Constraints>> {
        if !KEYWORDS.iter().any(|keyword| map.contains_key(*keyword)) {
            return None;
        }
        let count = |name: &str| map.get(name).and_then(Value::as_u64);
        let number = |name: &str| map.get(name).and_then(Value::as_number).cloned();
        let bound = |name: &str, exclusive: &str| Some((number(name)?, flag(map, exclusive)));
        let list = |name: &str| map.get(name).and_then(Value::as_array);
        let mut combinations = Vec::new();
        for (name, junctor) in [
            ("allOf", Junctor::All),
            ("anyOf", Junctor::Any),
            ("oneOf", Junctor::One),
        ] {
            if let Some(schemas) = list(name).filter(|schemas| !schemas.is_empty()) {
                combinations.push((
                    junctor,
                    schemas.iter().map(Structural::read_subschema).collect(),
                ));
            }
        }

        if let Some(schema) = map.get("not") {
            combinations.push((Junctor::None, vec![Structural::read_subschema(schema)]));
        }
        let format = text(map, "format");
        let is_known_format = formats::is_known(text(map, "type"), format);
        let pattern = text(map, "pattern");
        Some(Box::new(Constraints {
            required: strings(map, "required"),
            allowed: list("enum")
                .into_iter()
                .flatten()
                .cloned()
                .map(normalize_numbers)
                .collect(),
            format: if is_known_format { format } else { "" }.to_owned(),
            minimum: bound("minimum", "exclusiveMinimum"),
            maximum: bound("maximum", "exclusiveMaximum"),
            multiple_of: number("multipleOf"),
            min_length: count("minLength"),
            max_length: count("maxLength"),
            pattern: (!pattern.is_empty()).then(|| Pattern {
                text: pattern.to_owned(),
                compiled: OnceLock::new(),
            }),
            min_items: count("minItems"),
            max_items: count("maxItems"),
            min_properties: count("minProperties"),
            max_properties: count("maxProperties"),
            combinations,
        }))
    }

    pub fn format(&self) -> &str {
        &self.format
    }

    pub fn check(&self, value: &Value, path: &str, errors: &mut Vec<FieldError>) {
        let invalid = |detail: String| {
            FieldError::invalid(path, value.clone(), format!("{path} in body {detail}"))
        };
        match value {
            Value::Number(number) => {
                self.check_number(number, &mut |detail| errors.push(invalid(detail)));
                let actual = number.as_f64().unwrap_or_default();
                let out_of_range = match self.format.as_str() {
                    "int32" if !(f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&actual) => {
                        Some("integer")
                    }
                    "float" if (actual as f32).is_infinite() => Some("number"),
                    _ => None,
                };
                if let Some(kind) = out_of_range {
                    let detail = format!(
                        "Checked value must be of type {kind} with format {} in {path}",
                        self.format
                    );
                    errors.push(FieldError::invalid(path, value.clone(), detail));
                }
            }
            Value::String(text) => {
                let length = text.chars().count() as u64;
                if let Some(max) = self.max_length.filter(|max| length > *max) {
                    errors.push(FieldError::too_long(path, max as usize));
                }
                if let Some(min) = self.min_length.filter(|min| length < *min) {
                    errors.push(invalid(format!("should be at least {min} chars long")));
                }
                if let Some(pattern) = self
                    .pattern
                    .as_ref()
                    .filter(|pattern| !pattern.matches(text))
                {
                    errors.push(invalid(format!("should match '{}'", pattern.text)));
                }
                if !self.format.is_empty() && !formats::matches_format(&self.format, text) {
                    let detail =
                        format!("{path} in body must be of type {}: {text:?}", self.format);
                    errors.push(FieldError::type_invalid(path, text.as_str(), detail));
                }
            }
            Value::Array(list) => {
                let count = list.len();
                if let Some(min) = self.min_items.filter(|min| (count as u64) < *min) {
                    errors.push(invalid(format!("should have at least {min} items")));
                }
                if let Some(max) = self.max_items.filter(|max| count as u64 > *max) {
                    errors.push(FieldError::too_many(path, count, max as usize));
                }
            }
            Value::Object(map) => {
                let count = map.len();
                if let Some(min) = self.min_properties.filter(|min| (count as u64) < *min) {
                    errors.push(invalid(format!("should have at least {min} properties")));
                }
                if let Some(max) = self.max_properties.filter(|max| count as u64 > *max) {
                    errors.push(FieldError::too_many(path, count, max as usize));
                }
            }
            Value::Null | Value::Bool(_) => {}
        }

        if !self.allowed.is_empty() && !self.allowed.contains(value) {
            let allowed: Vec<String> = self
                .allowed
                .iter()
                .map(|one| one.as_str().map_or_else(|| one.to_string(), str::to_owned))
                .collect();
            let allowed: Vec<&str> = allowed.iter().map(String::as_str).collect();
            errors.push(FieldError::not_supported(path, value.clone(), &allowed));
        }
        self.check_junctors(value, path, errors);
    }

    fn check_number(&self, number: &Number, report: &mut dyn FnMut(String)) {
        let to_f64 = |number: &Number| number.as_f64().unwrap_or(f64::NAN);
        let actual = to_f64(number);
        if let Some((min, exclusive)) = &self.minimum
            && (actual < to_f64(min) || *exclusive && actual == to_f64(min))
        {
            let or_equal = if *exclusive { "" } else { " or equal to" };
            report(format!("should be greater than{or_equal} {}", to_f64(min)));
        }
        if let Some((max, exclusive)) = &self.maximum
            && (actual > to_f64(max) || *exclusive && actual == to_f64(max))
        {
            let or_equal = if *exclusive { "" } else { " or equal to" };
            report(format!("should be less than{or_equal} {}", to_f64(max)));
        }
        if let Some(step) = &self.multiple_of
            && !is_integral(actual / to_f64(step))
        {
            report(format!("should be a multiple of {}", to_f64(step)));
        }
    }

    /// Checks `allOf`, `anyOf`, `oneOf` and `not`. If no subschema matches, the errors of the subschema that comes
    /// closest to matching are also reported.
    fn check_junctors(&self, value: &Value, path: &str, errors: &mut Vec<FieldError>) {
        for (junctor, schemas) in &self.combinations {
            let mut matching = 0;
            let mut all = Vec::new();
            let mut nearest: Option<Vec<FieldError>> = None;
            for schema in schemas {
                let mut schema_errors = Vec::new();
                schema.check_at(value, None, path, &mut schema_errors);
                matching += usize::from(schema_errors.is_empty());
                if *junctor == Junctor::All {
                    all.append(&mut schema_errors);
                } else if nearest
                    .as_ref()
                    .is_none_or(|is_known_format| schema_errors.len() < is_known_format.len())
                {
                    nearest = Some(schema_errors);
                }
            }

            let count = schemas.len();
            let (detail, causes) = match junctor {
                Junctor::All if matching == count => continue,
                Junctor::All => {
                    let none = if matching == 0 {
                        ". None validated"
                    } else {
                        ""
                    };
                    (format!("must validate all the schemas (allOf){none}"), all)
                }
                Junctor::Any if matching > 0 => continue,
                Junctor::Any => (
                    "must validate at least one schema (anyOf)".to_owned(),
                    nearest.unwrap_or_default(),
                ),
                Junctor::One if matching == 1 => continue,
                Junctor::One if matching == 0 => (
                    "must validate one and only one schema (oneOf). Found none valid".to_owned(),
                    nearest.unwrap_or_default(),
                ),
                Junctor::One => (
                    format!(
                        "must validate one and only one schema (oneOf). Found {matching} valid alternatives"
                    ),
                    Vec::new(),
                ),
                Junctor::None if matching == 0 => continue,
                Junctor::None => ("must not validate the schema (not)".to_owned(), Vec::new()),
            };

            // Kubernetes reports `allOf`, `anyOf`, `oneOf` and `not` failures without a field path, which it prints as
            // `<nil>`.
            errors.push(FieldError::invalid(
                "<nil>",
                "",
                format!("{path:?} {detail}"),
            ));
            errors.extend(causes);
        }
    }
}
