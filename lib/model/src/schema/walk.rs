//! Checks an object against its built-in type in one pass: rejects wrong types with the messages of Go's JSON decoder,
//! prunes and reports unknown fields, and canonicalizes values.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value};

use super::SchemaError;
use super::tree::{Alternative, Container, Field, Shape, tree};
use crate::meta::{micro_timestamp, timestamp};
use crate::quantity::Quantity;

/// Checks and normalizes an object against the built-in type at index `root`. Returns the paths of the unknown fields
/// that were pruned.
pub fn walk(root: usize, object: &mut Value) -> Result<Vec<String>, SchemaError> {
    let mut walk = Walk {
        path: Vec::new(),
        unknown: Vec::new(),
    };
    match object {
        Value::Object(map) => {
            for field in ["apiVersion", "kind"] {
                match map.get(field) {
                    Some(Value::String(_)) | None => {}
                    Some(Value::Null) => {
                        map.remove(field);
                    }
                    Some(other) => {
                        let owner = tree().types[root].short_name();
                        return Err(mismatch(&json_type_name(other), owner, field, "string"));
                    }
                }
            }
            walk.structure(root, map, true)?;
        }
        other => {
            return Err(SchemaError::NotAnObject {
                found: json_type_name(other),
                expected: tree().types[root].go_name(),
            });
        }
    }
    Ok(walk.unknown)
}

enum Step {
    Field(&'static str),
    Index(usize),
    Key(String),
}

struct Walk {
    path: Vec<Step>,
    unknown: Vec<String>,
}

/// Returns the name that Go's decoder uses for the value's JSON type.
fn json_type_name(value: &Value) -> String {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
    .to_owned()
}

fn mismatch(found: &str, owner: &'static str, path: &str, expected: &str) -> SchemaError {
    SchemaError::WrongType {
        found: found.to_owned(),
        owner,
        path: path.to_owned(),
        expected: expected.to_owned(),
    }
}

fn go_type(shape: Shape) -> &'static str {
    match shape {
        Shape::String | Shape::Time | Shape::MicroTime => "string",
        Shape::Bool => "bool",
        Shape::Int32 | Shape::IntOrString => "int32",
        Shape::Int64 => "int64",
        Shape::Double => "float64",
        Shape::Bytes => "[]uint8",
        Shape::Quantity => "resource.Quantity",
        Shape::Raw => "runtime.RawExtension",
        Shape::Fields => "v1.FieldsV1",
        Shape::Strings => "[]string",
        Shape::Struct(index) | Shape::Or(index, _) => tree().types[index].go_name(),
    }
}

impl Walk {
    /// Returns the current path as in field errors and strict decoding errors: `spec.containers[0].image`.
    fn full_path(&self) -> String {
        let mut path = String::new();
        for step in &self.path {
            match step {
                Step::Index(index) => path.push_str(&format!("[{index}]")),
                Step::Field(name) => push_name(&mut path, name),
                Step::Key(name) => push_name(&mut path, name),
            }
        }
        path
    }

    /// Returns the current path as in Go decoder errors, without indexes and map keys.
    fn go_path(&self) -> String {
        let names: Vec<&str> = self
            .path
            .iter()
            .filter_map(|step| match step {
                Step::Field(name) => Some(*name),
                Step::Index(_) | Step::Key(_) => None,
            })
            .collect();
        names.join(".")
    }

    fn structure(
        &mut self,
        index: usize,
        map: &mut Map<String, Value>,
        root: bool,
    ) -> Result<(), SchemaError> {
        let mut dropped: Vec<String> = Vec::new();
        // These types have `apiVersion` and `kind` even when nested: DeleteOptions in an Eviction, and
        // PersistentVolumeClaim in a StatefulSet.
        let name = &tree().types[index].name;
        let has_type_meta =
            root || name.ends_with(".DeleteOptions") || name.ends_with(".PersistentVolumeClaim");
        for (name, value) in map.iter_mut() {
            let Some(field) = tree().field(index, name) else {
                if !(has_type_meta && (name == "apiVersion" || name == "kind")) {
                    let mut path = self.full_path();
                    push_name(&mut path, name);
                    self.unknown.push(path);
                    dropped.push(name.clone());
                }
                continue;
            };
            if value.is_null() {
                dropped.push(name.clone());
                continue;
            }
            self.path.push(Step::Field(field.name));
            self.field(index, field, value)?;
            self.path.pop();
        }

        for name in dropped {
            map.remove(&name);
        }
        Ok(())
    }

    fn field(&mut self, owner: usize, field: &Field, value: &mut Value) -> Result<(), SchemaError> {
        match (field.container, value) {
            (Container::One, value) => self.single(owner, field.shape, value),
            (Container::List, Value::Array(items)) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.path.push(Step::Index(index));
                    self.element(owner, field.shape, item)?;
                    self.path.pop();
                }
                Ok(())
            }
            (Container::Map, Value::Object(entries)) => {
                for (key, item) in entries.iter_mut() {
                    self.path.push(Step::Key(key.clone()));
                    self.element(owner, field.shape, item)?;
                    self.path.pop();
                }
                Ok(())
            }
            (container, value) => {
                let prefix = if container == Container::List {
                    "[]"
                } else {
                    "map[string]"
                };
                let expected = format!("{prefix}{}", go_type(field.shape));
                Err(self.mismatch(owner, &json_type_name(value), &expected))
            }
        }
    }

    /// Checks an element of a list or map against its type. A null element is replaced by the type's Go zero value.
    fn element(
        &mut self,
        owner: usize,
        shape: Shape,
        value: &mut Value,
    ) -> Result<(), SchemaError> {
        if value.is_null() {
            *value = match shape {
                Shape::String => "".into(),
                Shape::Bool => false.into(),
                Shape::Int32 | Shape::Int64 | Shape::Double | Shape::IntOrString => 0.into(),
                Shape::Quantity => "0".into(),
                Shape::Bytes => "".into(),
                Shape::Strings => Value::Array(Vec::new()),
                Shape::Struct(_) | Shape::Or(..) => Value::Object(Map::new()),
                Shape::Time | Shape::MicroTime | Shape::Raw | Shape::Fields => return Ok(()),
            };
            return Ok(());
        }
        self.single(owner, shape, value)
    }

    fn mismatch(&self, owner: usize, found: &str, expected: &str) -> SchemaError {
        mismatch(
            found,
            tree().types[owner].short_name(),
            &self.go_path(),
            expected,
        )
    }

    fn single(&mut self, owner: usize, shape: Shape, value: &mut Value) -> Result<(), SchemaError> {
        let type_error = |walk: &Walk, value: &Value| {
            Err(walk.mismatch(owner, &json_type_name(value), go_type(shape)))
        };
        match (shape, &mut *value) {
            (Shape::String, Value::String(_)) | (Shape::Bool, Value::Bool(_)) | (Shape::Raw, _) => {
                Ok(())
            }
            (Shape::Double, Value::Number(_)) | (Shape::Fields, Value::Object(_)) => Ok(()),
            (Shape::IntOrString, Value::String(_)) => Ok(()),
            (Shape::Int32 | Shape::IntOrString, Value::Number(number)) => {
                match number
                    .as_i64()
                    .and_then(|number| i32::try_from(number).ok())
                {
                    Some(_) => Ok(()),
                    None => Err(self.mismatch(owner, &format!("number {number}"), "int32")),
                }
            }
            (Shape::Int64, Value::Number(number)) => match number.as_i64() {
                Some(_) => Ok(()),
                None => Err(self.mismatch(owner, &format!("number {number}"), "int64")),
            },
            (Shape::Bytes, Value::String(text)) => self.bytes(text),
            (Shape::Quantity, Value::String(text)) => {
                *text = self.quantity(text)?;
                Ok(())
            }
            (Shape::Quantity, Value::Number(number)) => {
                *value = self.quantity(&number.to_string())?.into();
                Ok(())
            }
            (Shape::Time, Value::String(text)) => {
                *text = timestamp(self.time(text)?);
                Ok(())
            }
            (Shape::MicroTime, Value::String(text)) => {
                *text = micro_timestamp(self.time(text)?);
                Ok(())
            }
            (Shape::Strings, Value::Array(items)) => {
                for item in items {
                    self.element(owner, Shape::String, item)?;
                }
                Ok(())
            }
            (Shape::Struct(index) | Shape::Or(index, _), Value::Object(map)) => {
                self.structure(index, map, false)
            }
            (Shape::Or(_, Alternative::Bool), Value::Bool(_)) => Ok(()),
            (Shape::Or(_, Alternative::Bool), _) => Err(SchemaError::NotBooleanOrSchema),
            (Shape::Or(index, alternative), Value::Array(items)) => {
                let shape = match alternative {
                    Alternative::List => Shape::Struct(index),
                    _ => Shape::String,
                };
                for (index, item) in items.iter_mut().enumerate() {
                    self.path.push(Step::Index(index));
                    self.element(owner, shape, item)?;
                    self.path.pop();
                }
                Ok(())
            }
            (_, value) => type_error(self, value),
        }
    }

    fn quantity(&self, text: &str) -> Result<String, SchemaError> {
        match Quantity::parse(text) {
            Ok(quantity) => Ok(quantity.to_string()),
            Err(error) => Err(SchemaError::InvalidQuantity {
                path: self.full_path(),
                error,
            }),
        }
    }

    fn time(&self, text: &str) -> Result<jiff::Timestamp, SchemaError> {
        text.parse().map_err(|_| SchemaError::InvalidTime {
            path: self.full_path(),
            text: text.to_owned(),
        })
    }

    fn bytes(&self, text: &mut String) -> Result<(), SchemaError> {
        // Go's base64 decoder ignores line breaks, which YAML block scalars introduce.
        if text.contains(['\r', '\n']) {
            text.retain(|character| !matches!(character, '\r' | '\n'));
        }
        let position = match BASE64.decode(text.as_bytes()) {
            Ok(_) => return Ok(()),
            Err(
                base64::DecodeError::InvalidByte(at, _)
                | base64::DecodeError::InvalidLastSymbol { offset: at, .. },
            ) => at,
            Err(base64::DecodeError::InvalidLength(_) | base64::DecodeError::InvalidPadding) => {
                text.len()
            }
        };
        Err(SchemaError::InvalidBase64 {
            path: self.full_path(),
            position,
        })
    }
}

fn push_name(path: &mut String, name: &str) {
    if !path.is_empty() {
        path.push('.');
    }
    path.push_str(name);
}
