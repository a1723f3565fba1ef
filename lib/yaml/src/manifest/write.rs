//! Writes JSON as YAML that has the same meaning for kubectl and for a YAML 1.2 parser.

use serde_json::Value;

use super::scalar::Scalar;
use crate::libyaml::{EventKind, Parser, Style};

/// Encodes a value as YAML. Strings such as `no`, `1_000` and `<<` are quoted.
pub fn to_string(value: &Value) -> Result<String, serde_yaml_ng::Error> {
    // The serializer quotes only what is ambiguous in YAML 1.2, and has no option to quote more.
    let yaml = serde_yaml_ng::to_string(value)?;

    let mut needs_quotes = Vec::new();
    classify_scalars(value, &mut needs_quotes);
    if needs_quotes.contains(&true) {
        Ok(add_quotes(&yaml, &needs_quotes))
    } else {
        Ok(yaml)
    }
}

/// Records for each key and scalar, in the order of serialization, whether it is a string that looks like another type.
fn classify_scalars(value: &Value, needs_quotes: &mut Vec<bool>) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                needs_quotes.push(Scalar::non_string(name).is_some());
                classify_scalars(field, needs_quotes);
            }
        }
        Value::Array(items) => {
            for item in items {
                classify_scalars(item, needs_quotes);
            }
        }
        Value::String(text) => needs_quotes.push(Scalar::non_string(text).is_some()),
        _ => needs_quotes.push(false),
    }
}

/// Quotes the scalars that need quotes and have none. Such scalars contain nothing that must be escaped.
fn add_quotes(yaml: &str, needs_quotes: &[bool]) -> String {
    let mut needs_quotes = needs_quotes.iter();
    let mut quoted = String::with_capacity(yaml.len());
    let mut copied = 0;
    let Ok(_) = Parser::new(yaml).events(|event| {
        if let EventKind::Scalar { style, .. } = event.kind
            && needs_quotes.next() == Some(&true)
            && style == Style::Plain
        {
            quoted.push_str(&yaml[copied..event.span.start]);
            copied = event.span.end;
            quoted.extend(["'", &yaml[event.span], "'"]);
        }
        Ok::<(), !>(())
    });
    quoted + &yaml[copied..]
}
