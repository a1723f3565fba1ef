//! What can be particular to a kind. Each method has the answer of a plain kind, so a file says only what differs.

use serde_json::{Value, json};

use crate::meta;
use crate::selector::LabelSelector;
use crate::status::FieldError;
use crate::table::{Column, since};
use crate::validate::{Forms, name};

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
    fn counts_generations(&self) -> bool {
        false
    }

    /// Whether those of the annotations are counted, too.
    fn counts_annotations(&self) -> bool {
        false
    }

    /// Whether a PUT of an object that does not exist creates it.
    fn creates_on_update(&self) -> bool {
        false
    }

    /// Whether an update must say which version it replaces.
    fn needs_version_on_update(&self) -> bool {
        false
    }

    /// Whether who writes the status may also label and annotate: not with custom resources.
    fn marks_through_status(&self) -> bool {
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
    fn first_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({}))
    }

    /// Fits a changed object for storing. Metadata and status are as stored already.
    fn prepare_update(&self, _new: &mut Value, _old: &Value) {}

    /// Fits a changed status for storing. Everything else is as stored already.
    fn prepare_status(&self, _new: &mut Value, _old: &Value) {}

    /// Fits an object whose deletion begins for the time until it is gone.
    fn prepare_delete(&self, _object: &mut Value, _now: jiff::Timestamp) {}

    /// Where a Scale's numbers are, as fields with dots between them: the one that is wanted, and the one that there is.
    fn replicas(&self) -> (&str, &str) {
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
    fn forms(&self) -> Forms {
        &[]
    }

    /// Faults of an object's name.
    fn check_name(&self, name: &str) -> Vec<String> {
        name::subdomain(name)
    }

    /// Faults of what is in an object, whether it is new or changed.
    fn check(&self, _object: &Value, _errors: &mut Errors) {}

    /// Faults that only a new object can have.
    fn check_new(&self, _object: &Value, _errors: &mut Errors) {}

    /// Faults that an object has only where it is written in this version, which is not the stored one. It comes in the
    /// form of that.
    fn check_written(&self, _new: &Value, _old: Option<&Value>, _errors: &mut Errors) {}

    /// Changes that are not allowed.
    fn check_update(&self, _new: &Value, _old: &Value, _errors: &mut Errors) {}

    /// All faults of an object, of which `old` is what it was before a change. Answers with what is odd about the change,
    /// though it is allowed.
    fn judge(&self, new: &Value, old: Option<&Value>, errors: &mut Errors) -> Vec<String> {
        self.check(new, errors);
        if let Some(old) = old {
            self.check_update(new, old, errors);
        }
        Vec::new()
    }

    /// Faults of a changed status.
    fn check_status(&self, _new: &Value, _old: &Value, _errors: &mut Errors) {}

    /// All faults of a changed status, and what is odd about it, though it is allowed.
    fn judge_status(&self, new: &Value, old: &Value, errors: &mut Errors) -> Vec<String> {
        self.check_status(new, old, errors);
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
    fn successor(&self) -> Option<&str> {
        None
    }

    // Ownership of fields.

    /// The parts that an object has before anyone writes them, and that nobody owns as such.
    fn unborn(&self) -> Value {
        json!({"metadata": {}, "spec": {}, "status": {}})
    }

    // Permissions.

    fn grants(&self) -> Grants {
        Grants::default()
    }
}

/// For kinds about which there is nothing particular.
pub struct Plain;
impl Rules for Plain {}

/// The age of an object, as the columns show it.
pub(super) fn age(object: &Value, now: jiff::Timestamp) -> Value {
    since(meta::creation_timestamp(object), now).into()
}
