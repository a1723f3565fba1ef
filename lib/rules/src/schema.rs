//! Schema checks for objects of any served kind: the structural schemas of CRDs, in addition to the built-in types of
//! [`trireme_model::schema`].
//!
//! A stored custom resource is not rewritten when its CRD changes. Instead, each read first prunes and defaults the
//! object with the current schema of the version that it was stored in ([`KindSchema::apply_schema`]). The read then
//! converts the object to the requested version ([`KindSchema::convert_from_other_version`]), possibly through a
//! conversion webhook ([`Kind::conversion_webhook`]).

#[cfg(test)]
mod arbitrary;
mod structural;
#[cfg(test)]
mod tests;

pub(crate) use structural::{ListType, Rule, SchemaType, field_path, shape};
pub use structural::{Part, Structural};
pub use trireme_model::schema::{
    FieldValidation, check_patched_type, check_type, decode_text, parse_documents, parse_json,
    parse_yaml,
};

use serde_json::Value;
use trireme_model::kinds::custom::Custom;
use trireme_model::kinds::{Kind, Origin};
use trireme_model::meta::map_mut;
use trireme_model::schema::tree::tree;
use trireme_model::schema::{SchemaError, check_built_in, check_custom};
use trireme_model::status::Status;

/// The schema of a kind.
#[derive(Clone, Copy, Debug)]
pub enum Schema<'a> {
    /// The schema of a built-in type. The value is the type's index in the table of built-in types ([`tree()`]).
    Type(usize),
    /// The structural schema from a CRD.
    Structural(&'a Structural),
    /// No schema is available.
    Unknown,
}

/// Checks an object against its kind's schema and normalizes it in place. Returns warnings for the client.
pub fn check(
    kind: &Kind,
    object: &mut Value,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    check_parsed(kind, object, Vec::new(), mode)
}

/// Checks an object against its kind's schema, like [`check`]. Also reports the duplicate fields that [`parse_json`] or
/// [`parse_yaml`] found.
pub fn check_parsed(
    kind: &Kind,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    check_object(kind, object, duplicates, mode)
        .map_err(|error| error.into_status(kind.kind(), kind.version()))
}

/// Checks a patched object against its kind's schema, like [`check_parsed`]. As in Kubernetes, an error reports the
/// patch as invalid.
pub fn check_patched(
    kind: &Kind,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
    patch: &Value,
) -> Result<Vec<String>, Status> {
    check_object(kind, object, duplicates, mode).map_err(|error| error.into_patch_status(patch))
}

/// Checks an object like [`check_parsed`], and leaves it to the caller to turn the error into a response.
pub(crate) fn check_object(
    kind: &Kind,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, SchemaError> {
    match kind.origin() {
        Origin::BuiltIn(_) => check_built_in(&kind.openapi_name(), object, duplicates, mode),
        Origin::Custom(custom) => {
            let schema = structural_schema(custom);
            check_custom(object, duplicates, mode, &|object| prune(schema, object))
        }
    }
}

/// Removes the unknown fields and the nulls from a custom resource. Returns the paths of the unknown fields.
fn prune(schema: &Structural, object: &mut Value) -> Vec<String> {
    let unknown = schema.prune(object);
    schema.drop_nulls(object);
    unknown
}

/// Returns the schema of a CRD version. It is parsed on first use, because the schemas of most versions are never
/// needed.
pub(crate) fn structural_schema(custom: &Custom) -> &Structural {
    let parse = || Structural::read(&custom.crd_schema());
    custom.parsed_schema().get_or_init(parse)
}

/// The methods of [`Kind`] that use its schema.
pub trait KindSchema {
    /// Returns the schema of the kind's objects.
    fn schema(&self) -> Schema<'_>;

    /// Applies the current schema to a stored custom resource of this version: prunes unknown fields and fills in new
    /// defaults.
    fn apply_schema(&self, object: &mut Value);

    /// Converts a custom resource from another version by setting its `apiVersion` and pruning unknown fields.
    fn convert_from_other_version(&self, object: &mut Value);
}

impl KindSchema for Kind {
    fn schema(&self) -> Schema<'_> {
        match self.origin() {
            Origin::BuiltIn(_) => match tree().index(&self.openapi_name()) {
                Some(root) => Schema::Type(root),
                None => Schema::Unknown,
            },
            Origin::Custom(custom) => Schema::Structural(structural_schema(custom)),
        }
    }

    fn apply_schema(&self, object: &mut Value) {
        if let Origin::Custom(custom) = self.origin() {
            let schema = structural_schema(custom);
            prune(schema, object);
            schema.apply_defaults(object);
        }
    }

    fn convert_from_other_version(&self, object: &mut Value) {
        if let Origin::Custom(custom) = self.origin() {
            map_mut(object).insert("apiVersion".to_owned(), self.api_version().into());
            structural_schema(custom).prune(object);
        }
    }
}
