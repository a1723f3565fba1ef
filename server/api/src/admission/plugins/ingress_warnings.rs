//! Admission warnings for Ingresses that the built-in gateway serves. The warnings report references to missing
//! objects, and unsupported features.
//!
//! An Ingress with such problems is still admitted, because manifests can be applied in any order and are often written
//! for other ingress controllers.

use trireme_model::ingress::classes::{Assignment, orphaned_message};
use trireme_model::ingress::{Annotations, access_control_message, is_access_control};
use trireme_model::istio::host_ownership::ingress_class;
use trireme_model::kinds::{INGRESS, Kind, SECRET, SERVICE};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use super::ingress_class_history::{assignment, read_classes};
use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::storage::store::Store;

pub(super) struct Warnings;

impl BuiltinPlugin for Warnings {
    fn name(&self) -> &'static str {
        "IngressWarnings"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.writes_main_resource() && *review.kind() == *INGRESS
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let lookup = Lookup {
            store: &review.context().store,
            namespace: review.namespace(),
        };
        // Errors while computing a warning are ignored, so that they do not fail the write.
        for warning in warnings(&lookup, review.object()).unwrap_or_default() {
            review.warn(warning);
        }
        Ok(())
    }
}

fn warnings(lookup: &Lookup<'_>, ingress: &Value) -> Result<Vec<String>, Status> {
    let mut found = Vec::new();
    let spec = &ingress["spec"];
    let classes = read_classes(lookup.store)?;
    match assignment(&classes, ingress) {
        Assignment::BuiltIn => {}
        Assignment::Other => return Ok(found),
        Assignment::Orphaned { class, controller } => {
            return Ok(vec![orphaned_message(class, controller)]);
        }
    }

    if let Some(warning) = access_control_warning(ingress) {
        return Ok(vec![warning]);
    }

    if let Some(class) =
        ingress_class(ingress).filter(|class| !classes.present.contains_key(*class))
    {
        found.push(format!(
            "IngressClass {class:?} not found: the built-in gateway serves this Ingress until the class is created"
        ));
    }

    found.extend(unsupported_warning(ingress));

    if !spec["defaultBackend"].is_null() {
        lookup.check_backend("spec.defaultBackend", &spec["defaultBackend"], &mut found)?;
    }
    let options = Annotations::read(|name| meta::annotation(ingress, name));
    for (index, rule) in items(&spec["rules"]).enumerate() {
        for (number, http_path) in items(&rule["http"]["paths"]).enumerate() {
            let field_path = format!("spec.rules[{index}].http.paths[{number}]");
            let path = http_path["path"].as_str().unwrap_or_default();
            if let Err(error) = options.location(path, http_path["pathType"] == "Exact") {
                found.push(format!(
                    "{field_path}.path: {path:?} matches no request: {error}"
                ));
            }
            lookup.check_backend(
                &format!("{field_path}.backend"),
                &http_path["backend"],
                &mut found,
            )?;
        }
    }

    for (index, tls) in items(&spec["tls"]).enumerate() {
        if let Some(name) = tls["secretName"].as_str()
            && lookup.read(SECRET, name)?.is_none()
        {
            found.push(format!(
                "spec.tls[{index}].secretName: Secret {name:?} with the TLS certificate not found"
            ));
        }
    }
    Ok(found)
}

fn access_control_warning(ingress: &Value) -> Option<String> {
    let annotations = meta::annotations(ingress);
    let names: Vec<&str> = annotations
        .iter()
        .filter(|(name, value)| is_access_control(name, value))
        .map(|(name, _)| name.as_str())
        .collect();
    (!names.is_empty()).then(|| access_control_message(&names))
}

fn unsupported_warning(ingress: &Value) -> Option<String> {
    let annotations = meta::annotations(ingress);
    let names = annotations.keys().map(String::as_str);
    let names: Vec<&str> = names
        .filter(|name| Annotations::is_unsupported(name))
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "unsupported annotations have no effect: {}",
            names.join(", ")
        )
    })
}

/// Adds the warnings about the class and the annotations of an Ingress whose class may not exist yet.
pub(super) fn add_import_warnings(review: &mut Review<'_>) {
    if review.kind() != INGRESS {
        return;
    }

    let ingress = review.object();
    let classes = read_classes(&review.context().store).ok();
    let missing_class = ingress_class(ingress)
        .filter(|class| classes.is_some_and(|classes| !classes.present.contains_key(*class)))
        .map(|class| format!("unless IngressClass {class:?} is imported too, the built-in gateway serves it on every node"));
    let annotations = access_control_warning(ingress)
        .or_else(|| unsupported_warning(ingress))
        .map(|warning| format!("if the built-in gateway serves it: {warning}"));
    for warning in missing_class.into_iter().chain(annotations) {
        review.warn(warning);
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Looks up objects in the Ingress's namespace.
struct Lookup<'a> {
    store: &'a Store,
    namespace: &'a str,
}

impl Lookup<'_> {
    fn read(&self, kind: &Kind, name: &str) -> Result<Option<Value>, Status> {
        self.store.read_value(&kind.key(self.namespace, name))
    }

    /// Adds a warning if requests to the backend would fail with 503.
    fn check_backend(
        &self,
        field_path: &str,
        backend: &Value,
        found: &mut Vec<String>,
    ) -> Result<(), Status> {
        const OUTCOME: &str = "requests to this backend return 503";
        if !backend["resource"].is_null() {
            found.push(format!(
                "{field_path}.resource: only Service backends are supported: {OUTCOME}"
            ));
            return Ok(());
        }

        let name = &backend["service"]["name"];
        let port = &backend["service"]["port"];
        let Some(service) = self.read(SERVICE, name.as_str().unwrap_or_default())? else {
            found.push(format!(
                "{field_path}.service: Service {name} not found: {OUTCOME}"
            ));
            return Ok(());
        };

        let (field, expected) = match &port["name"] {
            Value::Null => ("port", &port["number"]),
            name => ("name", name),
        };
        let is_external = service["spec"]["type"] == "ExternalName";
        let has_port = items(&service["spec"]["ports"]).any(|port| port[field] == *expected);
        if !has_port && !is_external {
            found.push(format!(
                "{field_path}.service: Service {name} has no port {expected}: {OUTCOME}"
            ));
        }
        Ok(())
    }
}
