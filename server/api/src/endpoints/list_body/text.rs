//! Encodes a large list as JSON or YAML, one chunk at a time.
//!
//! Each chunk is rendered as a list of its own, by the same code as a small list. The encoders join the elements of
//! these lists and add the enclosing object once.

use jiff::Timestamp;
use serde_json::{Map, Value};
use trireme_model::status::Status;
use trireme_rules::table::write;

use super::ChunkEncoder;
use crate::endpoints::transform;
use crate::registry::verb::list::Listing;
use crate::request::clock;
use crate::request::pretty::Indenter;
use crate::request::respond::Shape;

/// The end of every rendered list, which closes the array of elements and the list object.
const LIST_END: &[u8] = b"]}";

/// The representation of a list that the client requested.
#[derive(Clone)]
pub(crate) struct Rendering {
    shape: Shape,
    /// True for version `meta.k8s.io/v1beta1` of a Table or PartialObjectMetadataList.
    beta: bool,
    include: String,
    /// The time from which a Table's age cells are computed. It is the same for all chunks.
    now: Timestamp,
}

impl Rendering {
    pub fn new(shape: Shape, beta: bool, include: &str) -> Rendering {
        Rendering {
            shape,
            beta,
            include: include.to_owned(),
            now: clock::now(),
        }
    }

    /// Returns the name of the field that holds the list's elements.
    fn elements_field(&self) -> &'static str {
        match self.shape {
            Shape::Table => "rows",
            Shape::Full | Shape::Metadata => "items",
        }
    }

    fn json(&self, chunk: &Listing) -> Result<Vec<u8>, Status> {
        transform::list(self.shape, chunk, &self.include, self.now)
    }

    fn value(&self, chunk: &Listing) -> Result<Value, Status> {
        let mut list = serde_json::from_slice(&self.json(chunk)?).map_err(|error| {
            Status::internal(format!("failed to parse a stored object as JSON: {error}"))
        })?;
        if self.beta {
            transform::to_v1beta1(&mut list);
        }
        Ok(list)
    }

    /// Appends the chunk's elements as JSON, separated by commas.
    fn write_elements(&self, chunk: &Listing, out: &mut Vec<u8>) -> Result<(), Status> {
        if self.beta {
            let mut array = Vec::new();
            write(&mut array, &self.value(chunk)?[self.elements_field()]);
            out.extend_from_slice(&array[1..array.len() - 1]);
        } else if self.shape == Shape::Full {
            chunk.write_items(out);
        } else {
            let head_bytes = self.json(&chunk.without_items())?.len() - LIST_END.len();
            let json = self.json(chunk)?;
            out.extend_from_slice(&json[head_bytes..json.len() - LIST_END.len()]);
        }
        Ok(())
    }
}

#[derive(Clone)]
pub(crate) struct JsonEncoder {
    rendering: Rendering,
    /// True if `metadata` follows the elements, because the `continue` token is known only after the last chunk.
    metadata_last: bool,
    indenter: Option<Indenter>,
    started: bool,
}

impl JsonEncoder {
    pub fn new(rendering: Rendering, is_paginated: bool, is_pretty: bool) -> JsonEncoder {
        JsonEncoder {
            rendering,
            metadata_last: is_paginated,
            indenter: is_pretty.then(Indenter::default),
            started: false,
        }
    }

    /// Returns the JSON that precedes the list's first element.
    fn head(&self, chunk: &Listing) -> Result<Vec<u8>, Status> {
        let mut list = self.rendering.value(&chunk.without_items())?;
        if self.metadata_last {
            list["metadata"] = Value::Null;
        }
        let mut head = String::from("{");
        for field in ["kind", "apiVersion", "metadata", "columnDefinitions"] {
            if !list[field].is_null() {
                head += &format!("\"{field}\":{},", list[field]);
            }
        }
        head += &format!("\"{}\":[", self.rendering.elements_field());
        Ok(head.into_bytes())
    }
}

impl ChunkEncoder for JsonEncoder {
    fn encode(&mut self, chunk: &Listing, is_last: bool) -> Result<Vec<u8>, Status> {
        let mut json = match std::mem::replace(&mut self.started, true) {
            false => self.head(chunk)?,
            true if chunk.items.is_empty() => Vec::new(),
            true => b",".to_vec(),
        };
        let tail = match is_last {
            false => Vec::new(),
            true if self.metadata_last => format!("],\"metadata\":{}}}", chunk.metadata()).into(),
            true => LIST_END.to_vec(),
        };
        self.rendering.write_elements(chunk, &mut json)?;
        json.extend(tail);
        Ok(match &mut self.indenter {
            Some(indenter) => indenter.indent(&json),
            None => json,
        })
    }
}

/// Encodes a list as YAML. A YAML sequence has no end marker, so `kind` and `metadata` follow the elements. A truncated
/// response then lacks these fields and cannot be mistaken for a shorter list.
#[derive(Clone)]
pub(super) struct YamlEncoder {
    rendering: Rendering,
    started: bool,
}

impl YamlEncoder {
    pub fn new(rendering: Rendering) -> YamlEncoder {
        YamlEncoder {
            rendering,
            started: false,
        }
    }
}

impl ChunkEncoder for YamlEncoder {
    fn encode(&mut self, chunk: &Listing, is_last: bool) -> Result<Vec<u8>, Status> {
        let mut list = self.rendering.value(chunk)?;
        let field = self.rendering.elements_field();
        let mut yaml = String::new();
        if !std::mem::replace(&mut self.started, true) {
            yaml += &yaml_fields(&list, &["apiVersion", "columnDefinitions"])?;
            yaml += &format!("{field}:\n");
        }
        if !chunk.items.is_empty() {
            yaml += &to_yaml(&list[field].take())?;
        }
        if is_last {
            yaml += &yaml_fields(&list, &["kind", "metadata"])?;
        }
        Ok(yaml.into_bytes())
    }
}

/// Encodes those of the named fields that `list` has, as entries of a YAML mapping.
fn yaml_fields(list: &Value, names: &[&str]) -> Result<String, Status> {
    let field = |name: &&str| Some(((*name).to_owned(), list.get(name)?.clone()));
    let fields: Map<_, _> = names.iter().filter_map(field).collect();
    to_yaml(&Value::Object(fields))
}

/// Encodes a value as YAML that more entries can follow.
fn to_yaml(value: &Value) -> Result<String, Status> {
    let mut yaml = trireme_yaml::manifest::to_string(value).map_err(|error| {
        Status::internal(format!("failed to encode the response as YAML: {error}"))
    })?;
    // The encoder may add the document end marker `...` after a string that ends with a blank line.
    if yaml.ends_with("\n...\n") {
        yaml.truncate(yaml.len() - "...\n".len());
    }
    Ok(yaml)
}
