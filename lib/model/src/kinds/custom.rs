//! Custom resource kinds: the names and the [`Rules`] derived from a CustomResourceDefinition (CRD).

mod columns;
mod jsonpath;
mod parse;
mod scale;
mod version;

use std::sync::{Arc, OnceLock};

use serde_json::{Value, json};

use super::rules::{Errors, Rules};
use super::{Kind, Subresource};
use crate::meta;
use crate::schema::{Part, Structural};
use crate::table::Column;
use crate::validate::name;
use columns::PrinterColumn;
use scale::Scale;
pub(super) use version::priority;

/// Kubernetes' standard finalizers, which have no domain prefix.
const STANDARD_FINALIZERS: [&str; 3] = ["orphan", "foregroundDeletion", "kubernetes"];

/// The error for a CRD that cannot be served. It identifies the CRD and the invalid field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("CRD {definition:?}: {field}: {reason}")]
pub struct InvalidCrd {
    pub definition: String,
    pub field: String,
    pub reason: String,
}

/// The kinds that an `apiextensions.k8s.io/v1` CustomResourceDefinition defines.
#[derive(Clone, Debug)]
pub struct ParsedCrd {
    /// Whether the CRD belongs to the Gateway API's experimental channel.
    is_experimental: bool,
    name: String,
    /// One kind per served version, in discovery order.
    kinds: Vec<Kind>,
}

impl ParsedCrd {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn kinds(&self) -> Vec<Kind> {
        self.kinds.clone()
    }

    /// Returns true if this CRD serves the objects of a built-in kind with a larger schema. That applies to the Gateway API's
    /// experimental CRDs, if they serve the version that the mesh uses.
    pub fn extends(&self, built_in: &Kind) -> bool {
        self.is_experimental
            && built_in.is_gateway_api()
            && self.kinds.iter().any(|it| {
                *it == built_in.stored()
                    && it.storage() == built_in.storage()
                    && it.is_namespaced() == built_in.is_namespaced()
            })
    }
}

/// The parts of a CRD, such as its names and scope, that all API versions of the custom kind share.
struct Common {
    definition: String,
    group: String,
    kind: String,
    list_kind: String,
    plural: String,
    singular: String,
    short_names: Vec<String>,
    categories: Vec<String>,
    namespaced: bool,
    storage: String,
    /// All versions in discovery order, including those that are not served.
    versions: Vec<Version>,
    /// Index in `versions` of the version in which objects are stored.
    stored: usize,
    /// The conversion webhook, or `None` if converting between versions only changes `apiVersion`.
    webhook: Option<Value>,
    terminating: bool,
    single_revision: bool,
}

struct Version {
    name: String,
    package: String,
    served: bool,
    subresources: &'static [Subresource],
    /// This version's OpenAPI schema as JSON text. It is parsed into `schema` only on first use, because the schemas of
    /// most CRD versions are never needed.
    raw_schema: Box<str>,
    schema: OnceLock<Structural>,
    columns: Vec<PrinterColumn>,
    /// The paths of the fields that can be used in field selectors for this version (the CRD's `selectableFields`).
    fields: Vec<String>,
    scale: Option<Scale>,
    /// The warning returned to clients of a deprecated version.
    deprecation: Option<String>,
}

/// A custom kind in one API version.
#[derive(Clone)]
pub(super) struct Custom {
    common: Arc<Common>,
    index: usize,
}

/// Declares getters for fields that all versions share.
macro_rules! common {
    ($($name:ident,)*) => {
        $(pub fn $name(&self) -> &str { &self.common.$name })*
    };
}

impl Custom {
    fn new(common: &Arc<Common>, index: usize) -> Custom {
        Custom {
            common: common.clone(),
            index,
        }
    }

    fn current(&self) -> &Version {
        &self.common.versions[self.index]
    }

    common! { definition, group, kind, list_kind, plural, singular, storage, }

    pub fn version(&self) -> &str {
        &self.current().name
    }

    pub fn package(&self) -> &str {
        &self.current().package
    }

    pub fn short_names(&self) -> &[String] {
        &self.common.short_names
    }

    pub fn categories(&self) -> &[String] {
        &self.common.categories
    }

    pub fn is_namespaced(&self) -> bool {
        self.common.namespaced
    }

    pub fn subresources(&self) -> &'static [Subresource] {
        self.current().subresources
    }

    /// Returns true if the CRD is being deleted. Its custom resources are deleted before the CRD itself.
    pub fn is_terminating(&self) -> bool {
        self.common.terminating
    }

    /// Returns this kind in its storage version.
    pub fn stored(&self) -> Custom {
        Custom::new(&self.common, self.common.stored)
    }

    /// Returns this kind in another version, whether or not that version is served.
    pub fn in_version(&self, version: &str) -> Option<Custom> {
        let mut versions = self.common.versions.iter();
        let index = versions.position(|it| it.name == version)?;
        Some(Custom::new(&self.common, index))
    }

    pub fn webhook(&self) -> Option<&Value> {
        self.common.webhook.as_ref()
    }

    /// Returns true if the CRD has only one version and its spec has never changed. All of its objects were then stored
    /// with the current schema, so pruning and defaulting them again would change nothing.
    pub fn has_single_revision(&self) -> bool {
        self.common.single_revision
    }

    /// Returns the OpenAPI schema as specified in the CRD.
    pub fn crd_schema(&self) -> Value {
        serde_json::from_str(&self.current().raw_schema).unwrap_or_default()
    }

    pub fn schema(&self) -> &Structural {
        self.current()
            .schema
            .get_or_init(|| Structural::read(&self.crd_schema()))
    }
}

impl Rules for Custom {
    fn default(&self, object: &mut Value) {
        self.schema().apply_defaults(object);
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn requires_resource_version(&self) -> bool {
        true
    }

    fn status_can_update_metadata(&self) -> bool {
        false
    }

    /// A custom resource has no status until a controller writes the status.
    fn initial_status(&self, _object: &Value) -> Option<Value> {
        None
    }

    fn replica_paths(&self) -> (&str, &str) {
        match &self.current().scale {
            Some(scale) => (&scale.spec_replicas, &scale.status_replicas),
            None => ("spec.replicas", "status.replicas"),
        }
    }

    fn scale_selector(&self, object: &Value) -> Option<String> {
        let path = self.current().scale.as_ref()?.selector.as_ref()?;
        Some(scale::value_at(object, path)?.as_str()?.to_owned())
    }

    fn validate_with_warnings(
        &self,
        new: &Value,
        old: Option<&Value>,
        errors: &mut Errors,
    ) -> Vec<String> {
        let mut warnings = finalizer_warnings(new, old);
        warnings.extend(self.schema().check(new, old, Part::Whole, errors));
        if let Some(scale) = &self.current().scale {
            scale.check_spec(new, errors);
            scale.check_status(new, errors);
        }
        warnings
    }

    fn validate_status_with_warnings(
        &self,
        new: &Value,
        old: &Value,
        errors: &mut Errors,
    ) -> Vec<String> {
        let warnings = self.schema().check(new, Some(old), Part::Status, errors);
        if let Some(scale) = &self.current().scale {
            scale.check_status(new, errors);
        }
        warnings
    }

    fn columns(&self) -> Vec<Column<'_>> {
        let printer_columns = self.current().columns.iter().map(PrinterColumn::column);
        std::iter::once(Column::NAME)
            .chain(printer_columns)
            .collect()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let printer_columns = self.current().columns.iter();
        std::iter::once(meta::name(object).into())
            .chain(printer_columns.map(|column| column.cell(object, now)))
            .collect()
    }

    fn fields(&self) -> Option<Vec<&str>> {
        Some(self.current().fields.iter().map(String::as_str).collect())
    }

    fn deprecation_warning(&self) -> Option<&str> {
        self.current().deprecation.as_deref()
    }

    fn empty_object(&self) -> Value {
        json!({"metadata": {}})
    }
}

/// Returns API warnings for the finalizers that this write adds to a custom resource, if their names are invalid or
/// have no domain prefix.
fn finalizer_warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let before = old.map(meta::finalizers).unwrap_or_default();
    let mut added = meta::finalizers(new);
    added.retain(|finalizer| !before.contains(finalizer));
    added.sort();
    added.dedup();
    let mut warnings = Vec::new();
    for finalizer in added {
        let warning = |message: &str| format!("metadata.finalizers: {finalizer:?}: {message}");
        warnings.extend(
            name::qualified(&finalizer)
                .iter()
                .map(|problem| warning(problem)),
        );
        if finalizer.contains('/') || STANDARD_FINALIZERS.contains(&finalizer.as_str()) {
            continue;
        }
        let path = match finalizer.contains('.') {
            true => " including a path (/)",
            false => "",
        };
        warnings.push(warning(&format!(
            "prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with other finalizer writers"
        )));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::{Kinds, KindsError};

    fn definition(plural: &str, kind: &str) -> Value {
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {
            "spec": {"type": "object", "properties": {"size": {"type": "integer", "default": 1}}}}}});
        json!({"metadata": {"name": format!("{plural}.example.com")}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind, "shortNames": ["ct"]},
        "versions": [
            {"name": "v1beta1", "served": true, "storage": false, "schema": schema, "deprecated": true},
            {"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {},
                "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}},
                "selectableFields": [{"jsonPath": ".spec.size"}],
                "additionalPrinterColumns": [{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}]},
            {"name": "v2alpha1", "served": false, "storage": false, "schema": schema},
        ]}})
    }

    #[test]
    fn crd_defines_a_kind_per_served_version() {
        let definition = ParsedCrd::read(&definition("crontabs", "CronTab")).unwrap();
        let kinds = Kinds::with(std::slice::from_ref(&definition)).unwrap();
        let kind = kinds.find("example.com", "", "crontabs").unwrap();
        assert_eq!(kind.api_version(), "example.com/v1");
        assert_eq!(kind.key("a", "b"), "/registry/example.com/crontabs/a/b");
        assert_eq!(kind.openapi_name(), "com.example.v1.CronTab");
        let older = kinds.find_kind("example.com/v1beta1", "CronTab").unwrap();
        assert_eq!(older.stored(), *kind);
        assert!(kinds.find("example.com", "v2alpha1", "crontabs").is_none());
        let unserved = kind.in_version("example.com/v2alpha1").unwrap();
        assert_eq!(unserved.version(), "v2alpha1");
        assert!(kind.in_version("example.com/v3").is_none());
        let mut object = json!({"metadata": {"name": "a"}, "spec": {}});
        kind.rules().default(&mut object);
        assert_eq!(object["spec"]["size"], 1);
        let now = "2026-01-02T00:00:00Z".parse().unwrap();
        assert_eq!(kind.rules().cells(&object, now), [json!("a"), json!(1)]);
        assert_eq!(kind.rules().replica_paths(), ("spec.size", "status.size"));
        assert_eq!(
            kind.rules().fields().unwrap(),
            ["metadata.name", "metadata.namespace", "spec.size"]
        );
        assert_eq!(kind.rules().deprecation_warning(), None);
        assert_eq!(
            older.rules().deprecation_warning(),
            Some("example.com/v1beta1 CronTab is deprecated; use example.com/v1 CronTab")
        );
    }

    #[test]
    fn only_accepted_names_are_served() {
        let mut object = definition("crontabs", "CronTab");
        let conditions = |established: &str, terminating: &str| json!([{"type": "Established", "status": established}, {"type": "Terminating", "status": terminating}]);
        let names = json!({"plural": "crontabs", "kind": "CronTab", "listKind": "CronTabList", "singular": "crontab"});
        object["status"] =
            json!({"acceptedNames": names, "conditions": conditions("False", "False")});
        assert!(ParsedCrd::read(&object).unwrap().kinds().is_empty());
        object["status"]["conditions"] = conditions("True", "True");
        let kinds = ParsedCrd::read(&object).unwrap().kinds();
        assert_eq!(kinds[0].short_names(), [""; 0]);
        assert!(kinds[0].is_terminating());
    }

    #[test]
    fn name_conflict_reports_the_owner() {
        let read = |plural: &str, kind: &str| ParsedCrd::read(&definition(plural, kind)).unwrap();
        let table = Kinds::with(&[read("crontabs", "CronTab"), read("crons", "CronTab")]);
        let conflict = KindsError::NameConflict {
            definition: "crons.example.com".to_owned(),
            what: "the kind",
            name: "CronTab.example.com".to_owned(),
            other: "crontabs.example.com".to_owned(),
        };
        assert_eq!(table.err(), Some(conflict));
        let twice = Kinds::with(&[read("crontabs", "A"), read("crontabs", "B")]);
        assert!(twice.is_err_and(|error| error.to_string()
            == "CRD crontabs.example.com defines the resource crontabs.example.com, which is already defined by \
                 crontabs.example.com"));
        let mut leases = definition("leases", "Lease");
        leases["spec"]["group"] = json!("coordination.k8s.io");
        leases["metadata"]["name"] = json!("leases.coordination.k8s.io");
        let leases = ParsedCrd::read(&leases).unwrap();
        assert!(Kinds::with(&[leases]).is_err_and(|error| {
            error
                .to_string()
                .ends_with("which is already defined by Trireme itself")
        }));
    }

    #[test]
    fn invalid_crd_reports_the_cause() {
        let error_message = |change: fn(&mut Value)| {
            let mut object = definition("crontabs", "CronTab");
            change(&mut object["spec"]);
            ParsedCrd::read(&object).unwrap_err().to_string()
        };
        assert_eq!(
            error_message(|spec| spec["scope"] = json!("Everywhere")),
            "CRD \"crontabs.example.com\": spec.scope: \"Everywhere\" is not one of Cluster, Namespaced"
        );
        assert_eq!(
            error_message(|spec| spec["versions"][1]["storage"] = json!(false)),
            "CRD \"crontabs.example.com\": spec.versions: must have exactly one version marked as storage version"
        );
    }

    #[test]
    fn unqualified_finalizer_warns_only_when_added() {
        let object = |finalizers: Value| json!({"metadata": {"finalizers": finalizers}});
        let new = object(json!(["orphan", "mine", "example.com", "example.com/a"]));
        let warnings = finalizer_warnings(&new, Some(&object(json!(["mine"]))));
        assert_eq!(
            warnings,
            [
                "metadata.finalizers: \"example.com\": prefer a domain-qualified finalizer name including a path (/) to avoid \
              accidental conflicts with other finalizer writers"
            ]
        );
        assert_eq!(finalizer_warnings(&new, None).len(), 2);
    }
}
