//! What a value must be beside its type.

use std::sync::OnceLock;

use regex::Regex;
use serde_json::{Map, Number, Value};
use trireme_formats::schema as formats;

use super::{Structural, flag, plain_numbers, text, texts};
use crate::pattern;
use crate::status::FieldError;

/// How many schemas of a list a value has to satisfy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Satisfied {
    All,
    Any,
    One,
    None,
}

/// A pattern, which is compiled when the first text is held against it.
#[derive(Debug)]
struct Pattern {
    text: String,
    compiled: OnceLock<Option<Regex>>,
}

impl Pattern {
    /// One that cannot be read fits nothing, and no definition with one is accepted.
    fn fits(&self, text: &str) -> bool {
        let compiled = self
            .compiled
            .get_or_init(|| pattern::compile(&self.text).ok());
        compiled.as_ref().is_some_and(|it| it.is_match(text))
    }
}

#[derive(Debug, Default)]
pub(super) struct Limits {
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
    combinations: Vec<(Satisfied, Vec<Structural>)>,
}

/// Everything of a schema that is read here.
const WORDS: [&str; 18] = [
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

/// But for what rounding has done to it: 0.3 is a multiple of 0.1.
fn is_whole(quotient: f64) -> bool {
    (quotient - quotient.round()).abs() <= quotient.abs() * 2.0 * f64::EPSILON
}

impl Limits {
    /// None for a value that only has a type, as most have.
    pub fn read(map: &Map<String, Value>) -> Option<Box<Limits>> {
        if !WORDS.iter().any(|word| map.contains_key(*word)) {
            return None;
        }
        let count = |name: &str| map.get(name).and_then(Value::as_u64);
        let number = |name: &str| map.get(name).and_then(Value::as_number).cloned();
        let bound = |name: &str, exclusive: &str| Some((number(name)?, flag(map, exclusive)));
        let list = |name: &str| map.get(name).and_then(Value::as_array);
        let mut combinations = Vec::new();
        for (name, satisfied) in [
            ("allOf", Satisfied::All),
            ("anyOf", Satisfied::Any),
            ("oneOf", Satisfied::One),
        ] {
            if let Some(schemas) = list(name).filter(|schemas| !schemas.is_empty()) {
                combinations.push((satisfied, schemas.iter().map(Structural::part).collect()));
            }
        }
        if let Some(schema) = map.get("not") {
            combinations.push((Satisfied::None, vec![Structural::part(schema)]));
        }
        let format = text(map, "format");
        let known = formats::is_known(text(map, "type"), format);
        let pattern = text(map, "pattern");
        Some(Box::new(Limits {
            required: texts(map, "required"),
            allowed: list("enum")
                .into_iter()
                .flatten()
                .cloned()
                .map(plain_numbers)
                .collect(),
            format: if known { format } else { "" }.to_owned(),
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
        let invalid =
            |why: String| FieldError::invalid(path, value.clone(), format!("{path} in body {why}"));
        match value {
            Value::Number(number) => {
                self.check_number(number, &mut |why| errors.push(invalid(why)));
                let given = number.as_f64().unwrap_or_default();
                let outgrown = match self.format.as_str() {
                    "int32" if !(f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&given) => {
                        Some("integer")
                    }
                    "float" if (given as f32).is_infinite() => Some("number"),
                    _ => None,
                };
                if let Some(kind) = outgrown {
                    let why = format!(
                        "Checked value must be of type {kind} with format {} in {path}",
                        self.format
                    );
                    errors.push(FieldError::invalid(path, value.clone(), why));
                }
            }
            Value::String(text) => {
                let length = text.chars().count() as u64;
                if let Some(most) = self.max_length.filter(|most| length > *most) {
                    errors.push(FieldError::too_long(path, most as usize));
                }
                if let Some(least) = self.min_length.filter(|least| length < *least) {
                    errors.push(invalid(format!("should be at least {least} chars long")));
                }
                if let Some(pattern) = self.pattern.as_ref().filter(|it| !it.fits(text)) {
                    errors.push(invalid(format!("should match '{}'", pattern.text)));
                }
                if !self.format.is_empty() && !formats::fits(&self.format, text) {
                    let why = format!("{path} in body must be of type {}: {text:?}", self.format);
                    errors.push(FieldError::type_invalid(path, text.as_str(), why));
                }
            }
            Value::Array(list) => {
                let count = list.len();
                if let Some(least) = self.min_items.filter(|least| (count as u64) < *least) {
                    errors.push(invalid(format!("should have at least {least} items")));
                }
                if let Some(most) = self.max_items.filter(|most| count as u64 > *most) {
                    errors.push(FieldError::too_many(path, count, most as usize));
                }
            }
            Value::Object(map) => {
                let count = map.len();
                if let Some(least) = self.min_properties.filter(|least| (count as u64) < *least) {
                    errors.push(invalid(format!("should have at least {least} properties")));
                }
                if let Some(most) = self.max_properties.filter(|most| count as u64 > *most) {
                    errors.push(FieldError::too_many(path, count, most as usize));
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
        self.combined(value, path, errors);
    }

    fn check_number(&self, number: &Number, say: &mut dyn FnMut(String)) {
        let of = |number: &Number| number.as_f64().unwrap_or(f64::NAN);
        let given = of(number);
        if let Some((least, exclusive)) = &self.minimum
            && (given < of(least) || *exclusive && given == of(least))
        {
            let or_equal = if *exclusive { "" } else { " or equal to" };
            say(format!("should be greater than{or_equal} {}", of(least)));
        }
        if let Some((most, exclusive)) = &self.maximum
            && (given > of(most) || *exclusive && given == of(most))
        {
            let or_equal = if *exclusive { "" } else { " or equal to" };
            say(format!("should be less than{or_equal} {}", of(most)));
        }
        if let Some(step) = &self.multiple_of
            && !is_whole(given / of(step))
        {
            say(format!("should be a multiple of {}", of(step)));
        }
    }

    /// Schemas of which a value has to satisfy some. Where it satisfies none, the faults beside the nearest one are told too.
    fn combined(&self, value: &Value, path: &str, errors: &mut Vec<FieldError>) {
        for (satisfied, schemas) in &self.combinations {
            let mut fitting = 0;
            let mut all = Vec::new();
            let mut nearest: Option<Vec<FieldError>> = None;
            for schema in schemas {
                let mut faults = Vec::new();
                schema.check_at(value, None, path, &mut faults);
                fitting += usize::from(faults.is_empty());
                if *satisfied == Satisfied::All {
                    all.append(&mut faults);
                } else if nearest
                    .as_ref()
                    .is_none_or(|known| faults.len() < known.len())
                {
                    nearest = Some(faults);
                }
            }
            let count = schemas.len();
            let (why, told) = match satisfied {
                Satisfied::All if fitting == count => continue,
                Satisfied::All => {
                    let none = if fitting == 0 { ". None validated" } else { "" };
                    (format!("must validate all the schemas (allOf){none}"), all)
                }
                Satisfied::Any if fitting > 0 => continue,
                Satisfied::Any => (
                    "must validate at least one schema (anyOf)".to_owned(),
                    nearest.unwrap_or_default(),
                ),
                Satisfied::One if fitting == 1 => continue,
                Satisfied::One if fitting == 0 => (
                    "must validate one and only one schema (oneOf). Found none valid".to_owned(),
                    nearest.unwrap_or_default(),
                ),
                Satisfied::One => (
                    format!(
                        "must validate one and only one schema (oneOf). Found {fitting} valid alternatives"
                    ),
                    Vec::new(),
                ),
                Satisfied::None if fitting == 0 => continue,
                Satisfied::None => ("must not validate the schema (not)".to_owned(), Vec::new()),
            };
            // Kubernetes names no field for these.
            errors.push(FieldError::invalid("<nil>", "", format!("{path:?} {why}")));
            errors.extend(told);
        }
    }
}
