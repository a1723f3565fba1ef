//! Converts a document's tree to JSON: expands aliases, applies merge keys and finds duplicate keys.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::rc::Rc;

use serde_json::{Map, Value};

use super::error::{Error, Problem};
use super::scalar::Scalar;
use super::tree::{Content, Node};

/// Maximum number of duplicate keys that are reported for a document, as in Kubernetes.
const MAX_DUPLICATES: usize = 100;
/// Maximum length of a reported path. Without it, each report could hold a copy of most of the input.
const MAX_PATH_BYTES: usize = 4096;

/// A YAML document as JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document {
    pub value: Value,
    pub duplicates: Vec<Duplicate>,
}

/// A key that is written twice in one mapping. Its last value is used. Overriding a merged key is not a duplicate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Duplicate {
    /// The field's path, such as `spec.containers[0].image`.
    pub path: String,
    pub key: String,
    pub line: u64,
}

pub(super) fn to_json(root: &Node) -> Result<Document, Error> {
    let mut converter = Converter::default();
    let value = converter.value(root)?;
    Ok(Document {
        value,
        duplicates: converter.duplicates,
    })
}

#[derive(Default)]
struct Converter {
    /// The path of the node that is being converted.
    path: String,
    duplicates: Vec<Duplicate>,
}

impl Converter {
    fn value(&mut self, node: &Node) -> Result<Value, Error> {
        match &node.content {
            Content::Scalar(scalar) => scalar.to_value().map_err(|problem| problem.at(node.line)),
            Content::Alias(anchored) => self.value(anchored),
            Content::Sequence(items) => self.array(items),
            Content::Mapping(entries) => {
                let mut object = Map::new();
                self.insert_entries(entries, &mut object)?;
                Ok(Value::Object(object))
            }
        }
    }

    fn array(&mut self, items: &[Rc<Node>]) -> Result<Value, Error> {
        let parent_length = self.path.len();
        let mut values = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            // Writing to a String cannot fail.
            let _ = write!(self.path, "[{index}]");
            values.push(self.value(item)?);
            self.path.truncate(parent_length);
        }
        Ok(Value::Array(values))
    }

    /// Inserts a mapping's entries in their order. As in kubectl, and unlike in the YAML specification, a merge key
    /// therefore overrides the keys before it.
    fn insert_entries(
        &mut self,
        entries: &[Rc<Node>],
        object: &mut Map<String, Value>,
    ) -> Result<(), Error> {
        let parent_length = self.path.len();
        let mut written = BTreeSet::new();
        for [key, value] in entries.as_chunks().0 {
            if matches!(key.content, Content::Scalar(Scalar::MergeKey)) {
                self.merge(value, object)?;
                continue;
            }

            let name = field_name(key)?;
            if parent_length > 0 {
                self.path.push('.');
            }
            self.path.push_str(&name);
            if !written.insert(name.clone()) {
                self.report_duplicate(&name, key.line);
            }
            object.insert(name, self.value(value)?);
            self.path.truncate(parent_length);
        }
        Ok(())
    }

    /// Applies the value of a merge key. In a list of mappings, the first one has precedence.
    fn merge(&mut self, value: &Rc<Node>, object: &mut Map<String, Value>) -> Result<(), Error> {
        let sources = match &value.content {
            Content::Sequence(sources) => sources.as_slice(),
            _ => std::slice::from_ref(value),
        };
        for source in sources.iter().rev() {
            let Content::Mapping(entries) = source.target() else {
                return Err(Problem::InvalidMerge.at(source.line));
            };
            self.insert_entries(entries, object)?;
        }
        Ok(())
    }

    fn report_duplicate(&mut self, key: &str, line: u64) {
        if self.duplicates.len() < MAX_DUPLICATES {
            let path = &self.path[..self.path.floor_char_boundary(MAX_PATH_BYTES)];
            self.duplicates.push(Duplicate {
                path: path.to_owned(),
                key: key.to_owned(),
                line,
            });
        }
    }
}

fn field_name(key: &Node) -> Result<String, Error> {
    let name = match key.target() {
        Content::Scalar(scalar) => scalar.to_key(),
        _ => None,
    };
    name.ok_or(Problem::InvalidKey.at(key.line))
}
