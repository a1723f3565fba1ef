//! Writes JSON as YAML that has the same meaning for kubectl and for a YAML 1.2 parser.

use libyaml_safer::{Emitter, Encoding, Event, MappingStyle, ScalarStyle, SequenceStyle};
use serde::de::Error as _;
use serde_json::Value;

use super::scalar::Scalar;
use crate::{Error, scalar as core_schema};

/// The line width with which libyaml never folds a line.
const UNLIMITED_WIDTH: i32 = -1;

/// Encodes a value as YAML. Strings such as `no`, `1_000` and `<<` are quoted.
pub fn to_string(value: &Value) -> Result<String, Error> {
    let mut output = Vec::new();
    write_document(&mut output, value).map_err(Error::custom)?;
    String::from_utf8(output).map_err(Error::custom)
}

fn write_document(output: &mut Vec<u8>, value: &Value) -> libyaml_safer::Result<()> {
    let mut emitter = Emitter::new();
    emitter.set_unicode(true);
    emitter.set_width(UNLIMITED_WIDTH);
    emitter.set_output(output);

    emitter.emit(Event::stream_start(Encoding::Utf8))?;
    emitter.emit(Event::document_start(None, &[], true))?;
    write_value(&mut emitter, value)?;
    emitter.emit(Event::document_end(true))?;
    emitter.flush()
}

fn write_value(emitter: &mut Emitter<'_>, value: &Value) -> libyaml_safer::Result<()> {
    match value {
        Value::Object(fields) => {
            emitter.emit(Event::mapping_start(None, None, true, MappingStyle::Any))?;
            for (name, field) in fields {
                emitter.emit(scalar(name, string_style(name)))?;
                write_value(emitter, field)?;
            }
            emitter.emit(Event::mapping_end())
        }
        Value::Array(items) => {
            emitter.emit(Event::sequence_start(None, None, true, SequenceStyle::Any))?;
            for item in items {
                write_value(emitter, item)?;
            }
            emitter.emit(Event::sequence_end())
        }
        Value::String(text) => emitter.emit(scalar(text, string_style(text))),
        Value::Null | Value::Bool(_) | Value::Number(_) => {
            let text = value.to_string().replace("e+", "e");
            emitter.emit(scalar(&text, ScalarStyle::Plain))
        }
    }
}

fn scalar(text: &str, style: ScalarStyle) -> Event {
    Event::scalar(None, None, text, true, true, style)
}

/// Quotes a string that looks like another type in YAML 1.1 or 1.2. libyaml adds the quotes that the syntax requires.
fn string_style(text: &str) -> ScalarStyle {
    if text.contains('\n') {
        return ScalarStyle::Literal;
    }

    let is_string_for_kubectl = Scalar::non_string(text).is_none();
    let is_string_in_core_schema = !core_schema::has_leading_zero(text)
        && matches!(
            core_schema::Scalar::of_plain(text),
            core_schema::Scalar::String(_)
        );
    if is_string_for_kubectl && is_string_in_core_schema {
        ScalarStyle::Any
    } else {
        ScalarStyle::SingleQuoted
    }
}
