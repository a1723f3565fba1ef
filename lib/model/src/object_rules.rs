//! The interface through which a component applies the API server's rules to objects that it creates itself.

use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::Kind;
use crate::schema::FieldValidation;
use crate::status::{Errors, Status};

/// The steps that the API server performs on a write. The node needs them for static pods, and the scheduler for
/// what-if simulations. Both receive `trireme_rules::OBJECT_RULES` from their caller, so that they compile without
/// that crate.
#[derive(Clone, Copy, Debug)]
pub struct ObjectRules {
    /// Checks an object against its kind's schema and normalizes it. Takes the duplicate fields that the parser found,
    /// and returns warnings.
    pub check_schema:
        fn(&Kind, &mut Value, Vec<String>, FieldValidation) -> Result<Vec<String>, Status>,
    /// Fills in the kind's defaults.
    pub apply_defaults: fn(&Kind, &mut Value),
    /// Sets the server-managed fields of a new object, given its UID and the current time.
    pub prepare_create: fn(&Kind, &mut Value, &str, Timestamp),
    /// Sets the server-managed fields of an updated object, given the stored object.
    pub prepare_update: fn(&Kind, &mut Value, &Value),
    /// Validates a new object.
    pub validate_create: fn(&Kind, &Value) -> Errors,
}
