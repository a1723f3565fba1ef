//! An object on its way out, and the views of what has several: events, and kinds served in several versions.

use std::borrow::Cow;

use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{Value, meta, table};

use crate::storage::store::Stored;

/// Kept as it lies in the store until someone needs to look inside.
#[derive(Clone, Debug)]
pub(crate) enum Document {
    Stored(Stored),
    Value(Value),
}

impl Document {
    /// The stored object as `kind` shows it. Those of some defined kinds go through [`crate::conversion`] instead.
    pub fn of(kind: &Kind, stored: Stored) -> Result<Document, Status> {
        if kind.serves_stored_form() {
            return Ok(Document::Stored(stored));
        }
        let mut value = stored.value()?;
        kind.to_served(&mut value);
        Ok(Document::Value(value))
    }

    pub fn into_value(self) -> Result<Value, Status> {
        match self {
            Document::Stored(stored) => stored.value(),
            Document::Value(value) => Ok(value),
        }
    }

    /// What cells are made of: the managers of the object's fields may be missing, and its version.
    pub fn decode_partial(&self) -> Result<Cow<'_, Value>, Status> {
        match self {
            Document::Stored(stored) => stored.decode_partial().map(Cow::Owned),
            Document::Value(value) => Ok(Cow::Borrowed(value)),
        }
    }

    /// The revision that the object is of.
    pub fn resource_version(&self) -> String {
        match self {
            Document::Stored(stored) => stored.mod_revision.to_string(),
            Document::Value(value) => meta::resource_version(value).to_owned(),
        }
    }

    /// Bytes that the object's JSON takes, as far as that is known before it is written.
    pub fn json_bytes(&self) -> usize {
        match self {
            Document::Stored(stored) => stored.json_bytes(),
            Document::Value(_) => 0,
        }
    }

    pub fn write_json(&self, out: &mut Vec<u8>) {
        match self {
            Document::Stored(stored) => stored.write_json(out),
            Document::Value(value) => table::write(out, value),
        }
    }

    pub fn write_metadata(&self, out: &mut Vec<u8>) {
        match self {
            Document::Stored(stored) => stored.write_metadata(out),
            Document::Value(value) if value["metadata"].is_null() => out.extend_from_slice(b"{}"),
            Document::Value(value) => table::write(out, &value["metadata"]),
        }
    }

    pub fn to_json(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write_json(&mut out);
        out
    }
}
