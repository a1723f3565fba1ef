//! Builds the `meta.k8s.io/v1` Table responses that `kubectl get` prints, with the same columns as Kubernetes.
//!
//! kubectl shows the columns of priority 1 only with `-o wide`.

#[cfg(test)]
mod tests;

use serde_json::Value;
use trireme_model::kinds::Kind;

use crate::kinds::KindRules;
use crate::printing::Column;

/// The `includeObject` parameter: how much of the object each row includes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    None,
    /// Each table row includes only the object's metadata, as a PartialObjectMetadata.
    #[default]
    Metadata,
    Object,
}

impl IncludeObject {
    /// Parses the query parameter. The default is `Metadata`.
    pub fn parse(text: &str) -> Option<IncludeObject> {
        match text {
            "" | "Metadata" => Some(IncludeObject::Metadata),
            "None" => Some(IncludeObject::None),
            "Object" => Some(IncludeObject::Object),
            _ => None,
        }
    }
}

/// A Table response. It is encoded row by row so that the objects do not all have to be kept in memory: lists can be
/// long, and the cells show only a small part of each object.
pub struct Table {
    json: Vec<u8>,
    is_empty: bool,
}

impl Table {
    /// Starts encoding a Table response. For a list, `metadata` holds `resourceVersion`, `continue` and
    /// `remainingItemCount`. For a single object, it holds only `resourceVersion`. If `include_columns` is false, the
    /// column definitions are omitted, because a watch sends them only once.
    pub fn begin(kind: &Kind, metadata: &Value, include_columns: bool) -> Table {
        let columns: Value = match include_columns {
            true => {
                let columns = kind.rules().columns().into_iter();
                columns.map(Column::to_json).collect()
            }
            false => Value::Null,
        };
        let head = format!(
            "{{\"kind\":\"Table\",\"apiVersion\":\"meta.k8s.io/v1\",\"metadata\":{metadata},\"columnDefinitions\":{columns},\"rows\":["
        );
        Table {
            json: head.into_bytes(),
            is_empty: true,
        }
    }

    /// Appends the table row of `object`. The cells do not use `managedFields`, so the caller may omit that field. If
    /// `write_object` is given, it writes the row's `object` field.
    pub fn row(
        &mut self,
        kind: &Kind,
        object: &Value,
        now: jiff::Timestamp,
        write_object: Option<&dyn Fn(&mut Vec<u8>)>,
    ) {
        let rules = kind.rules();
        if !self.is_empty {
            self.json.push(b',');
        }
        self.is_empty = false;
        self.json.extend_from_slice(b"{\"cells\":");
        write(&mut self.json, &Value::Array(rules.cells(object, now)));
        if let Some(conditions) = rules.row_conditions(object) {
            self.json.extend_from_slice(b",\"conditions\":");
            write(&mut self.json, &conditions);
        }
        if let Some(write_object) = write_object {
            self.json.extend_from_slice(b",\"object\":");
            write_object(&mut self.json);
        }
        self.json.push(b'}');
    }

    pub fn end(mut self) -> Vec<u8> {
        self.json.extend_from_slice(b"]}");
        self.json
    }
}

/// Writes an object's metadata as a PartialObjectMetadata.
pub fn write_partial(json: &mut Vec<u8>, metadata: impl FnOnce(&mut Vec<u8>)) {
    json.extend_from_slice(
        b"{\"kind\":\"PartialObjectMetadata\",\"apiVersion\":\"meta.k8s.io/v1\",\"metadata\":",
    );
    metadata(json);
    json.push(b'}');
}

/// Appends a value as JSON.
pub fn write(json: &mut Vec<u8>, value: &Value) {
    // Serializing a `Value` into a `Vec` cannot fail.
    let _ = serde_json::to_writer(json, value);
}
