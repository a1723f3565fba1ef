//! The objects under test.
//!
//! A scenario refers to an object by its *ID*: `NAME` in the main namespace, and `NAME.NAMESPACE` elsewhere.

mod adapt;
mod container;
mod decoded;
mod relations;
mod routes;
mod service;
mod source;
mod storage;
mod webhook;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trireme_model::kinds::Kinds;
use trireme_model::meta;
use trireme_rules::defaults;

use crate::Rule;
use crate::error::{InputError, Problem};
use crate::finding::{Finding, StaticFindings, describe};
use crate::target::{self, Target, TargetError};
pub(crate) use container::{Container, command_of};
pub use container::{hook_time, resolve_port, sleep_time};
pub use decoded::WEBHOOK_KINDS;
pub(crate) use decoded::{
    Autoscaler, Budget, Claim, Decoded, DestinationRule, HttpRoute, NetworkPolicy, Service,
    VirtualService, is_empty,
};
use decoded::{Entry, unsigned};
pub(crate) use relations::{Direction, MeshPolicy};
pub use relations::{INJECT_LABEL, MESH_NAMESPACE};
pub(crate) use routes::{Backend, BackendPort, Route, RouteRule};
pub use routes::{EntryPoint, GATEWAY_SERVICE};
pub(crate) use service::{is_tcp, target_port};
pub(crate) use source::ISTIO_GATEWAY;
pub use source::{SIMULATED_KINDS, Source};
pub(crate) use storage::stand_in_claim;
pub use storage::{VolumeTopology, is_shared_claim};
pub(crate) use webhook::Webhook;
use workload::{BATCH_KINDS, WORKLOAD_KINDS};
pub(crate) use workload::{Controller, Labels, Toleration, parse_selector};
pub use workload::{Workload, pod_spec_pointer};

/// Kinds that are skipped without a note. They cannot change the result, because applications are modelled.
const IRRELEVANT_KINDS: [&str; 13] = [
    "ConfigMap",
    "CustomResourceDefinition",
    "IngressClass",
    "GatewayClass",
    "ServiceMonitor",
    "PodMonitor",
    "PrometheusRule",
    "Telemetry",
    "Secret",
    "Role",
    "RoleBinding",
    "ClusterRole",
    "ClusterRoleBinding",
];
/// The namespaces whose ConfigMaps are kept. Only the mesh and the scheduler read their configuration.
const CONFIG_NAMESPACES: [&str; 2] = ["istio-system", "kube-system"];
/// Relating Services to workloads costs the product of their numbers.
const MAX_OBJECTS: usize = 5000;
/// The location of errors and objects that belong to no single file.
const WHOLE_INPUT: &str = "the input";

/// The simulated objects of an application, adapted to the simulated cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifests {
    /// The main namespace, in which the load generators run.
    pub namespace: String,
    /// The objects by kind and ID.
    objects: BTreeMap<String, BTreeMap<String, Entry>>,
    /// The URLs on which routes expose Services.
    pub entry_points: BTreeMap<String, EntryPoint>,
    /// The `spec.replicas` that the manifest of an autoscaled workload sets, by ID. Each rollout applies it again.
    pub written_replicas: BTreeMap<String, u64>,
    /// Set if the objects are a snapshot of a live cluster of this type.
    pub snapshot_of: Option<crate::Profile>,
    /// Notes for the report that do not affect a verdict.
    pub notes: BTreeSet<String>,
    /// The objects that are not simulated, by their name in findings. Secrets have only their keys.
    #[serde(skip)]
    skipped: BTreeMap<String, Source>,
    #[serde(skip)]
    pub(crate) findings: StaticFindings,
}

impl Manifests {
    /// Collects the simulated objects among `sources`, and adds the Namespaces that they need. The main namespace is
    /// `namespace`, or by default that of the first workload.
    pub fn new(sources: Vec<Source>, namespace: Option<&str>) -> Result<Manifests, InputError> {
        let first_workload = sources
            .iter()
            .find(|source| WORKLOAD_KINDS.contains(&meta::kind(&source.object)))
            .ok_or_else(|| InputError::new(WHOLE_INPUT, Problem::NoWorkload))?;
        let namespace =
            namespace.unwrap_or_else(|| match meta::namespace(&first_workload.object) {
                "" => "default",
                namespace => namespace,
            });
        let uses_istio = sources
            .iter()
            .any(|source| meta::api_version(&source.object).contains(".istio.io/"));

        let mut manifests = Manifests {
            namespace: namespace.into(),
            ..Manifests::default()
        };
        for source in sources {
            manifests.add(source)?;
        }
        manifests.add_missing_namespaces(uses_istio)?;
        manifests.adapt_storage()?;
        manifests.entry_points = manifests.find_entry_points();
        Ok(manifests)
    }

    fn add_missing_namespaces(&mut self, uses_istio: bool) -> Result<(), InputError> {
        let missing: BTreeSet<String> = self
            .in_creation_order()
            .map(|source| meta::namespace(&source.object))
            .chain([self.namespace.as_str()])
            .filter(|name| !name.is_empty() && self.find("Namespace", name).is_none())
            .map(String::from)
            .collect();

        for name in missing {
            let mut namespace =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            if uses_istio && !name.ends_with("-system") {
                meta::set_label(&mut namespace, "istio-injection", "enabled");
                self.findings
                    .assumption(&namespace, "metadata.labels")
                    .because(format!("Namespace {name} is not in the input. It gets sidecars, because the input has Istio objects."))
                    .suggest("Add the Namespace to the input.");
            }
            self.add_stand_in(namespace)?;
        }
        Ok(())
    }

    /// Adds an object that the input lacks.
    pub(crate) fn add_stand_in(&mut self, object: Value) -> Result<(), InputError> {
        self.add(Source {
            location: WHOLE_INPUT.into(),
            object,
            origin: None,
        })
    }

    /// Replaces the manifest of an existing object.
    pub(crate) fn replace(&mut self, object: Value) -> Result<(), InputError> {
        let id = self.id(&object);
        let of_kind = self.objects.get_mut(source::kind_key(&object));
        if let Some(entry) = of_kind.and_then(|objects| objects.get_mut(&id))
            && entry.source.object != object
        {
            *entry = Entry::try_from(Source {
                object,
                ..entry.source.clone()
            })?;
        }
        Ok(())
    }

    /// Adapts and adds an object, or skips it if it is not simulated.
    fn add(&mut self, mut source: Source) -> Result<(), InputError> {
        let object = &mut source.object;
        if is_other_helm_hook(object) {
            return Ok(());
        }

        let kinds = Kinds::built_in();
        let kind = kinds.find_kind(meta::api_version(object), meta::kind(object));
        if kind.is_some_and(|kind| !kind.is_namespaced()) {
            meta::clear_namespace(object);
        } else if meta::namespace(object).is_empty() {
            meta::set_namespace(object, &self.namespace);
        }

        // As with `kubectl apply`, the last definition of an object wins.
        let name = describe(object);
        let key = source::kind_key(object).to_owned();
        if self.find(&key, &self.id(object)).is_some() {
            self.findings.0.retain(|finding| finding.object != name);
        }

        let is_simulated = SIMULATED_KINDS.contains(&key.as_str())
            && (key != "ConfigMap" || CONFIG_NAMESPACES.contains(&meta::namespace(object)))
            && (key != "Ingress" || meta::api_version(object).ends_with("/v1"));
        let Some(kind) = kind.filter(|_| is_simulated) else {
            self.skip(source);
            return Ok(());
        };

        adapt::remove_server_fields(object);
        if !adapt::remove_external_dependencies(object, &mut self.findings) {
            self.skipped.insert(name, source);
            return Ok(());
        }
        if matches!(key.as_str(), "Service" | "NetworkPolicy") {
            defaults::apply(kind, object);
        }

        let id = self.id(object);
        self.check_insertion(&key, &id)
            .map_err(|problem| InputError::new(&source.location, problem))?;
        let entry = Entry::try_from(source)?;
        self.objects.entry(key).or_default().insert(id, entry);
        Ok(())
    }

    fn skip(&mut self, mut source: Source) {
        let object = &mut source.object;
        let kind = meta::kind(object);
        let api_version = meta::api_version(object);
        if source::has_removed_api_version(object) {
            self.findings
                .mistake(Rule::RemovedApi, object, "apiVersion")
                .because(format!(
                    "Neither Kubernetes nor Trireme serves {api_version}."
                ))
                .suggest("Use the stable version.");
        } else if !IRRELEVANT_KINDS.contains(&kind) {
            self.findings
                .assumption(object, "kind")
                .because(format!("{kind} ({api_version}) is not simulated."))
                .suggest("Test its effect on a cluster.");
        } else if kind == "Secret" {
            adapt::remove_secret_values(object);
        }
        self.skipped.insert(describe(object), source);
    }

    fn check_insertion(&self, kind: &str, id: &str) -> Result<(), Problem> {
        let count: usize = self.objects.values().map(BTreeMap::len).sum();
        if count >= MAX_OBJECTS {
            return Err(Problem::TooManyObjects { limit: MAX_OBJECTS });
        }

        if WORKLOAD_KINDS.contains(&kind)
            && let Some(existing) = self.workload(id)
            && meta::kind(existing.object) != kind
        {
            return Err(Problem::AmbiguousWorkload { id: id.into() });
        }
        Ok(())
    }

    /// Returns the ID of an object. An object without a name is identified by its `generateName`.
    pub fn id(&self, object: &Value) -> String {
        let name = match meta::name(object) {
            "" => meta::generate_name(object),
            name => name,
        };
        self.id_in(meta::namespace(object), name)
    }

    /// Returns the ID of the Service that a client in `namespace` reaches under a host name.
    pub(crate) fn id_of_host(&self, host: &str, namespace: &str) -> String {
        let mut labels = host.split('.');
        let name = labels.next().unwrap_or_default();
        let namespace = labels.next().unwrap_or(namespace);
        self.id_in(namespace, name)
    }

    /// Returns the ID of the object with this namespace and name.
    pub fn id_in(&self, namespace: &str, name: &str) -> String {
        if namespace.is_empty() || namespace == self.namespace {
            name.into()
        } else {
            format!("{name}.{namespace}")
        }
    }

    /// Returns all objects in the order of [`SIMULATED_KINDS`].
    pub fn in_creation_order(&self) -> impl Iterator<Item = &Source> {
        SIMULATED_KINDS
            .iter()
            .flat_map(|kind| self.entries(kind))
            .map(|entry| &entry.source)
    }

    fn entries(&self, kind: &str) -> impl Iterator<Item = &Entry> + use<'_> {
        self.objects
            .get(kind)
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    /// Returns the objects of a kind, ordered by ID.
    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Value> + use<'_> {
        self.entries(kind).map(|entry| &entry.source.object)
    }

    /// Returns the object with this kind and ID.
    pub fn find(&self, kind: &str, id: &str) -> Option<&Source> {
        Some(&self.objects.get(kind)?.get(id)?.source)
    }

    /// Returns the manifest of the object with this kind and ID.
    pub fn object(&self, kind: &str, id: &str) -> Option<&Value> {
        self.find(kind, id).map(|source| &source.object)
    }

    /// Like [`Manifests::object`], but ignores the stand-ins for objects that the input lacks.
    pub(crate) fn input_object(&self, kind: &str, id: &str) -> Option<&Value> {
        let source = self.find(kind, id)?;
        (source.location != WHOLE_INPUT).then_some(&source.object)
    }

    /// Returns a ConfigMap, or a Secret without its values.
    pub(crate) fn config(&self, kind: &str, namespace: &str, name: &str) -> Option<&Value> {
        let skipped = self.skipped.get(&format!("{kind} {namespace}/{name}"));
        skipped
            .map(|source| &source.object)
            .or_else(|| self.object(kind, &self.id_in(namespace, name)))
    }

    /// Returns true if the input has an object for which an operator may create pods, Services or configuration.
    pub(crate) fn has_custom_resources(&self) -> bool {
        self.skipped.values().any(|source| {
            let kind = meta::kind(&source.object);
            !IRRELEVANT_KINDS.contains(&kind)
                && Kinds::built_in()
                    .find_kind(meta::api_version(&source.object), kind)
                    .is_none()
        })
    }

    /// Returns the pod templates of the controllers that are not simulated, such as ReplicationControllers.
    pub(crate) fn skipped_templates(&self, namespace: &str) -> impl Iterator<Item = &Value> {
        self.skipped
            .values()
            .filter(move |source| meta::namespace(&source.object) == namespace)
            .filter_map(|source| source.object.pointer("/spec/template"))
    }

    fn skipped_kinds(&self) -> impl Iterator<Item = &str> {
        self.skipped
            .values()
            .map(|source| meta::kind(&source.object))
    }

    /// Returns true if the input installs an operator.
    pub(crate) fn has_crds(&self) -> bool {
        self.skipped_kinds()
            .any(|kind| kind == "CustomResourceDefinition")
    }

    /// Returns true if a policy that is not simulated, such as Cilium's or Calico's, may allow further connections.
    pub(crate) fn has_plugin_policies(&self) -> bool {
        self.skipped_kinds()
            .any(|kind| kind.ends_with("NetworkPolicy"))
    }

    /// Sets the location, file and line of each finding.
    pub(crate) fn locate<'a>(&self, findings: impl Iterator<Item = &'a mut Finding>) {
        let all = self.in_creation_order().chain(self.skipped.values());
        let sources: BTreeMap<String, &Source> = all
            .map(|source| (describe(&source.object), source))
            .collect();
        for finding in findings {
            let source = sources.get(&finding.object);
            finding.location = source.map_or(WHOLE_INPUT, |source| &source.location).into();
            if let Some(origin) = source.and_then(|source| source.origin.as_ref()) {
                finding.file = Some(origin.file.clone());
                finding.line = Some(origin.line_of(&finding.field));
            }
        }
    }

    /// Records an assumption that concerns no single object. `topic` identifies it in suppressions.
    pub fn assume(&mut self, topic: &str, explanation: &str, suggestion: &str) {
        let namespace = json!({"kind": "Namespace", "metadata": {"name": self.namespace}});
        self.findings
            .assumption(&namespace, topic)
            .because(explanation)
            .suggest(suggestion);
    }

    /// Returns a Namespace. The main one and those of all objects exist; any other is `Null`.
    pub(crate) fn namespace_object(&self, name: &str) -> &Value {
        self.object("Namespace", name).unwrap_or(&Value::Null)
    }

    /// Returns the Nodes, ordered by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Value> {
        self.of_kind("Node")
    }

    /// Returns the Deployments, StatefulSets and DaemonSets.
    pub fn workloads(&self) -> impl Iterator<Item = Workload<'_>> {
        self.workloads_of(&WORKLOAD_KINDS)
    }

    /// Returns the workloads in a namespace.
    pub(crate) fn workloads_in(&self, namespace: &str) -> impl Iterator<Item = Workload<'_>> {
        self.workloads()
            .filter(move |workload| workload.namespace() == namespace)
    }

    /// Returns the workloads, Jobs and CronJobs. The IDs of the latter two start with `job/` and `cronjob/`.
    pub fn pod_owners(&self) -> impl Iterator<Item = Workload<'_>> {
        self.workloads().chain(self.workloads_of(&BATCH_KINDS))
    }

    /// Returns the workload, Job or CronJob with this ID.
    pub fn pod_owner(&self, id: &str) -> Option<Workload<'_>> {
        self.workload(id)
            .or_else(|| self.workloads_of(&BATCH_KINDS).find(|owner| owner.id == id))
    }

    pub(crate) fn workloads_of(
        &self,
        kinds: &'static [&str],
    ) -> impl Iterator<Item = Workload<'_>> {
        kinds
            .iter()
            .flat_map(|kind| self.entries(kind))
            .filter_map(|entry| self.as_workload(entry))
    }

    fn as_workload<'a>(&self, entry: &'a Entry) -> Option<Workload<'a>> {
        let Decoded { object, spec } = entry.decoded()?;
        let id = self.id_of_owner(object);
        Some(Workload { id, object, spec })
    }

    fn id_of_owner(&self, object: &Value) -> String {
        match meta::kind(object) {
            kind if BATCH_KINDS.contains(&kind) => {
                format!("{}/{}", kind.to_lowercase(), self.id(object))
            }
            _ => self.id(object),
        }
    }

    /// Returns the workload with this ID.
    pub fn workload(&self, id: &str) -> Option<Workload<'_>> {
        let entry = WORKLOAD_KINDS
            .iter()
            .find_map(|kind| self.objects.get(*kind)?.get(id))?;
        self.as_workload(entry)
    }

    /// Returns the ID of the workload, Job or CronJob of a pod. If several selectors match, prefers the workload with the
    /// longest name that is a prefix of the pod's name.
    pub fn workload_of(&self, pod: &Value) -> Option<String> {
        if let Some(job) = meta::label(pod, "batch.kubernetes.io/job-name") {
            return self.owner_id("Job", meta::namespace(pod), job);
        }
        let owner = self
            .workloads()
            .filter(|workload| workload.selects(pod))
            .max_by_key(|workload| {
                let is_prefix = meta::name(pod).starts_with(meta::name(workload.object));
                (is_prefix, workload.id.len())
            })?;
        Some(owner.id)
    }

    /// Returns the ID of the pod owner that has this kind and name, or that has generated such a ReplicaSet or Job.
    pub fn owner_id(&self, kind: &str, namespace: &str, name: &str) -> Option<String> {
        let parent_name = name
            .rsplit_once('-')
            .map_or(name, |(prefix, _suffix)| prefix);
        let find = |kind, name| self.object(kind, &self.id_in(namespace, name));
        let object = match kind {
            "ReplicaSet" => find("Deployment", parent_name),
            "Job" => find(kind, name).or_else(|| find("CronJob", parent_name)),
            _ => find(kind, name),
        };
        Some(self.id_of_owner(object?))
    }

    /// Returns the workloads whose pods the Service with this ID selects, or to which the entry point with this URL leads.
    pub fn workloads_behind(&self, service: &str) -> Vec<Workload<'_>> {
        if let Some(entry) = self.entry_point(service) {
            return entry
                .services
                .iter()
                .flat_map(|service| self.workloads_behind(service))
                .collect();
        }
        let Some(service) = self.get(service) else {
            return Vec::new();
        };
        self.workloads()
            .filter(|workload| workload.is_behind(service))
            .collect()
    }

    /// Returns the container port to which a workload's first Service sends requests.
    pub fn port_of(&self, workload: &Workload) -> Option<u64> {
        let service = self.all().find(|service| workload.is_behind(*service))?;
        let port = match service.ports().first() {
            Some(port) => target_port(port),
            // The clients of a Service without ports are assumed to use the first unnamed one of the pods.
            None => {
                let unnamed = workload.declared_ports().find(|port| port.name.is_none())?;
                IntOrString::Int(unnamed.container_port)
            }
        };
        workload.resolve_port(&port).map(u64::from)
    }

    /// Resolves `SERVICE[:PORT][/PATH]` or the URL of an entry point. The default port is the Service's first TCP port.
    pub fn target(&self, destination: &str) -> Result<Target, TargetError> {
        if destination.starts_with(routes::URL_SCHEME) {
            return self.gateway_target(destination);
        }
        let (authority, path) = destination.split_once('/').unwrap_or((destination, ""));
        let (id, requested_port) = authority.split_once(':').unwrap_or((authority, ""));

        let Some(service): Option<Service> = self.get(id) else {
            return Err(TargetError::UnknownService {
                service: id.into(),
                known: self
                    .of_kind("Service")
                    .map(|service| self.id(service))
                    .collect(),
            });
        };
        if !target::is_url_encoded(path) {
            return Err(TargetError::UnencodedPath);
        }
        let port = service
            .ports()
            .iter()
            .filter(|port| is_tcp(&port.protocol))
            .map(|port| port.port)
            .find(|port| requested_port.is_empty() || port.to_string() == requested_port)
            .ok_or_else(|| TargetError::UnknownPort {
                service: id.into(),
                port: requested_port.into(),
            })?;

        Ok(Target {
            service: id.into(),
            route_host: None,
            host: format!("{}.{}", meta::name(service.object), service.namespace()),
            port: port as u16,
            path: format!("/{path}"),
        })
    }
}

/// Returns true for a hook that Helm does not create in an installation or an upgrade, such as a test.
fn is_other_helm_hook(object: &Value) -> bool {
    let events = meta::annotation(object, "helm.sh/hook").unwrap_or_default();
    !events.is_empty() && !events.contains("install") && !events.contains("upgrade")
}
