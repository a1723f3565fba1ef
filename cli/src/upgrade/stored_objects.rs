//! Pre-upgrade check of stored objects: finds those that this release rejects or treats differently.
//!
//! The check only reads from the cluster, whose servers can run an older release. It applies the validation of this
//! binary to the built-in kinds. Custom resources are left out, because their CRDs validate them.

use anyhow::{Context, Result};
use serde_json::Value;
use trireme_client::{Client, Error};
use trireme_model::istio::gateway_api::is_experimental_crd;
use trireme_model::json::{items, text};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_model::status::{FieldError, FieldErrorKind};
use trireme_rules::{defaults, validate};

use super::behavior_changes;
use super::report::Report;
use crate::output::describe;
use crate::rest::escape;

/// Objects per list request. At 1.5 MiB per object, a page stays below the client's response limit of 64 MiB.
const PAGE_OBJECTS: u32 = 40;

/// Checks the stored objects and prints the result. A failure is part of the result, and does not fail the command.
pub async fn print_report(client: &Client) {
    match check_cluster(client).await {
        Ok(report) => print!("\n{report}"),
        Err(error) => println!("\nStored objects were not checked: {}", describe(&error)),
    }
}

async fn check_cluster(client: &Client) -> Result<Report> {
    let status = client.cluster_status().await?;
    let versions = status.servers.iter().map(|server| server.level);
    let mut check = Check {
        client,
        cluster_version: versions.max().unwrap_or(0),
        report: Report::default(),
    };

    for kind in stored_kinds() {
        let Err(error) = check.check_kind(&kind).await else {
            continue;
        };
        let reason = describe(&error);
        match error.downcast_ref::<Error>() {
            Some(cause) if cause.is_not_found() => check.report.add_not_served(&kind),
            // Every remaining kind would wait for the same timeout.
            Some(Error::Unreachable { .. }) => {
                let reason = format!("{reason}; the remaining kinds were skipped");
                check.report.add_unchecked(&kind, &reason);
                break;
            }
            _ => check.report.add_unchecked(&kind, &reason),
        }
    }
    Ok(check.report)
}

/// Returns each stored built-in kind in its storage version. Events are left out, because they expire.
fn stored_kinds() -> Vec<Kind> {
    let mut stored = Kinds::built_in().all().to_vec();
    stored.retain(|kind| {
        let is_listable = !kind.is_virtual() && kind.has_verb("list");
        is_listable && kind.stored() == *kind && kind != kinds::EVENT
    });
    stored
}

struct Check<'a> {
    client: &'a Client,
    cluster_version: u32,
    report: Report,
}

impl Check<'_> {
    async fn check_kind(&mut self, kind: &Kind) -> Result<()> {
        let has_crd = self.has_overriding_crd(kind).await?;
        if has_crd {
            let reason = "not validated, because an installed CRD may serve this kind";
            self.report.add_unchecked(kind, reason);
        }

        let path = collection_path(kind);
        let mut continue_token = String::new();
        loop {
            let page_path = format!("{path}?limit={PAGE_OBJECTS}&continue={continue_token}");
            let body = self.client.page(&page_path).await?;
            let page: Value = serde_json::from_slice(&body).context("failed to parse the list")?;

            for object in items(&page["items"]) {
                for change in behavior_changes::affecting(kind, object, self.cluster_version) {
                    self.report.add_change(kind, object, change);
                }
                if !has_crd {
                    let errors = validation_errors(kind, object);
                    self.report.add_validated(kind, object, errors);
                }
            }

            continue_token = escape(text(&page["metadata"], "continue"));
            if continue_token.is_empty() {
                return Ok(());
            }
        }
    }

    /// Returns true if a CRD may serve a kind instead of the built-in implementation, and so accept other values. That
    /// applies to the Gateway API's experimental CRDs, and to an add-on such as MetalLB once its built-in counterpart
    /// is disabled. Istio's CRDs never take over.
    async fn has_overriding_crd(&self, kind: &Kind) -> Result<bool, Error> {
        let is_add_on = kind.is_custom() && !kind.is_istio();
        if !is_add_on && !kind.is_gateway_api() {
            return Ok(false);
        }

        let name = kind.group_resource();
        let crd_kind = kinds::CUSTOM_RESOURCE_DEFINITION;
        match self.client.get(crd_kind, "", &name).await {
            Ok(crd) => Ok(is_add_on || is_experimental_crd(&crd)),
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Returns the path that lists a kind in all namespaces.
fn collection_path(kind: &Kind) -> String {
    let root = if kind.group().is_empty() {
        "api"
    } else {
        "apis"
    };
    format!("/{root}/{}/{}", kind.api_version(), kind.plural())
}

/// Returns the errors for which this release would reject a stored object. The object is validated as a create, because
/// an update ignores the errors that the stored object already has.
fn validation_errors(kind: &Kind, stored: &Value) -> Vec<FieldError> {
    // The items of a list have no type.
    let mut object = stored.clone();
    let fields = meta::map_mut(&mut object);
    fields.insert("apiVersion".to_owned(), kind.api_version().into());
    fields.insert("kind".to_owned(), kind.kind().into());
    defaults::apply(kind, &mut object);

    let mut errors = validate::create(kind, &object);
    errors.retain(|error| !is_set_after_create(kind, error));
    errors
}

/// Returns true for an error about a field that a new object must not have, but that a subresource adds later.
fn is_set_after_create(kind: &Kind, error: &FieldError) -> bool {
    kind == kinds::POD
        && error.field == "spec.ephemeralContainers"
        && error.kind == FieldErrorKind::Forbidden
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn invalid_fields(kind: &Kind, object: &Value) -> Vec<String> {
        let errors = validation_errors(kind, object);
        errors.into_iter().map(|error| error.field).collect()
    }

    fn running_pod() -> Value {
        json!({
            "metadata": {"name": "web", "namespace": "shop", "uid": "1", "resourceVersion": "7"},
            "spec": {"nodeName": "n1", "containers": [{"name": "web", "image": "web"}]},
            "status": {"phase": "Running"},
        })
    }

    #[test]
    fn each_stored_collection_is_listed_once() {
        let stored = stored_kinds();
        let paths: Vec<String> = stored.iter().map(collection_path).collect();
        let count = |suffix: &str| paths.iter().filter(|path| path.ends_with(suffix)).count();

        assert_eq!(count("/api/v1/secrets"), 1);
        assert_eq!(count("/apis/apps/v1/deployments"), 1);
        assert_eq!(count("/pods"), 1);
        assert_eq!(count("/virtualservices"), 1);
        assert_eq!(count("/events"), 0);
        assert_eq!(count("/tokenreviews"), 0);
    }

    #[test]
    fn a_pod_with_an_ephemeral_container_is_valid() {
        let mut pod = running_pod();
        pod["spec"]["ephemeralContainers"] = json!([{"name": "debug", "image": "busybox"}]);
        assert_eq!(invalid_fields(kinds::POD, &pod), Vec::<String>::new());
    }

    #[test]
    fn a_value_that_an_earlier_release_accepted_is_an_error() {
        let mut pod = running_pod();
        let iscsi = json!({"targetPortal": "192.0.2.1", "iqn": "disk", "lun": 0});
        pod["spec"]["volumes"] = json!([{"name": "data", "iscsi": iscsi}]);
        assert_eq!(
            invalid_fields(kinds::POD, &pod),
            ["spec.volumes[0].iscsi.iqn"]
        );
    }
}
