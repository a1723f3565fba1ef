//! The [`Rules`] trait: kind-specific behaviour, like a registry strategy in kube-apiserver. Every method has a
//! default, so a kind implements only what differs.

use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::status::Errors;
use trireme_model::validate::{FieldFormats, name};

use crate::printing::{Column, since};

/// The permissions that Kubernetes' default ClusterRoles `view`, `edit` and `admin` have for a kind. Each field lists
/// resources and subresources, such as `pods/log`. The `edit` role includes `view`, and `admin` includes `edit`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Grants {
    /// Resources that the default `view` ClusterRole can read.
    pub view: &'static [&'static str],
    /// Resources that the default `edit` ClusterRole can read, in addition to those that the `view` role can read.
    pub edit_reads: &'static [&'static str],
    /// Resources that the default `edit` ClusterRole can write.
    pub edit: &'static [&'static str],
    /// Resources for which the default `edit` ClusterRole has only the `create` verb.
    pub edit_creates: &'static [&'static str],
    /// Resources that the default `admin` ClusterRole can read and write.
    pub admin: &'static [&'static str],
}

/// Kind-specific defaulting, strategy, validation, table output and permissions. Objects have normally passed the
/// schema check, but the methods return well-formed results for any input.
pub trait Rules: Send + Sync {
    // The following method applies the kind's field defaults.

    /// Fills in the defaults. Must be idempotent.
    fn default(&self, _object: &mut Value) {}

    // Strategy methods, which control the fields that the server sets.

    /// Returns true if spec changes increment `metadata.generation`.
    fn tracks_generation(&self) -> bool {
        false
    }

    /// Returns true if annotation changes also increment `metadata.generation`.
    fn annotations_bump_generation(&self) -> bool {
        false
    }

    /// Returns true if label changes also increment `metadata.generation`.
    fn labels_bump_generation(&self) -> bool {
        false
    }

    /// Returns true if a PUT of an object that does not exist creates it.
    fn allows_create_on_update(&self) -> bool {
        false
    }

    /// Returns true if an update must specify a `resourceVersion`.
    fn requires_resource_version(&self) -> bool {
        false
    }

    /// Returns true if a status update can also change labels and annotations. False for custom resources.
    fn status_can_update_metadata(&self) -> bool {
        true
    }

    /// Returns true if deletion orphans dependents by default, as it does for kinds that predate garbage collection.
    fn orphans_dependents(&self) -> bool {
        false
    }

    /// Sets the server-controlled fields of a new object before it is stored. The status is set separately, by
    /// `initial_status`.
    fn prepare_create(&self, _object: &mut Value) {}

    /// Returns the status of a new object of a kind with a status subresource. `None` leaves the status absent until it
    /// is written.
    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({}))
    }

    /// Prepares an updated object for storage. The server-managed metadata and the status have already been copied from
    /// the stored object.
    fn prepare_update(&self, _new: &mut Value, _old: &Value) {}

    /// Prepares a status update for storage. All other fields have already been copied from the stored object.
    fn prepare_status(&self, _new: &mut Value, _old: &Value) {}

    /// Updates an object when its deletion begins, for example to add a finalizer.
    fn prepare_delete(&self, _object: &mut Value, _now: jiff::Timestamp) {}

    /// Converts an object from this version to the storage version. The caller updates `apiVersion`.
    fn to_stored(&self, _object: &mut Value) {}

    /// Converts an object from the storage version to this version.
    fn to_served(&self, _object: &mut Value) {}

    // The following methods validate objects of the kind.

    /// Returns the required formats of individual fields, including status fields.
    fn field_formats(&self) -> FieldFormats {
        &[]
    }

    /// Validates an object's name and returns the error messages.
    fn validate_name(&self, name: &str) -> Vec<String> {
        name::subdomain(name)
    }

    /// Validates an object on both create and update.
    fn validate(&self, _object: &Value, _errors: &mut Errors) {}

    /// Performs the validation that applies only on create.
    fn validate_create(&self, _object: &Value, _errors: &mut Errors) {}

    /// Performs the validation that applies only when a client writes through this API version, which is not the
    /// storage version. The object has already been converted to the storage version.
    fn validate_in_version(&self, _new: &Value, _old: Option<&Value>, _errors: &mut Errors) {}

    /// Validates that an update changes no immutable fields.
    fn validate_update(&self, _new: &Value, _old: &Value, _errors: &mut Errors) {}

    /// Validates the object `new`. If `old` is given, also validates the update from `old` to `new`. Returns warnings
    /// about the change.
    fn validate_with_warnings(
        &self,
        new: &Value,
        old: Option<&Value>,
        errors: &mut Errors,
    ) -> Vec<String> {
        self.validate(new, errors);
        if let Some(old) = old {
            self.validate_update(new, old, errors);
        }
        Vec::new()
    }

    /// Validates a status update.
    fn validate_status(&self, _new: &Value, _old: &Value, _errors: &mut Errors) {}

    /// Validates a status update and returns warnings about it.
    fn validate_status_with_warnings(
        &self,
        new: &Value,
        old: &Value,
        errors: &mut Errors,
    ) -> Vec<String> {
        self.validate_status(new, old, errors);
        Vec::new()
    }

    /// Returns warnings about an object that is valid but suspicious.
    fn warnings(&self, _object: &Value) -> Vec<String> {
        Vec::new()
    }

    // The following methods define the kind's `kubectl get` table.

    fn columns(&self) -> Vec<Column<'_>> {
        vec![Column::NAME, Column::CREATED_AT]
    }

    /// Returns the cells of an object's table row, in column order.
    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            meta::creation_timestamp(object).into(),
        ]
    }

    /// Returns the conditions of an object's table row. kubectl uses them to recognize a completed pod.
    fn row_conditions(&self, _object: &Value) -> Option<Value> {
        None
    }

    /// Returns Kubernetes' deprecation warning for this kind and version, if it is deprecated.
    fn deprecation_warning(&self) -> Option<&str> {
        None
    }

    // The following method supports field ownership tracking (`metadata.managedFields`).

    /// Returns the empty object of this kind. Its fields are considered to exist before any write, so no field manager
    /// owns them.
    fn empty_object(&self) -> Value {
        json!({"metadata": {}, "spec": {}, "status": {}})
    }

    // Returns the permissions that the default RBAC roles `view`, `edit` and `admin` have for this kind.

    fn grants(&self) -> Grants {
        Grants::default()
    }
}

/// The [`Rules`] of kinds that need no specific behaviour.
pub struct Plain;
impl Rules for Plain {}

/// Returns the Age cell of an object's table row.
pub(super) fn age(object: &Value, now: jiff::Timestamp) -> Value {
    since(meta::creation_timestamp(object), now).into()
}
