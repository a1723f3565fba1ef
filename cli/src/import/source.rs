//! Reads all objects of the source, before anything is written. Reports the objects that cannot be read.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use serde_json::Value;
use trireme_import::Keys;
use trireme_model::meta;

use super::datastore;
use super::discovery::{discover, list};
use super::results::{Outcome, Results};
use crate::rest::{Rejection, RestClient, items};

const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
const MAX_ENCRYPTION_CONFIG_BYTES: u64 = 1 << 20;
const CRDS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const API_SERVICES_PATH: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

#[derive(Default)]
pub struct Source {
    pub objects: Vec<Value>,
    /// The UIDs of the objects that are encrypted at rest. The API of a running cluster does not reveal them.
    pub encrypted_uids: BTreeSet<String>,
}

/// Returns the objects of an etcd snapshot or of k3s's SQLite database.
pub fn read_snapshot(
    snapshot: &Path,
    encryption_config: Option<&Path>,
    results: &mut Results,
) -> Result<Source> {
    let read_error = |path: &Path| format!("failed to read {}", path.display());
    let keys = match encryption_config {
        Some(path) => read_keys(path).with_context(|| read_error(path))?,
        None => Keys::default(),
    };
    let stored_values = datastore::read(snapshot).with_context(|| read_error(snapshot))?;

    let mut source = Source::default();
    for (key, value) in stored_values {
        let is_encrypted = value.starts_with(ENCRYPTED_PREFIX);
        match trireme_import::decode(&key, value, &keys) {
            Ok(object) => {
                if is_encrypted {
                    source.encrypted_uids.insert(meta::uid(&object).to_owned());
                }
                source.objects.push(object);
            }
            Err(error) => {
                let name = key.trim_start_matches("/registry/");
                results.add(Outcome::Rejected, name, &error.to_string());
            }
        }
    }

    Ok(source)
}

fn read_keys(path: &Path) -> Result<Keys, trireme_import::Error> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_ENCRYPTION_CONFIG_BYTES)
        .read_to_end(&mut bytes)?;
    Keys::parse(&bytes)
}

/// Returns the objects of a running cluster.
pub async fn read_cluster(client: &mut RestClient<'_>, results: &mut Results) -> Result<Source> {
    let mut objects = Vec::new();
    // Several versions of a group can serve the same objects. The first version that serves a kind is used.
    let mut listed_kinds = BTreeSet::new();

    for version in versions_to_read(client, results).await? {
        let group = version.group();
        let resources = discover(client, &version.api_version).await?;

        for (kind, path) in resources.map_err(unreadable_source)? {
            if !version.includes(&kind) || !listed_kinds.insert((group.to_owned(), kind.clone())) {
                continue;
            }

            let listed = list(client, &path, &mut |mut object| {
                // The items of a built-in kind's list have no type fields.
                object["apiVersion"] = version.api_version.as_str().into();
                object["kind"] = kind.as_str().into();
                objects.push(object);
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

    Ok(Source {
        objects,
        ..Source::default()
    })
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
    // Custom resources are read in their storage version, because the target stores them without conversion.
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

fn unreadable_source(rejection: Rejection) -> anyhow::Error {
    anyhow!("failed to read the source, which needs an administrator's kubeconfig: {rejection}")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
