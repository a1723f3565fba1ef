//! Parses manifests into the JSON that kubectl would send. Every reader of API objects in YAML uses this module.
//!
//! `docs/reference/manifests.md` lists the rules, and the input that is deliberately treated differently.

use serde::de::IgnoredAny;
use serde_json::Value;
use trireme_yaml::manifest as yaml;

use crate::meta;
use crate::schema::{decode_text, parse_error, parse_json};
use crate::status::{Status, abbreviated};

const YAML_ERROR: &str = "yaml parse error";
const SEPARATOR: &str = "---";

/// One YAML document or top-level JSON value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Document {
    pub value: Value,
    /// A message for each duplicate key, such as `duplicate field "spec.replicas"`. The key's last value is used.
    pub duplicates: Vec<String>,
}

/// The documents that are not empty, each with its number in the input, starting at 1. Only the last can be an error.
pub type Documents = Vec<(usize, Result<Document, Status>)>;

/// Parses a file as `kubectl apply -f` does.
pub fn parse_file(bytes: &[u8]) -> Documents {
    match decode_text(bytes) {
        Ok(text) => parse_text(&normalize_lines(&text)),
        Err(status) => vec![(1, Err(status))],
    }
}

/// Parses a file as the kubelet does. Unlike [`parse_file`], it does not add a line break to a block scalar that ends
/// the input without one.
pub fn parse_verbatim(bytes: &[u8]) -> Documents {
    match decode_text(bytes) {
        Ok(text) => parse_text(&text),
        Err(status) => vec![(1, Err(status))],
    }
}

/// Parses a YAML request body. A second document is an error, although kube-apiserver ignores it.
pub fn parse_body(bytes: &[u8]) -> Result<Document, Status> {
    let mut documents = parse_verbatim(bytes)
        .into_iter()
        .map(|(_, document)| document);
    let first = documents.next().transpose()?;
    if documents.next().transpose()?.is_some() {
        return Err(parse_error(
            YAML_ERROR,
            &"the request body has more than one document",
        ));
    }
    Ok(first.unwrap_or_default())
}

/// Reproduces the effects of kubectl's line reader, which splits a file into documents before it parses them.
fn normalize_lines(text: &str) -> String {
    let mut normalized = String::with_capacity(text.len() + 1);
    let mut starts_document = true;
    for mut line in text.lines() {
        if starts_document {
            line = line.trim_start_matches('\u{feff}');
        }

        // YAML requires a space between the separator and a comment, but kubectl does not.
        let comment = separator_comment(line);
        match comment {
            Some(comment) => normalized.extend([SEPARATOR, " ", comment]),
            None => normalized.push_str(line),
        }
        normalized.push('\n');
        starts_document = comment.is_some();
    }
    normalized
}

/// If the line separates documents, returns its comment, which may be empty.
fn separator_comment(line: &str) -> Option<&str> {
    let rest = line.strip_prefix(SEPARATOR)?.trim_start();
    (rest.is_empty() || rest.starts_with('#')).then_some(rest)
}

fn parse_text(text: &str) -> Documents {
    let mut documents = if text.trim_start().starts_with('{') {
        parse_json_stream(text)
    } else {
        parse_yaml_stream(text, 0)
    };
    documents.retain(|(_, parsed)| !matches!(parsed, Ok(document) if document.value.is_null()));
    documents
}

/// Parses concatenated JSON values. As in kubectl, the rest of the input is YAML if its first or second document is not
/// JSON.
fn parse_json_stream(text: &str) -> Documents {
    let mut documents = Documents::new();
    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let mut start = 0;
    while let Some(scanned) = stream.next() {
        let document = match scanned {
            Ok(_) => json_document(&text[start..stream.byte_offset()]),
            Err(_) if documents.is_empty() => return parse_yaml_stream(text, 0),
            Err(_) if documents.len() == 1 => {
                // Blank lines replace what was parsed, so that messages have the file's line numbers.
                let blank_lines = "\n".repeat(text[..start].matches('\n').count());
                let rest = blank_lines + text[start..].trim_start_matches([' ', '\t']);
                documents.extend(parse_yaml_stream(&rest, 1));
                break;
            }
            Err(error) => Err(parse_error("json parse error", &error)),
        };

        let is_invalid = document.is_err();
        documents.push((documents.len() + 1, document));
        if is_invalid {
            break;
        }
        start = stream.byte_offset();
    }
    documents
}

fn json_document(text: &str) -> Result<Document, Status> {
    let (mut value, duplicates) = parse_json(text.as_bytes())?;
    normalize_numbers(&mut value);
    Ok(Document { value, duplicates })
}

/// Converts numbers as kubectl does when it decodes and encodes JSON, so that `"replicas": 2.0` is an integer.
fn normalize_numbers(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(normalize_numbers),
        Value::Array(items) => items.iter_mut().for_each(normalize_numbers),
        Value::Number(number) if !number.is_i64() => {
            if let Some(normalized) = number.as_f64().and_then(yaml::json_number) {
                *number = normalized;
            }
        }
        _ => {}
    }
}

fn parse_yaml_stream(text: &str, preceding_documents: usize) -> Documents {
    let mut documents = Documents::new();
    for (number, parsed) in yaml::documents(text) {
        let document = parsed
            .map(yaml_document)
            .map_err(|error| parse_error(YAML_ERROR, &error));
        documents.push((preceding_documents + number, document));
    }
    documents
}

fn yaml_document(document: yaml::Document) -> Document {
    let describe = |duplicate: &yaml::Duplicate| {
        format!(
            "duplicate field {:?} (line {}: key {:?} already set in map)",
            abbreviated(&duplicate.path),
            duplicate.line,
            abbreviated(&duplicate.key)
        )
    };
    Document {
        value: document.value,
        duplicates: document.duplicates.iter().map(describe).collect(),
    }
}

impl Document {
    /// Returns the warnings that a command prints about the document. `location` names the file and the document.
    pub fn warnings(&self, location: &str) -> Vec<String> {
        self.duplicates
            .iter()
            .map(|duplicate| format!("{location}: {duplicate}; the last value is used"))
            .collect()
    }

    /// Returns the items of a list, or else the document itself.
    pub fn into_objects(mut self) -> Vec<Value> {
        take_items(&mut self.value).unwrap_or_else(|| vec![self.value])
    }
}

/// Removes and returns the items of a list. Returns `None` for any other object.
fn take_items(list: &mut Value) -> Option<Vec<Value>> {
    let item_kind = meta::kind(list).strip_suffix("List")?.to_owned();
    let mut items = match list.get_mut("items")? {
        Value::Array(items) => std::mem::take(items),
        Value::Null => Vec::new(),
        _ => return None,
    };

    // The API server omits the type from the items of a list such as a `PodList`.
    for item in &mut items {
        if item.is_object() && meta::kind(item).is_empty() && meta::api_version(item).is_empty() {
            item["kind"] = item_kind.as_str().into();
            item["apiVersion"] = meta::api_version(list).into();
        }
    }
    Some(items)
}
