//! The objects under test. A scenario names an object as `NAME` in the main namespace, and as `NAME.NAMESPACE` elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use trireme_model::kinds::Kinds;
use trireme_model::schema::{self, FieldValidation};
use trireme_model::selector::LabelSelector;
use trireme_model::{defaults, meta};

use crate::InputError;

/// The kinds that are simulated, in the order of their creation. Pods precede their owners, which adopt them.
#[rustfmt::skip]
pub const SIMULATED_KINDS: [&str; 25] = [
    "Node", "Namespace", "PriorityClass", "RuntimeClass",
    "ConfigMap", "ServiceAccount", "LimitRange", "PersistentVolumeClaim", "Service",
    "PeerAuthentication", "AuthorizationPolicy", "DestinationRule", "VirtualService", "ServiceEntry", "Sidecar",
    "HTTPRoute", "PodGroup", "PodDisruptionBudget", "Pod", "ReplicaSet", "Deployment", "StatefulSet", "DaemonSet", "Job",
    "ResourceQuota",
];
const WORKLOAD_KINDS: [&str; 3] = ["Deployment", "StatefulSet", "DaemonSet"];
/// Kinds that cannot change the result, because applications are modelled.
const IRRELEVANT_KINDS: [&str; 5] = [
    "Secret",
    "Role",
    "RoleBinding",
    "ClusterRole",
    "ClusterRoleBinding",
];
/// Relating Services to workloads costs the product of their numbers.
const MAX_OBJECTS: usize = 5000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source {
    /// The file and document of the object.
    pub location: String,
    pub object: Value,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifests {
    /// The main namespace, in which the load runs.
    pub namespace: String,
    /// By kind and ID.
    objects: BTreeMap<String, BTreeMap<String, Source>>,
    /// How the simulation departs from the input.
    pub notes: BTreeSet<String>,
}

pub struct Workload<'a> {
    pub id: String,
    pub object: &'a Value,
}

/// The destination of requests.
#[derive(Clone, Debug)]
pub struct Target {
    /// The Service's ID.
    pub service: String,
    pub host: String,
    pub port: u16,
    pub path: String,
}

pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl Workload<'_> {
    /// A DaemonSet counts as one replica.
    pub fn replicas(&self) -> u64 {
        self.object["spec"]["replicas"].as_u64().unwrap_or(1)
    }

    pub fn is_daemon_set(&self) -> bool {
        self.object["kind"] == "DaemonSet"
    }

    /// Returns the sum of the initial delays of the probes that a pod must pass to become ready.
    pub fn probe_delay_seconds(&self) -> u64 {
        ["initContainers", "containers"]
            .iter()
            .flat_map(|it| items(&self.pod_spec()[it]))
            .flat_map(|it| [&it["startupProbe"], &it["readinessProbe"]])
            .filter_map(|it| it["initialDelaySeconds"].as_u64())
            .sum()
    }

    pub(crate) fn pod_spec(&self) -> &Value {
        &self.object["spec"]["template"]["spec"]
    }

    pub(crate) fn has_labels(&self, expected: &Value) -> bool {
        let labels = &self.object["spec"]["template"]["metadata"]["labels"];
        expected
            .as_object()
            .into_iter()
            .flatten()
            .all(|(key, value)| labels[key] == *value)
    }

    fn is_behind(&self, service: &Value) -> bool {
        let selector = &service["spec"]["selector"];
        meta::namespace(service) == meta::namespace(self.object)
            && selector.as_object().is_some_and(|it| !it.is_empty())
            && self.has_labels(selector)
    }
}

impl Source {
    /// Parses the documents of a file, expands lists, and rejects unknown fields in simulated kinds.
    pub fn parse(file: &str, bytes: &[u8]) -> Result<Vec<Source>, InputError> {
        let kinds = Kinds::built_in();
        let mut sources = Vec::new();
        for (number, document) in schema::parse_documents(bytes) {
            let location = format!("{file}, document {number}");
            let error = |message| InputError {
                location: location.clone(),
                message,
            };
            let (object, duplicates) = document.map_err(|it| error(it.message))?;
            let objects = if meta::kind(&object).ends_with("List") {
                items(&object["items"]).to_vec()
            } else {
                vec![object]
            };
            for mut object in objects {
                let version = meta::api_version(&object);
                let kind = meta::kind(&object);
                if kind.is_empty() && file.ends_with("Chart.yaml") {
                    return Err(error(
                        "this is a Helm chart; pipe the output of `helm template` to `-f -`".into(),
                    ));
                }

                if version.is_empty() || kind.is_empty() {
                    return Err(error("apiVersion and kind are required".into()));
                }
                if ["v1", "apps/v1"].contains(&version) && kinds.find_kind(version, kind).is_none()
                {
                    return Err(error(format!("{version} has no kind {kind:?}")));
                }

                if let Some(kind) = kinds
                    .find_kind(version, kind)
                    .filter(|_| SIMULATED_KINDS.contains(&kind))
                {
                    schema::check_parsed(
                        kind,
                        &mut object,
                        duplicates.clone(),
                        FieldValidation::Strict,
                    )
                    .map_err(|it| error(it.message))?;
                }

                sources.push(Source {
                    location: location.clone(),
                    object,
                });
            }
        }
        Ok(sources)
    }
}

/// Removes the fields that a server has set, so that an exported object can be created in another cluster.
fn remove_server_fields(object: &mut Value) {
    let kind = meta::kind(object).to_owned();
    meta::metadata_mut(object).retain(|key, _| {
        ["name", "generateName", "namespace", "labels", "annotations"].contains(&key.as_str())
    });
    let status = meta::map_mut(object).remove("status").unwrap_or_default();
    let allocated: &[&str] = match kind.as_str() {
        "Node" => {
            object["status"] =
                json!({"capacity": status["capacity"], "allocatable": status["allocatable"]});
            &["podCIDR", "podCIDRs"]
        }
        "Service" if object["spec"]["clusterIP"] == "None" => &["ipFamilies", "ipFamilyPolicy"],
        "Service" => &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"],
        "PersistentVolumeClaim" => {
            meta::metadata_mut(object).remove("annotations");
            &["volumeName"]
        }
        "Pod" => &["ephemeralContainers"],
        _ => return,
    };
    meta::map_mut(&mut object["spec"]).retain(|key, _| !allocated.contains(&key.as_str()));
}

impl Manifests {
    /// Without `namespace`, the main namespace is that of the first workload.
    pub fn new(sources: Vec<Source>, namespace: Option<&str>) -> Result<Manifests, InputError> {
        let first = sources
            .iter()
            .find(|it| WORKLOAD_KINDS.contains(&meta::kind(&it.object)));
        let missing = || InputError {
            location: "the input".into(),
            message: "found no Deployment, StatefulSet or DaemonSet".into(),
        };
        let first =
            Some(meta::namespace(&first.ok_or_else(missing)?.object)).filter(|it| !it.is_empty());
        let mut manifests = Manifests {
            namespace: namespace.or(first).unwrap_or("default").into(),
            ..Manifests::default()
        };
        let uses_istio = sources
            .iter()
            .any(|it| meta::api_version(&it.object).contains(".istio.io/"));
        sources
            .into_iter()
            .try_for_each(|it| manifests.add(&it.location, it.object))?;

        let used = manifests
            .in_order()
            .map(|it| meta::namespace(&it.object))
            .chain([&*manifests.namespace]);
        let absent = used.filter(|it| !it.is_empty() && manifests.find("Namespace", it).is_none());
        for name in absent.map(String::from).collect::<BTreeSet<_>>() {
            let mut object =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            if uses_istio && !name.ends_with("-system") {
                meta::set_label(&mut object, "istio-injection", "enabled");
                manifests.notes.insert(format!("Namespace {name} is not in the input. It gets sidecars, because the input has Istio objects."));
            }
            manifests.add("the input", object)?;
        }
        Ok(manifests)
    }

    pub(crate) fn add(&mut self, location: &str, mut object: Value) -> Result<(), InputError> {
        let kinds = Kinds::built_in();
        let name = meta::kind(&object).to_owned();
        let error = |message| {
            Err(InputError {
                location: location.into(),
                message,
            })
        };
        let Some(kind) = kinds
            .find_kind(meta::api_version(&object), &name)
            .filter(|_| SIMULATED_KINDS.contains(&&*name))
        else {
            let note = format!("{name} ({}) is not simulated.", meta::api_version(&object));
            self.notes
                .extend((!IRRELEVANT_KINDS.contains(&&*name)).then_some(note));
            return Ok(());
        };
        remove_server_fields(&mut object);
        match kind.is_namespaced() {
            true if meta::namespace(&object).is_empty() => {
                meta::set_namespace(&mut object, &self.namespace)
            }
            true => {}
            false => meta::clear_namespace(&mut object),
        }

        // Only the configuration of the mesh and the scheduler is read.
        if name == "ConfigMap"
            && !["istio-system", "kube-system"].contains(&meta::namespace(&object))
        {
            return Ok(());
        }

        if name == "PersistentVolumeClaim" {
            self.use_local_storage(&mut object);
        } else if let Some(Value::Array(claims)) = object.pointer_mut("/spec/volumeClaimTemplates")
        {
            claims.iter_mut().for_each(|it| self.use_local_storage(it));
        }

        let pod_spec = if name == "Pod" {
            "/spec"
        } else {
            "/spec/template/spec"
        };
        if let Some(Value::Object(spec)) = object.pointer_mut(pod_spec) {
            self.adapt_pod_spec(spec);
        }
        if name == "Service" {
            defaults::apply(kind, &mut object);
        }

        let id = self.id(&object);
        if self.objects.values().map(BTreeMap::len).sum::<usize>() >= MAX_OBJECTS {
            return error(format!(
                "the input exceeds the limit of {MAX_OBJECTS} simulated objects"
            ));
        }

        if WORKLOAD_KINDS.contains(&&*name)
            && self
                .workload(&id)
                .is_some_and(|it| it.object["kind"] != name)
        {
            return error(format!("two workloads of different kinds are named {id}"));
        }

        // As with `kubectl apply`, the last definition of an object wins.
        self.objects.entry(name).or_default().insert(
            id,
            Source {
                location: location.into(),
                object,
            },
        );
        Ok(())
    }

    /// Removes a pod's dependencies on controllers that do not run in the simulation.
    fn adapt_pod_spec(&mut self, spec: &mut Map<String, Value>) {
        if spec
            .remove("readinessGates")
            .is_some_and(|it| !items(&it).is_empty())
        {
            self.notes.insert("Readiness gates always pass.".into());
        }
        if let Some(Value::Array(volumes)) = spec.get_mut("volumes") {
            volumes
                .iter_mut()
                .filter_map(|it| it.pointer_mut("/ephemeral/volumeClaimTemplate"))
                .for_each(|it| self.use_local_storage(it));
        }
    }

    fn use_local_storage(&mut self, claim: &mut Value) {
        meta::map_mut(&mut claim["spec"]).retain(|key, _| key == "resources");
        claim["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
        self.notes.insert(
            "Every PersistentVolumeClaim gets a local volume, which ties its pods to one node."
                .into(),
        );
    }

    pub fn id_in(&self, namespace: &str, name: &str) -> String {
        if namespace.is_empty() || namespace == self.namespace {
            name.into()
        } else {
            format!("{name}.{namespace}")
        }
    }

    pub fn id(&self, object: &Value) -> String {
        self.id_in(
            meta::namespace(object),
            Some(meta::name(object))
                .filter(|it| !it.is_empty())
                .unwrap_or(meta::generate_name(object)),
        )
    }

    /// Returns the ID of the Service that a host name means in `namespace`.
    pub fn id_of_host(&self, host: &str, namespace: &str) -> String {
        let mut parts = host.split('.');
        let name = parts.next().unwrap_or_default();
        self.id_in(parts.next().unwrap_or(namespace), name)
    }

    pub fn in_order(&self) -> impl Iterator<Item = &Source> {
        SIMULATED_KINDS
            .iter()
            .filter_map(|kind| self.objects.get(*kind))
            .flat_map(BTreeMap::values)
    }

    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Value> + use<'_> {
        self.objects
            .get(kind)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(|it| &it.object)
    }

    pub fn find(&self, kind: &str, id: &str) -> Option<&Source> {
        self.objects.get(kind)?.get(id)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Value> {
        self.of_kind("Node")
    }

    pub fn workloads(&self) -> impl Iterator<Item = Workload<'_>> {
        WORKLOAD_KINDS
            .iter()
            .flat_map(|kind| self.of_kind(kind))
            .map(|object| Workload {
                id: self.id(object),
                object,
            })
    }

    pub fn workload(&self, id: &str) -> Option<Workload<'_>> {
        let source = WORKLOAD_KINDS.iter().find_map(|kind| self.find(kind, id))?;
        Some(Workload {
            id: id.into(),
            object: &source.object,
        })
    }

    /// Returns the ID of the workload that a pod belongs to. Among overlapping selectors, the pod's name decides.
    pub fn workload_of(&self, pod: &Value) -> Option<String> {
        let owners = self.workloads().filter(|it| {
            meta::namespace(it.object) == meta::namespace(pod)
                && LabelSelector::from_json(&it.object["spec"]["selector"])
                    .is_ok_and(|it| it.matches_object(pod))
        });
        Some(
            owners
                .max_by_key(|it| {
                    (
                        meta::name(pod).starts_with(meta::name(it.object)),
                        it.id.len(),
                    )
                })?
                .id,
        )
    }

    /// Returns the workloads that a Service selects.
    pub(crate) fn behind(&self, service: &str) -> Vec<Workload<'_>> {
        let service = self.find("Service", service);
        self.workloads()
            .filter(|it| service.is_some_and(|service| it.is_behind(&service.object)))
            .collect()
    }

    /// Returns the container port to which a workload's first Service sends requests.
    pub fn port_of(&self, workload: &Workload) -> Option<u64> {
        let target = &self.of_kind("Service").find(|it| workload.is_behind(it))?["spec"]["ports"]
            [0]["targetPort"];
        let mut ports = items(&workload.pod_spec()["containers"])
            .iter()
            .flat_map(|it| items(&it["ports"]));
        target
            .as_u64()
            .or_else(|| ports.find(|it| it["name"] == *target)?["containerPort"].as_u64())
    }

    /// Resolves `SERVICE[:PORT][/PATH]`. The default port is the Service's first TCP port.
    pub fn target(&self, text: &str) -> Result<Target, String> {
        let (authority, path) = text.split_once('/').unwrap_or((text, ""));
        let (id, port) = authority.split_once(':').unwrap_or((authority, ""));
        let Some(Source { object, .. }) = self.find("Service", id) else {
            let known: Vec<_> = self.of_kind("Service").map(|it| self.id(it)).collect();
            return Err(format!(
                "{id:?} is not a Service; expected one of: {:.300}",
                known.join(", ")
            ));
        };
        if !path
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"-._~/?&=%+,:;@".contains(&it))
        {
            return Err("the path must be URL-encoded".into());
        }
        let mut ports = items(&object["spec"]["ports"])
            .iter()
            .filter(|it| it["protocol"] == "TCP")
            .filter_map(|it| it["port"].as_u64());
        let port = ports
            .find(|it| port.is_empty() || it.to_string() == port)
            .ok_or_else(|| format!("Service {id} has no TCP port {port}"))?;
        Ok(Target {
            service: id.into(),
            host: format!("{}.{}", meta::name(object), meta::namespace(object)),
            port: port as u16,
            path: format!("/{path}"),
        })
    }
}
