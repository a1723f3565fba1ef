//! What can be particular to a kind. Each method has the answer of a plain kind, so a file says only what differs.

use serde_json::{Value, json};

use crate::meta;
use crate::selector::LabelSelector;
use crate::status::FieldError;
use crate::table::{Column, since};
use crate::validate::{FieldFormats, name};

/// Faults found, each with its field.
pub type Errors = Vec<FieldError>;

/// What Kubernetes' roles `view`, `edit` and `admin` allow of a kind, as resources with their parts (`pods/log`).
/// `edit` has all that `view` has, and `admin` all that `edit` has.
#[derive(Clone, Copy, Debug, Default)]
pub struct Grants {
    /// `view` may read these.
    pub view: &'static [&'static str],
    /// `edit` may read these, too.
    pub edit_reads: &'static [&'static str],
    /// `edit` may write these.
    pub edit: &'static [&'static str],
    /// `edit` may create these, no more.
    pub edit_creates: &'static [&'static str],
    /// `admin` may read and write these.
    pub admin: &'static [&'static str],
}

/// See the module's page. Objects come checked against the schema; on anything else the answers are still well-formed.
pub trait Rules: Send + Sync {
    // Defaults.

    /// Fills in what a manifest leaves out; applying it again changes nothing.
    fn default(&self, _object: &mut Value) {}

    // Strategy: what the server itself writes.

    /// Whether changes of the specification are counted in `metadata.generation`.
    fn tracks_generation(&self) -> bool {
        false
    }

    /// Whether those of the annotations are counted, too.
    fn annotations_bump_generation(&self) -> bool {
        false
    }

    /// Whether a PUT of an object that does not exist creates it.
    fn allows_create_on_update(&self) -> bool {
        false
    }

    /// Whether an update must say which version it replaces.
    fn requires_resource_version(&self) -> bool {
        false
    }

    /// Whether who writes the status may also label and annotate: not with custom resources.
    fn status_can_update_metadata(&self) -> bool {
        true
    }

    /// Whether what belongs to an object outlives it where a deletion does not say: as it was when kinds came without
    /// garbage collection.
    fn orphans_dependents(&self) -> bool {
        false
    }

    /// Fits a new object for storing, beside its status.
    fn prepare_create(&self, _object: &mut Value) {}

    /// The status of a new object of a kind whose status is a part of its own; `None`: none until someone writes it.
    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({}))
    }

    /// Fits a changed object for storing. Metadata and status are as stored already.
    fn prepare_update(&self, _new: &mut Value, _old: &Value) {}

    /// Fits a changed status for storing. Everything else is as stored already.
    fn prepare_status(&self, _new: &mut Value, _old: &Value) {}

    /// Fits an object whose deletion begins for the time until it is gone.
    fn prepare_delete(&self, _object: &mut Value, _now: jiff::Timestamp) {}

    /// Where a Scale's numbers are, as fields with dots between them: the one that is wanted, and the one that there is.
    fn replica_paths(&self) -> (&str, &str) {
        ("spec.replicas", "status.replicas")
    }

    /// The selector of a Scale, as text.
    fn scale_selector(&self, object: &Value) -> Option<String> {
        let selector = object.get("spec")?.get("selector")?;
        Some(LabelSelector::from_json(selector).ok()?.to_string())
    }

    /// From the form of this version to the stored one; the caller changes `apiVersion`.
    fn to_stored(&self, _object: &mut Value) {}

    /// From the stored form to that of this version.
    fn to_served(&self, _object: &mut Value) {}

    // Validation.

    /// What single fields must look like, those of the status too.
    fn field_formats(&self) -> FieldFormats {
        &[]
    }

    /// Faults of an object's name.
    fn validate_name(&self, name: &str) -> Vec<String> {
        name::subdomain(name)
    }

    /// Faults of what is in an object, whether it is new or changed.
    fn validate(&self, _object: &Value, _errors: &mut Errors) {}

    /// Faults that only a new object can have.
    fn validate_create(&self, _object: &Value, _errors: &mut Errors) {}

    /// Faults that an object has only where it is written in this version, which is not the stored one. It comes in the
    /// form of that.
    fn validate_in_version(&self, _new: &Value, _old: Option<&Value>, _errors: &mut Errors) {}

    /// Changes that are not allowed.
    fn validate_update(&self, _new: &Value, _old: &Value, _errors: &mut Errors) {}

    /// All faults of an object, of which `old` is what it was before a change. Answers with what is odd about the change,
    /// though it is allowed.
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

    /// Faults of a changed status.
    fn validate_status(&self, _new: &Value, _old: &Value, _errors: &mut Errors) {}

    /// All faults of a changed status, and what is odd about it, though it is allowed.
    fn validate_status_with_warnings(
        &self,
        new: &Value,
        old: &Value,
        errors: &mut Errors,
    ) -> Vec<String> {
        self.validate_status(new, old, errors);
        Vec::new()
    }

    /// What is odd about an object, though it is allowed.
    fn warnings(&self, _object: &Value) -> Vec<String> {
        Vec::new()
    }

    // What people see and ask by.

    fn columns(&self) -> Vec<Column<'_>> {
        vec![Column::NAME, Column::CREATED_AT]
    }

    /// The cells of one row, in the order of the columns.
    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            meta::creation_timestamp(object).into(),
        ]
    }

    /// Conditions of the row itself, by which kubectl tells a finished pod.
    fn row_conditions(&self, _object: &Value) -> Option<Value> {
        None
    }

    /// The fields that a field selector may name, where there are more than name and namespace.
    fn fields(&self) -> Option<Vec<&str>> {
        None
    }

    /// Today's name of a field that has an older one.
    fn field_name<'a>(&self, field: &'a str) -> &'a str {
        field
    }

    /// The value of a selectable field, where that is not just the text at its path.
    fn field(&self, _object: &Value, _field: &str) -> Option<String> {
        None
    }

    /// What clients are told where there is something better today, in Kubernetes' words.
    fn deprecation_warning(&self) -> Option<&str> {
        None
    }

    // Ownership of fields.

    /// The parts that an object has before anyone writes them, and that nobody owns as such.
    fn empty_object(&self) -> Value {
        json!({"metadata": {}, "spec": {}, "status": {}})
    }

    // Permissions.

    fn grants(&self) -> Grants {
        Grants::default()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `tracks_generation`")]
    fn counts_generations(&self) -> bool {
        self.tracks_generation()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `annotations_bump_generation`")]
    fn counts_annotations(&self) -> bool {
        self.annotations_bump_generation()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `allows_create_on_update`")]
    fn creates_on_update(&self) -> bool {
        self.allows_create_on_update()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `requires_resource_version`")]
    fn needs_version_on_update(&self) -> bool {
        self.requires_resource_version()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `status_can_update_metadata`")]
    fn marks_through_status(&self) -> bool {
        self.status_can_update_metadata()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `initial_status`")]
    fn first_status(&self, object: &Value) -> Option<Value> {
        self.initial_status(object)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `replica_paths`")]
    fn replicas(&self) -> (&str, &str) {
        self.replica_paths()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `field_formats`")]
    fn forms(&self) -> FieldFormats {
        self.field_formats()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validate_name`")]
    fn check_name(&self, name: &str) -> Vec<String> {
        self.validate_name(name)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validate`")]
    fn check(&self, object: &Value, errors: &mut Errors) {
        self.validate(object, errors)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validate_create`")]
    fn check_new(&self, object: &Value, errors: &mut Errors) {
        self.validate_create(object, errors)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validate_in_version`")]
    fn check_written(&self, new: &Value, old: Option<&Value>, errors: &mut Errors) {
        self.validate_in_version(new, old, errors)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validate_update`")]
    fn check_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        self.validate_update(new, old, errors)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validate_with_warnings`")]
    fn judge(&self, new: &Value, old: Option<&Value>, errors: &mut Errors) -> Vec<String> {
        self.validate_with_warnings(new, old, errors)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validate_status`")]
    fn check_status(&self, new: &Value, old: &Value, errors: &mut Errors) {
        self.validate_status(new, old, errors)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validate_status_with_warnings`")]
    fn judge_status(&self, new: &Value, old: &Value, errors: &mut Errors) -> Vec<String> {
        self.validate_status_with_warnings(new, old, errors)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `deprecation_warning`")]
    fn successor(&self) -> Option<&str> {
        self.deprecation_warning()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `empty_object`")]
    fn unborn(&self) -> Value {
        self.empty_object()
    }
}

/// For kinds about which there is nothing particular.
pub struct Plain;
impl Rules for Plain {}

/// The age of an object, as the columns show it.
pub(super) fn age(object: &Value, now: jiff::Timestamp) -> Value {
    since(meta::creation_timestamp(object), now).into()
}
