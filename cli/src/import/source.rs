//! Reads all objects of the source, before anything is written. Reports the objects that are skipped.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use serde_json::Value;
use trireme_import::{Keys, SkipReason};
use trireme_model::meta;

use super::discovery::discover;
use super::results::{Outcome, Results, describe};
use crate::rest::{Rejection, RestClient, escape, items};

const PAGE_OBJECTS: u32 = 100;
const MAX_ENCRYPTION_CONFIG_BYTES: u64 = 1 << 20;
const CRDS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const API_SERVICES_PATH: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

/// Returns the objects to import from an etcd snapshot.
pub fn read_snapshot(
    snapshot: &Path,
    encryption_config: Option<&Path>,
    results: &mut Results,
) -> Result<Vec<Value>> {
    let read_error = |path: &Path| format!("failed to read {}", path.display());
    let keys = match encryption_config {
        Some(path) => read_keys(path).with_context(|| read_error(path))?,
        None => Keys::default(),
    };
    let stored_values = File::open(snapshot)
        .map_err(trireme_import::Error::Io)
        .and_then(trireme_import::read_snapshot)
        .with_context(|| read_error(snapshot))?;

    let mut objects = Vec::new();
    for (key, value) in stored_values {
        match trireme_import::decode(&key, value, &keys) {
            Ok(object) => objects.extend(unless_skipped(object, results)),
            Err(error) => {
                let name = key.trim_start_matches("/registry/");
                results.add(Outcome::Rejected, name, &error.to_string());
            }
        }
    }

    skip_dependents(&mut objects, results);
    Ok(objects)
}

fn read_keys(path: &Path) -> Result<Keys, trireme_import::Error> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_ENCRYPTION_CONFIG_BYTES)
        .read_to_end(&mut bytes)?;
    Keys::parse(&bytes)
}

/// Returns the objects to import from a running cluster.
pub async fn read_cluster(
    client: &mut RestClient<'_>,
    results: &mut Results,
) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    // Several versions of a group can serve the same objects. The first version that serves a kind is used.
    let mut listed_kinds = BTreeSet::new();

    for version in versions_to_read(client, results).await? {
        let group = version.group();
        let resources = discover(client, &version.api_version).await?;

        for (kind, resource) in resources.map_err(unreadable_source)? {
            if !version.includes(&kind) || !listed_kinds.insert((group.to_owned(), kind.clone())) {
                continue;
            }

            let path = resource.collection_path("");
            let listed = list(client, &path, &mut |mut object| {
                // The items of a built-in kind's list have no type fields.
                object["apiVersion"] = version.api_version.as_str().into();
                object["kind"] = kind.as_str().into();
                objects.extend(unless_skipped(object, results));
            })
            .await?;

            if let Err(rejection) = listed {
                if group.is_empty() {
                    return Err(unreadable_source(rejection));
                }
                let reason = format!("failed to list: {rejection}");
                results.add(Outcome::Rejected, &format!("{kind}.{group}"), &reason);
            }
        }
    }

    skip_dependents(&mut objects, results);
    Ok(objects)
}

/// An API version in which objects are read from the source.
struct SourceVersion {
    api_version: String,
    /// If set, only this kind is read in this version.
    only_kind: Option<String>,
}

impl SourceVersion {
    fn with_all_kinds(api_version: &str) -> SourceVersion {
        SourceVersion {
            api_version: api_version.to_owned(),
            only_kind: None,
        }
    }

    fn group(&self) -> &str {
        match self.api_version.rsplit_once('/') {
            Some((group, _version)) => group,
            None => "",
        }
    }

    fn includes(&self, kind: &str) -> bool {
        // Events are numerous and expire, so they are not even listed.
        let is_event = kind == "Event" && matches!(self.group(), "" | "events.k8s.io");
        !is_event && self.only_kind.as_deref().is_none_or(|only| only == kind)
    }
}

/// Returns the source's API versions, in order of preference. Reports the groups of extension API servers as skipped.
async fn versions_to_read(
    client: &mut RestClient<'_>,
    results: &mut Results,
) -> Result<Vec<SourceVersion>> {
    // Custom resources are read in their storage version, because the target cannot call conversion webhooks yet.
    let mut versions = crd_storage_versions(client).await?;
    versions.push(SourceVersion::with_all_kinds("v1"));

    let aggregated_groups = aggregated_groups(client).await?;
    let group_list = client.get("/apis").await?.map_err(unreadable_source)?;
    for group in items(&group_list["groups"]) {
        let name = text(&group["name"]);
        if aggregated_groups.contains(name) {
            let reason = "an extension API server stores this group";
            results.add(Outcome::Skipped, name, reason);
            continue;
        }
        for version in items(&group["versions"]) {
            let api_version = text(&version["groupVersion"]);
            versions.push(SourceVersion::with_all_kinds(api_version));
        }
    }
    Ok(versions)
}

/// Returns the storage version of each CRD, if that version is served.
async fn crd_storage_versions(client: &mut RestClient<'_>) -> Result<Vec<SourceVersion>> {
    let mut versions = Vec::new();
    let listed = list(client, CRDS_PATH, &mut |crd| {
        let spec = &crd["spec"];
        for version in items(&spec["versions"]) {
            if version["storage"] == true && version["served"] == true {
                versions.push(SourceVersion {
                    api_version: format!("{}/{}", text(&spec["group"]), text(&version["name"])),
                    only_kind: Some(text(&spec["names"]["kind"]).to_owned()),
                });
            }
        }
    })
    .await?;

    listed.map_err(unreadable_source)?;
    Ok(versions)
}

/// Returns the API groups that extension API servers serve.
async fn aggregated_groups(client: &mut RestClient<'_>) -> Result<BTreeSet<String>> {
    let mut groups = BTreeSet::new();
    let listed = list(client, API_SERVICES_PATH, &mut |api_service| {
        let spec = &api_service["spec"];
        if spec["service"].is_object() {
            groups.insert(text(&spec["group"]).to_owned());
        }
    })
    .await?;

    listed.map_err(unreadable_source)?;
    Ok(groups)
}

/// Lists a collection page by page, and passes each object to `visit`. Fails if the server is unreachable.
async fn list(
    client: &mut RestClient<'_>,
    path: &str,
    visit: &mut dyn FnMut(Value),
) -> Result<Result<(), Rejection>> {
    let mut continue_token = String::new();
    loop {
        let page_path = format!("{path}?limit={PAGE_OBJECTS}&continue={continue_token}");
        let page = match client.get(&page_path).await? {
            Ok(page) => page,
            Err(rejection) => return Ok(Err(rejection)),
        };

        for item in items(&page["items"]) {
            if item.is_object() {
                visit(item.clone());
            }
        }

        continue_token = escape(text(&page["metadata"]["continue"]));
        if continue_token.is_empty() {
            return Ok(Ok(()));
        }
    }
}

fn unreadable_source(rejection: Rejection) -> anyhow::Error {
    anyhow!("failed to read the source, which needs an administrator's kubeconfig: {rejection}")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns `object` if it should be imported. Otherwise reports it as skipped.
fn unless_skipped(object: Value, results: &mut Results) -> Option<Value> {
    let Some(reason) = trireme_import::skip_reason(&object) else {
        return Some(object);
    };
    results.add(Outcome::Skipped, &describe(&object), &reason.to_string());
    None
}

/// Removes the objects that are skipped because of another object: the Endpoints of a Service with a selector, and the
/// objects in a namespace that is not imported.
fn skip_dependents(objects: &mut Vec<Value>, results: &mut Results) {
    let mut services_with_selector = BTreeSet::new();
    let mut namespaces = BTreeSet::new();
    for object in objects.iter() {
        match (meta::api_version(object), meta::kind(object)) {
            ("v1", "Service") if object["spec"]["selector"].is_object() => {
                services_with_selector.insert(namespace_and_name(object));
            }
            ("v1", "Namespace") => {
                namespaces.insert(meta::name(object).to_owned());
            }
            _ => {}
        }
    }

    objects.retain(|object| {
        let namespace = meta::namespace(object);
        let is_generated = meta::kind(object) == "Endpoints"
            && services_with_selector.contains(&namespace_and_name(object));

        let reason = if is_generated {
            SkipReason::Generated.to_string()
        } else if !namespace.is_empty() && !namespaces.contains(namespace) {
            "its namespace is not imported".to_owned()
        } else {
            return true;
        };
        results.add(Outcome::Skipped, &describe(object), &reason);
        false
    });
}

fn namespace_and_name(object: &Value) -> (String, String) {
    (
        meta::namespace(object).to_owned(),
        meta::name(object).to_owned(),
    )
}
