//! The objects under test.
//!
//! A scenario refers to an object by its *ID*: `NAME` in the main namespace, and `NAME.NAMESPACE` elsewhere.

mod adapt;
mod source;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trireme_model::kinds::Kinds;
use trireme_model::meta;
use trireme_rules::defaults;

use crate::error::{InputError, Problem};
use crate::target::{self, Target, TargetError};
pub use source::{SIMULATED_KINDS, Source};
use workload::WORKLOAD_KINDS;
pub use workload::Workload;

/// Kinds that are skipped without a note. They cannot change the result, because applications are modelled.
const IRRELEVANT_KINDS: [&str; 5] = [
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
    objects: BTreeMap<String, BTreeMap<String, Source>>,
    /// Notes for the report on how the simulation departs from the input.
    pub notes: BTreeSet<String>,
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
            manifests.add(&source.location, source.object)?;
        }
        manifests.add_missing_namespaces(uses_istio)?;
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
                self.notes.insert(format!(
                    "Namespace {name} is not in the input. It gets sidecars, because the input has Istio objects."
                ));
            }
            self.add(WHOLE_INPUT, namespace)?;
        }
        Ok(())
    }

    /// Adapts and adds an object, or skips it if it is not simulated.
    pub(crate) fn add(&mut self, location: &str, mut object: Value) -> Result<(), InputError> {
        let kinds = Kinds::built_in();
        let kind_name = meta::kind(&object).to_owned();
        let simulated_kind = kinds
            .find_kind(meta::api_version(&object), &kind_name)
            .filter(|_| SIMULATED_KINDS.contains(&kind_name.as_str()));
        let Some(kind) = simulated_kind else {
            self.note_not_simulated(&object);
            return Ok(());
        };

        adapt::remove_server_fields(&mut object);
        if !kind.is_namespaced() {
            meta::clear_namespace(&mut object);
        } else if meta::namespace(&object).is_empty() {
            meta::set_namespace(&mut object, &self.namespace);
        }
        if kind_name == "ConfigMap" && !CONFIG_NAMESPACES.contains(&meta::namespace(&object)) {
            return Ok(());
        }

        adapt::remove_external_dependencies(&mut object, &mut self.notes);
        if kind_name == "Service" {
            defaults::apply(kind, &mut object);
        }

        let id = self.id(&object);
        self.check_insertion(&kind_name, &id)
            .map_err(|problem| InputError::new(location, problem))?;

        // As with `kubectl apply`, the last definition of an object wins.
        let source = Source {
            location: location.into(),
            object,
        };
        self.objects
            .entry(kind_name)
            .or_default()
            .insert(id, source);
        Ok(())
    }

    fn note_not_simulated(&mut self, object: &Value) {
        let kind = meta::kind(object);
        if !IRRELEVANT_KINDS.contains(&kind) {
            let api_version = meta::api_version(object);
            self.notes
                .insert(format!("{kind} ({api_version}) is not simulated."));
        }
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

    fn id_in(&self, namespace: &str, name: &str) -> String {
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
            .filter_map(|kind| self.objects.get(*kind))
            .flat_map(BTreeMap::values)
    }

    /// Returns the objects of a kind, ordered by ID.
    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Value> + use<'_> {
        self.objects
            .get(kind)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(|source| &source.object)
    }

    /// Returns the object with this kind and ID.
    pub fn find(&self, kind: &str, id: &str) -> Option<&Source> {
        self.objects.get(kind)?.get(id)
    }

    /// Returns the Nodes, ordered by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Value> {
        self.of_kind("Node")
    }

    /// Returns the Deployments, StatefulSets and DaemonSets.
    pub fn workloads(&self) -> impl Iterator<Item = Workload<'_>> {
        WORKLOAD_KINDS
            .iter()
            .flat_map(|kind| self.of_kind(kind))
            .map(|object| Workload {
                id: self.id(object),
                object,
            })
    }

    /// Returns the workload with this ID.
    pub fn workload(&self, id: &str) -> Option<Workload<'_>> {
        let source = WORKLOAD_KINDS.iter().find_map(|kind| self.find(kind, id))?;
        Some(Workload {
            id: id.into(),
            object: &source.object,
        })
    }

    /// Returns the ID of the workload that a pod belongs to. If several selectors match, prefers the workload with the
    /// longest name that is a prefix of the pod's name.
    pub fn workload_of(&self, pod: &Value) -> Option<String> {
        let owner = self
            .workloads()
            .filter(|workload| workload.selects(pod))
            .max_by_key(|workload| {
                let is_prefix = meta::name(pod).starts_with(meta::name(workload.object));
                (is_prefix, workload.id.len())
            })?;
        Some(owner.id)
    }

    /// Returns the workloads whose pods the Service with this ID selects.
    pub(crate) fn workloads_behind(&self, service: &str) -> Vec<Workload<'_>> {
        let Some(service) = self.find("Service", service) else {
            return Vec::new();
        };
        self.workloads()
            .filter(|workload| workload.is_behind(&service.object))
            .collect()
    }

    /// Returns the container port to which a workload's first Service sends requests.
    pub fn port_of(&self, workload: &Workload) -> Option<u64> {
        let service = self
            .of_kind("Service")
            .find(|service| workload.is_behind(service))?;
        let target_port = &service["spec"]["ports"][0]["targetPort"];
        target_port
            .as_u64()
            .or_else(|| workload.named_port(target_port))
    }

    /// Resolves `SERVICE[:PORT][/PATH]`. The default port is the Service's first TCP port.
    pub fn target(&self, destination: &str) -> Result<Target, TargetError> {
        let (authority, path) = destination.split_once('/').unwrap_or((destination, ""));
        let (id, requested_port) = authority.split_once(':').unwrap_or((authority, ""));

        let Some(Source {
            object: service, ..
        }) = self.find("Service", id)
        else {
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
        let port = target::tcp_ports(service)
            .find(|port| requested_port.is_empty() || port.to_string() == requested_port)
            .ok_or_else(|| TargetError::UnknownPort {
                service: id.into(),
                port: requested_port.into(),
            })?;

        Ok(Target {
            service: id.into(),
            host: format!("{}.{}", meta::name(service), meta::namespace(service)),
            port: port as u16,
            path: format!("/{path}"),
        })
    }
}
