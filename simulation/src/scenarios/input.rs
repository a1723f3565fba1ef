//! Reads manifests from files or from a live cluster, and the scenario file.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use trireme_client::manifests::{read, read_all};
use trireme_model::kinds::Kinds;
use trireme_model::meta;
use trireme_scenario::{Manifests, SIMULATED_KINDS, Scenario, Source};

use super::Job;
use super::driver::LOAD_LABEL;
use super::rest::Rest;

const MAX_SCENARIO_BYTES: u64 = 1 << 20;
/// These kinds are read from a live cluster only to note that they are not simulated.
const NOTED_KINDS: [&str; 4] = [
    "HorizontalPodAutoscaler",
    "NetworkPolicy",
    "RequestAuthentication",
    "EnvoyFilter",
];
/// The kinds whose objects in `istio-system` apply to the whole mesh.
const MESH_WIDE_KINDS: [&str; 5] = [
    "ConfigMap",
    "PeerAuthentication",
    "AuthorizationPolicy",
    "DestinationRule",
    "Sidecar",
];

pub fn manifests(paths: &[PathBuf], namespace: Option<&str>) -> Result<Manifests> {
    let mut sources = Vec::new();
    for file in read_all(paths)? {
        let (name, bytes) = file?;
        sources.extend(Source::parse(&name, &bytes)?);
    }
    Ok(Manifests::new(sources, namespace)?)
}

pub fn job(file: Option<&Path>, mut manifests: Manifests) -> Result<Job> {
    let scenario = match file {
        Some(file) => Scenario::load(
            &file.to_string_lossy(),
            &read(file, MAX_SCENARIO_BYTES)?,
            &mut manifests,
        ),
        None => Scenario::load("the default scenario", b"{}", &mut manifests),
    }?;
    Ok(Job {
        manifests,
        scenario,
        ..Job::default()
    })
}

/// Returns true if a live object belongs into a snapshot. Running pods do, so that they keep their nodes.
fn is_in_snapshot(object: &Value) -> bool {
    let is_system = ["kube-system", "istio-system"].contains(&meta::namespace(object));
    meta::deletion_timestamp(object).is_none()
        && match meta::kind(object) {
            "ConfigMap" => meta::name(object) == trireme_model::istio::mesh_config::CONFIG_MAP,
            kind if is_system => MESH_WIDE_KINDS.contains(&kind),
            "Node" => super::recorder::is_ready(object),
            "PriorityClass" => !meta::name(object).starts_with("system-"),
            "Service" => (meta::namespace(object), meta::name(object)) != ("default", "kubernetes"),
            // The claim of an ephemeral volume is created again for the simulated pod.
            "PersistentVolumeClaim" => object["metadata"]["ownerReferences"][0]["kind"] != "Pod",
            "ReplicaSet" => object["spec"]["replicas"] != 0,
            "Pod" => {
                object["status"]["phase"] == "Running" && meta::label(object, LOAD_LABEL).is_none()
            }
            _ => true,
        }
}

/// Reads the nodes, and the objects of one namespace or of all. Secrets are not read.
pub async fn snapshot(rest: &Rest, all_namespaces: bool) -> Result<Manifests> {
    let kinds = Kinds::built_in();
    let mut sources = Vec::new();
    let mut notes = Vec::new();
    let own = if all_namespaces {
        String::new()
    } else {
        format!("namespaces/{}/", rest.namespace)
    };
    for name in SIMULATED_KINDS
        .into_iter()
        .chain(NOTED_KINDS)
        .filter(|it| *it != "Job")
    {
        let kind = kinds
            .all()
            .iter()
            .find(|it| it.kind() == name)
            .context(name)?
            .stored();
        let path = |scope: &str| {
            let root = if kind.group().is_empty() {
                "api"
            } else {
                "apis"
            };
            format!("/{root}/{}/{scope}{}", kind.api_version(), kind.plural())
        };
        let mesh_wide = path("namespaces/istio-system/");
        let paths = match name {
            "Namespace" if !all_namespaces => vec![format!("{}/{}", path(""), rest.namespace)],
            "ConfigMap" => vec![mesh_wide],
            _ if !kind.is_namespaced() => vec![path("")],
            _ if MESH_WIDE_KINDS.contains(&name) && !all_namespaces => vec![path(&own), mesh_wide],
            _ => vec![path(&own)],
        };
        for path in paths {
            let (status, body) = rest.get(&path).await?;
            let mut body: Value = serde_json::from_slice(&body).unwrap_or_default();
            let is_optional =
                !["Node", "Namespace", "Pod", "Service", "Deployment"].contains(&name);
            if is_optional && matches!(status.as_u16(), 403 | 404) {
                notes.extend(
                    (status == 403)
                        .then(|| format!("You may not read {path}, so it is not simulated.")),
                );
                continue;
            }
            ensure!(
                status.is_success(),
                "failed to read {path}: {}",
                body["message"].as_str().unwrap_or(status.as_str())
            );
            let items = body
                .get_mut("items")
                .map(|it| serde_json::from_value(it.take()).unwrap_or_default());
            for mut object in items.unwrap_or_else(|| vec![body]) {
                (object["apiVersion"], object["kind"]) = (kind.api_version().into(), name.into());
                sources.extend(is_in_snapshot(&object).then(|| Source {
                    location: "the live cluster".into(),
                    object,
                }));
            }
        }
    }

    let mut manifests = Manifests::new(sources, Some(&rest.namespace))
        .with_context(|| format!("failed to read namespace {}", rest.namespace))?;
    manifests.notes.extend(notes);
    Ok(manifests)
}
