//! The [`Rules`] of custom resources, which are derived from their CustomResourceDefinition (CRD).

mod columns;
mod jsonpath;
mod scale;

use serde_json::{Value, json};
use trireme_model::kinds::custom::Custom;
use trireme_model::meta;
use trireme_model::status::Errors;
use trireme_model::validate::name;

use super::rules::Rules;
use crate::printing::Column;
use crate::schema::{Part, structural_schema};
use columns::PrinterColumn;

/// Kubernetes' standard finalizers, which have no domain prefix.
const STANDARD_FINALIZERS: [&str; 3] = ["orphan", "foregroundDeletion", "kubernetes"];

impl Rules for Custom {
    fn default(&self, object: &mut Value) {
        structural_schema(self).apply_defaults(object);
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

    fn validate_with_warnings(
        &self,
        new: &Value,
        old: Option<&Value>,
        errors: &mut Errors,
    ) -> Vec<String> {
        let mut warnings = finalizer_warnings(new, old);
        warnings.extend(structural_schema(self).check(new, old, Part::Whole, errors));
        if let Some(paths) = self.scale_paths() {
            scale::check_spec(paths, new, errors);
            scale::check_status(paths, new, errors);
        }
        warnings
    }

    fn validate_status_with_warnings(
        &self,
        new: &Value,
        old: &Value,
        errors: &mut Errors,
    ) -> Vec<String> {
        let warnings = structural_schema(self).check(new, Some(old), Part::Status, errors);
        if let Some(paths) = self.scale_paths() {
            scale::check_status(paths, new, errors);
        }
        warnings
    }

    fn columns(&self) -> Vec<Column<'_>> {
        let additional = printer_columns(self).iter().map(PrinterColumn::column);
        std::iter::once(Column::NAME).chain(additional).collect()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let additional = printer_columns(self).iter();
        std::iter::once(meta::name(object).into())
            .chain(additional.map(|column| column.cell(object, now)))
            .collect()
    }

    fn deprecation_warning(&self) -> Option<&str> {
        self.deprecation()
    }

    fn empty_object(&self) -> Value {
        json!({"metadata": {}})
    }
}

fn printer_columns(custom: &Custom) -> &[PrinterColumn] {
    let parse = || PrinterColumn::read(custom.printer_columns());
    custom.parsed_columns().get_or_init(parse).as_slice()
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
    use crate::kinds::KindRules;
    use trireme_model::kinds::custom::ParsedCrd;
    use trireme_model::kinds::{Kinds, KindsError};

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
        assert_eq!(
            trireme_model::scale::replica_paths(kind),
            ("spec.size", "status.size")
        );
        assert_eq!(
            kind.selectable_fields().unwrap(),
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
