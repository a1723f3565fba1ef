//! Reads the objects of a live cluster as the manifests of a simulation.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use http::StatusCode;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::Value;
use trireme_model::istio::mesh_config;
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::{meta, volumes};
use trireme_scenario::{MESH_NAMESPACE, Manifests, Profile, SIMULATED_KINDS, Source};

use super::api::{decode, is_ready};
use super::load::LOAD_LABEL;
use super::output::warn;
use super::pods;
use super::rest::{RestClient, error_message};
use super::workload_status::WorkloadStatus;

const SYSTEM_NAMESPACES: [&str; 2] = ["kube-system", MESH_NAMESPACE];
/// Kinds without which a simulation is meaningless. A failure to read any other kind is tolerated.
const REQUIRED_KINDS: [&str; 5] = ["Node", "Namespace", "Pod", "Service", "Deployment"];
/// Kinds that are read only to note that they are not simulated.
const NOTED_KINDS: [&str; 2] = ["RequestAuthentication", "EnvoyFilter"];
/// The kinds whose objects in the mesh's root namespace apply to the whole mesh.
const MESH_WIDE_KINDS: [&str; 5] = [
    "ConfigMap",
    "PeerAuthentication",
    "AuthorizationPolicy",
    "DestinationRule",
    "Sidecar",
];

/// The namespaces that a snapshot covers.
#[derive(Clone, Copy, PartialEq)]
pub enum Scope {
    /// The client's namespace, and the mesh-wide configuration.
    OneNamespace,
    /// All namespaces. Of the system namespaces, only the mesh-wide configuration is kept.
    AllNamespaces,
}

/// Reads the nodes, and the objects in `scope`. Secrets are not read.
pub async fn read(rest: &RestClient, scope: Scope) -> Result<Manifests> {
    let kinds = Kinds::built_in();
    let mut snapshot = Snapshot::default();
    let kind_names = SIMULATED_KINDS.into_iter().chain(NOTED_KINDS);
    for name in kind_names.filter(|name| *name != "Job") {
        let kind = kinds
            .all()
            .iter()
            .find(|kind| match (kind.kind(), kind.group()) {
                ("Gateway", group @ "networking.istio.io") => name == format!("Gateway.{group}"),
                (kind, _) => kind == name,
            })
            .context(name)?
            .stored();
        for path in request_paths(&kind, &rest.namespace, scope) {
            snapshot.add(rest, &kind, &path).await?;
        }
    }

    snapshot.remove_unused_volumes();

    let broken_workloads = snapshot.workloads_without_ready_pods();
    let mut manifests = Manifests::new(snapshot.sources, Some(&rest.namespace))
        .with_context(|| format!("failed to read namespace {}", rest.namespace))?;
    for path in snapshot.forbidden_paths {
        manifests.assume(
            &path,
            &format!("You may not read {path}, so it is not simulated."),
            "Use an account that may list it.",
        );
    }
    for name in broken_workloads {
        let explanation = format!(
            "{name} has no ready pod on the cluster, but its simulated pods are assumed to work."
        );
        warn(explanation.clone());
        manifests.assume(&name, &explanation, "Repair it first.");
    }
    let is_trireme = manifests
        .nodes()
        .any(|node| meta::annotation(node, volumes::DIRECTORY).is_some());
    manifests.snapshot_of = Some(if is_trireme {
        Profile::Trireme
    } else {
        Profile::Kubernetes
    });
    Ok(manifests)
}

/// Returns the API paths from which the objects of a kind are read.
fn request_paths(kind: &Kind, namespace: &str, scope: Scope) -> Vec<String> {
    let prefix = match kind.group() {
        "" => format!("/api/{}", kind.api_version()),
        _ => format!("/apis/{}", kind.api_version()),
    };
    let cluster_wide = format!("{prefix}/{}", kind.plural());
    let in_namespace = |name: &str| format!("{prefix}/namespaces/{name}/{}", kind.plural());

    let name = kind.kind();
    match name {
        "ConfigMap" => vec![in_namespace(MESH_NAMESPACE)],
        _ if scope == Scope::AllNamespaces => vec![cluster_wide],
        "Namespace" => vec![format!("{cluster_wide}/{namespace}")],
        _ if !kind.is_namespaced() => vec![cluster_wide],
        _ if MESH_WIDE_KINDS.contains(&name) => {
            vec![in_namespace(namespace), in_namespace(MESH_NAMESPACE)]
        }
        _ => vec![in_namespace(namespace)],
    }
}

#[derive(Default)]
struct Snapshot {
    sources: Vec<Source>,
    forbidden_paths: Vec<String>,
}

impl Snapshot {
    fn workloads_without_ready_pods(&self) -> Vec<String> {
        let is_broken = |object: &&Value| {
            WorkloadStatus::of(object).is_some_and(|status| status.desired > 0 && status.ready == 0)
        };
        let objects = self.sources.iter().map(|source| &source.object);
        objects
            .filter(is_broken)
            .map(|object| format!("{}/{}", meta::namespace(object), meta::name(object)))
            .collect()
    }

    /// Removes the volumes of the claims that the snapshot does not have.
    fn remove_unused_volumes(&mut self) {
        let bound: BTreeSet<String> = self
            .sources
            .iter()
            .filter_map(|source| decode::<PersistentVolumeClaim>(&source.object))
            .filter_map(|claim| claim.spec?.volume_name)
            .collect();
        self.sources.retain(|source| {
            meta::kind(&source.object) != "PersistentVolume"
                || bound.contains(meta::name(&source.object))
        });
    }

    /// Adds the object or the list at `path`.
    async fn add(&mut self, rest: &RestClient, kind: &Kind, path: &str) -> Result<()> {
        let response = rest.get(path).await?;
        let status = response.status;
        if !REQUIRED_KINDS.contains(&kind.kind()) {
            if status == StatusCode::FORBIDDEN {
                self.forbidden_paths.push(path.into());
                return Ok(());
            }
            if status == StatusCode::NOT_FOUND {
                return Ok(());
            }
        }
        ensure!(
            status.is_success(),
            "failed to read {path}: {}",
            error_message(&response)
        );

        for mut object in into_objects(response.json_or_null()) {
            // The items of a list have no type of their own.
            object["apiVersion"] = kind.api_version().into();
            object["kind"] = kind.kind().into();
            if is_simulated(&object) {
                let location = "the live cluster".into();
                self.sources.push(Source {
                    location,
                    object,
                    origin: None,
                });
            }
        }
        Ok(())
    }
}

/// Returns the items of a list, or else the response itself.
fn into_objects(mut response: Value) -> Vec<Value> {
    match response.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) => items,
        Some(_) => Vec::new(),
        None => vec![response],
    }
}

/// Returns true if a live object belongs in a snapshot.
fn is_simulated(object: &Value) -> bool {
    if meta::deletion_timestamp(object).is_some() {
        return false;
    }

    let name = meta::name(object);
    let namespace = meta::namespace(object);
    match meta::kind(object) {
        "ConfigMap" => name == mesh_config::CONFIG_MAP,
        kind if SYSTEM_NAMESPACES.contains(&namespace) => MESH_WIDE_KINDS.contains(&kind),
        "Node" => is_ready(object),
        "PriorityClass" => !name.starts_with("system-"),
        "Service" => namespace != "default" || name != "kubernetes",
        // The claim of an ephemeral volume is created again for the simulated pod.
        "PersistentVolumeClaim" => {
            let claim: PersistentVolumeClaim = decode(object).unwrap_or_default();
            let owners = claim.metadata.owner_references.unwrap_or_default();
            owners.first().is_none_or(|owner| owner.kind != "Pod")
        }
        "ReplicaSet" => decode::<ReplicaSet>(object).and_then(|set| set.spec?.replicas) != Some(0),
        // Running pods are included, so that they keep their nodes.
        "Pod" => {
            let pod: Pod = decode(object).unwrap_or_default();
            pods::phase(&pod) == Some("Running") && pods::label(&pod, LOAD_LABEL).is_none()
        }
        _ => true,
    }
}
