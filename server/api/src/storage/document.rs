//! An object in a response. For kinds with several API versions, such as Events, the object is converted to the
//! requested version.

use std::borrow::Cow;

use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::kinds::KindRules;
use trireme_rules::table;

use crate::storage::store::Stored;

/// An object that stays in its stored encoding until it has to be inspected.
#[derive(Clone, Debug)]
pub(crate) enum Document {
    Stored(Stored),
    Value(Value),
}

impl Document {
    /// Converts a stored object to the version of `kind`. Custom resources that need conversion use
    /// [`crate::conversion`] instead.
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

    /// Returns a partially decoded object for table cells and selectors. It may lack `managedFields` and
    /// `resourceVersion`.
    pub fn decode_partial(&self) -> Result<Cow<'_, Value>, Status> {
        match self {
            Document::Stored(stored) => stored.decode_partial().map(Cow::Owned),
            Document::Value(value) => Ok(Cow::Borrowed(value)),
        }
    }

    /// Returns the object's resourceVersion.
    pub fn resource_version(&self) -> String {
        match self {
            Document::Stored(stored) => stored.mod_revision.to_string(),
            Document::Value(value) => meta::resource_version(value).to_owned(),
        }
    }

    /// Returns the size of the object's JSON if it is known without serializing, otherwise 0.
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
