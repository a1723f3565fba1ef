//! Checks an Istio object against the constraints that its type's schema declares: required fields, enums, durations,
//! ranges and mutually exclusive fields.

use serde_json::{Map, Value};
use trireme_model::istio::Duration;
use trireme_model::schema::tree::{Container, Field, Rule, Shape, Type, tree};
use trireme_model::status::FieldError;

use super::Report;

/// One millisecond, which is both the minimum and the precision of a duration in Istio.
const MILLISECOND_NANOS: u128 = 1_000_000;

pub fn check(definition: &str, object: &Value, report: &mut Report) {
    let (Some(root), Some(map)) = (tree().find(definition), object.as_object()) else {
        return;
    };
    for field in &root.fields {
        match map.get(field.name) {
            Some(value) if field.name == "spec" => values(field, value, "spec", report),
            None if field.required => report.required(field.name, ""),
            _ => {}
        }
    }
}

fn message(message_type: &Type, map: &Map<String, Value>, path: &str, report: &mut Report) {
    for field in &message_type.fields {
        let path = format!("{path}.{}", field.name);
        match map.get(field.name) {
            Some(value) => values(field, value, &path, report),
            None if field.required => report.required(path, ""),
            None => {}
        }
    }

    let mut groups: Vec<&str> = message_type
        .fields
        .iter()
        .map(|field| field.one_of)
        .filter(|group| !group.is_empty())
        .collect();
    groups.dedup();
    for group in groups {
        let specified: Vec<&str> = message_type
            .fields
            .iter()
            .filter(|field| field.one_of == group && map.contains_key(field.name))
            .map(|field| field.name)
            .collect();
        if specified.len() > 1 {
            report.forbidden(
                path,
                format!("only one of {} may be set", specified.join(", ")),
            );
        }
    }
}

fn values(field: &Field, value: &Value, path: &str, report: &mut Report) {
    match (field.container, value) {
        (Container::List, Value::Array(items)) => {
            if field.required && items.is_empty() {
                report.required(path, "");
            }
            for (index, item) in items.iter().enumerate() {
                check_value(field, item, &format!("{path}[{index}]"), report);
            }
        }
        (Container::Map, Value::Object(map)) => {
            for (key, item) in map {
                check_value(field, item, &format!("{path}[{key}]"), report);
            }
        }
        _ => check_value(field, value, path, report),
    }
}

fn check_value(field: &Field, value: &Value, path: &str, report: &mut Report) {
    if let (Shape::Struct(index), Value::Object(map)) = (field.shape, value) {
        return message(&tree().types[index], map, path, report);
    }
    if field.required && value.as_str() == Some("") {
        return report.required(path, "");
    }
    match &field.rule {
        Rule::None => {}
        Rule::OneOf(allowed) => {
            let specified = value.as_str().unwrap_or_default();
            if !allowed.contains(&specified) {
                let error = FieldError::not_supported(path, specified, allowed);
                report.errors.push(error);
            }
        }
        Rule::Duration | Rule::DurationOrZero => {
            let text = value.as_str().unwrap_or_default();
            let or_zero = field.rule == Rule::DurationOrZero;
            report.check(path, text, duration(text, or_zero));
        }
        Rule::Unsigned32 => {
            let number = value.as_i64().unwrap_or(-1);
            if u32::try_from(number).is_err() {
                report.invalid(path, value.clone(), "must be from 0 to 4294967295");
            }
        }
    }
}

fn duration(text: &str, or_zero: bool) -> Result<(), String> {
    let duration: Duration = text
        .parse()
        .map_err(|error: trireme_model::istio::DurationError| error.to_string())?;
    let nanos = duration.as_nanos();
    if or_zero && nanos == 0 {
        return Ok(());
    }
    if nanos < MILLISECOND_NANOS {
        return Err("duration must be greater than 1ms".to_owned());
    }
    if !nanos.is_multiple_of(MILLISECOND_NANOS) {
        return Err("only durations to ms precision are supported".to_owned());
    }
    Ok(())
}
