//! The mesh's view of the cluster: typed, indexed copies of the objects that configuration is generated from, updated
//! incrementally.

mod ca;
mod gateways;
mod ingress;
mod ownership;
mod pod;
mod policies;
mod registry;
mod slice;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use k8s_openapi::api::networking::v1 as networking;
use serde_json::Value;
use trireme_model::cidr::IpRange;
use trireme_model::ingress::classes::Classes;
use trireme_model::istio::{self, gateway_api, v1alpha1_security};
use trireme_model::kinds::{self, Kind};
use trireme_model::typed;
use trireme_reconcile::{Change, ObjectKey};
use trireme_rules::{mesh_fields, validate};

use crate::invalidation::{Invalidation, Types};
use crate::locality::Locality;
use crate::mesh_config::{self, MeshConfig};
use crate::ownership::{Cache, Settings, Source};
use crate::service::{Origin, Service};
use crate::validation_cache;

pub use ca::{CA_IN_USE_ANNOTATION, PLUG_IN_CA_SECRET, SELF_SIGNED_CA_SECRET, SigningCa};
pub use gateways::{DIGEST_ANNOTATION, GatewayApi};
pub use ingress::{INGRESS_GATEWAY_SERVICE, is_ingress_gateway};
pub use ownership::address_range;
pub use pod::{Pod, canonical};
pub use policies::{CachedJwks, SECRET_TYPE, in_namespace};
pub use registry::{Registry, selects};
pub use slice::Slice;

#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    #[error("{kind} {key}: {source}")]
    Malformed {
        kind: String,
        key: String,
        source: serde_json::Error,
    },
    #[error("ConfigMap istio-system/istio, key mesh: {source}")]
    MeshConfig { source: trireme_yaml::Error },
}

pub type Typed<T> = BTreeMap<ObjectKey, Arc<T>>;

/// The certificate, private key and CA bundle of a Secret that a Gateway or Ingress can refer to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credential {
    pub certificate: Vec<u8>,
    pub private_key: Vec<u8>,
    pub ca_bundle: Vec<u8>,
    /// The revocation lists of the CAs in `ca_bundle`.
    pub revocation_lists: Option<Vec<u8>>,
    /// The reason why proxies cannot use `private_key`.
    pub key_problem: Option<&'static str>,
}

/// Typed, indexed copies of all objects that mesh configuration is generated from.
#[derive(Debug, Default)]
pub struct View {
    pub mesh: MeshConfig,
    pub registry: Registry,
    pub slices: Typed<Slice>,
    slices_of_service: BTreeMap<ObjectKey, BTreeSet<ObjectKey>>,
    /// Pairs of a pod and an EndpointSlice that lists it. A set for each pod would take several times the memory.
    slices_of_pod: BTreeSet<(ObjectKey, ObjectKey)>,
    pub pods: Typed<Pod>,
    pub localities: BTreeMap<String, Locality>,
    /// The labels of each namespace.
    pub namespaces: BTreeMap<String, BTreeMap<String, String>>,
    pub credentials: Typed<Credential>,
    /// The mesh CAs, keyed by Secret name.
    cas: BTreeMap<String, SigningCa>,
    pub peer_authentications: Typed<istio::PeerAuthentication>,
    pub authorization_policies: Typed<istio::AuthorizationPolicy>,
    pub request_authentications: Typed<istio::RequestAuthentication>,
    /// Fetched JWKS, keyed by Secret name.
    pub jwks: BTreeMap<String, CachedJwks>,
    /// Istio 1.4 authentication policies. The entry without a namespace is the MeshPolicy.
    pub authentication_policies: Typed<v1alpha1_security::Policy>,
    pub rbac_configs: Typed<v1alpha1_security::ClusterRbacConfig>,
    pub roles: Typed<v1alpha1_security::ServiceRole>,
    pub role_bindings: Typed<v1alpha1_security::ServiceRoleBinding>,
    pub telemetries: Typed<istio::Telemetry>,
    pub api: GatewayApi,
    pub(crate) validation_cache: validation_cache::ValidationCache,
    pub ingresses: Typed<networking::Ingress>,
    pub ingress_classes: Classes,
    /// The load balancer addresses of the ingress gateway.
    pub ingress_addresses: Vec<networking::IngressLoadBalancerIngress>,
    pub virtual_services: Typed<istio::VirtualService>,
    pub destination_rules: Typed<istio::DestinationRule>,
    pub gateways: Typed<istio::Gateway>,
    pub service_entries: Typed<istio::ServiceEntry>,
    pub workload_entries: Typed<istio::WorkloadEntry>,
    pub sidecars: Typed<istio::Sidecar>,
    pub envoy_filters: Typed<istio::EnvoyFilter>,
    pub(crate) ownership: Settings,
    pub(crate) owners: Cache,
    /// Host ownership data for each Service. The value identifies the Service as the owner of its hostnames, and lists
    /// the other namespaces that it allows to use those hostnames.
    pub(crate) service_owners: BTreeMap<ObjectKey, (Source, Vec<String>)>,
    /// The addresses and pod CIDRs of each node.
    pub(crate) node_ranges: BTreeMap<String, Vec<IpRange>>,
    /// The errors of the stored Istio objects that admission would now reject, by kind and key.
    pub(crate) admission_errors: BTreeMap<(&'static Kind, ObjectKey), Vec<String>>,
}

/// The effect of one object change on a [`View`].
#[derive(Debug)]
pub(crate) struct Update {
    /// The xDS resources that the change makes stale.
    pub invalidation: Invalidation,
    /// The Kubernetes Services whose EndpointSlices, or the pods that they list, have changed.
    pub endpoints_changed: BTreeSet<ObjectKey>,
}

/// The kinds of objects that the mesh control plane watches in order to generate xDS configuration.
const WATCHED: [&Kind; 34] = [
    kinds::CONFIG_MAP,
    kinds::NAMESPACE,
    kinds::NODE,
    kinds::POD,
    kinds::SECRET,
    kinds::SERVICE,
    kinds::ENDPOINT_SLICE,
    kinds::INGRESS_CLASS,
    kinds::INGRESS,
    kinds::VIRTUAL_SERVICE,
    kinds::DESTINATION_RULE,
    kinds::GATEWAY,
    kinds::SERVICE_ENTRY,
    kinds::WORKLOAD_ENTRY,
    kinds::SIDECAR,
    kinds::ENVOY_FILTER,
    kinds::PEER_AUTHENTICATION,
    kinds::AUTHORIZATION_POLICY,
    kinds::REQUEST_AUTHENTICATION,
    kinds::AUTHENTICATION_POLICY,
    kinds::MESH_POLICY,
    kinds::CLUSTER_RBAC_CONFIG,
    kinds::SERVICE_ROLE,
    kinds::SERVICE_ROLE_BINDING,
    kinds::TELEMETRY,
    kinds::GATEWAY_CLASS,
    kinds::KUBERNETES_GATEWAY,
    kinds::HTTP_ROUTE,
    kinds::GRPC_ROUTE,
    kinds::TLS_ROUTE,
    kinds::TCP_ROUTE,
    kinds::REFERENCE_GRANT,
    kinds::DEPLOYMENT,
    kinds::SERVICE_ACCOUNT,
];

impl View {
    /// Returns the kinds to list and watch, with one API version per stored resource.
    pub fn watched() -> &'static [&'static Kind] {
        &WATCHED
    }

    /// Applies the creation, update or deletion of one watched object to these in-memory copies. A malformed object
    /// changes nothing.
    pub(crate) fn update(
        &mut self,
        kind: &'static Kind,
        change: Change,
    ) -> Result<Update, MeshError> {
        let (key, value) = match change {
            Change::Upsert(value) => (key_of(&value), Some(value)),
            Change::Delete(key) => (key, None),
        };
        let affects_gateway = self.api.update_object(kind, &key, value.as_ref());
        let errors_changed = self.update_admission_errors(kind, &key, value.as_ref());
        let claimed_before = self.claims_hosts(kind, &key);
        let mut endpoints_changed = BTreeSet::new();
        let mut invalidation = match (kind.group(), kind.kind()) {
            ("", "Service") => self.update_service(&key, read(kind, &key, value)?),
            ("discovery.k8s.io", "EndpointSlice") => {
                self.update_slice(&key, read(kind, &key, value)?, &mut endpoints_changed)
            }
            ("", "Pod") => self.update_pod(&key, read(kind, &key, value)?, &mut endpoints_changed),
            ("", "Node") => {
                let node = read(kind, &key, value)?;
                let mut invalidation = self.update_node_ranges(&key.name, node.as_ref());
                invalidation.merge(self.update_node(&key, node));
                invalidation
            }
            ("", "Secret") => self.update_secret(&key, read(kind, &key, value)?),
            ("", "ConfigMap") => self.update_config(&key, read(kind, &key, value)?)?,
            ("networking.k8s.io", "Ingress") => self.update_ingress(&key, read(kind, &key, value)?),
            ("networking.k8s.io", "IngressClass") => {
                self.update_ingress_class(&key.name, read(kind, &key, value)?)
            }
            ("", "Namespace") => {
                let mut invalidation = self.update_settings(&key.name, value.as_ref());
                invalidation.merge(self.update_namespace(&key.name, value.as_ref()));
                invalidation
            }
            (istio::GROUP, _) => self.update_istio(kind, &key, value)?,
            (gateway_api::GROUP, _) => self.api.update(kind, &key, value)?,
            _ => self.update_policy(kind, &key, value)?,
        };
        invalidation.conditions |= affects_gateway || errors_changed;
        self.invalidate_owners(
            claimed_before || self.claims_hosts(kind, &key),
            &mut invalidation,
        );
        if !invalidation.is_empty() || invalidation.conditions {
            invalidation
                .objects
                .insert(format!("{} {key}", kind.kind()));
        }
        Ok(Update {
            invalidation,
            endpoints_changed,
        })
    }

    /// Returns true if the object's errors have changed.
    fn update_admission_errors(
        &mut self,
        kind: &'static Kind,
        key: &ObjectKey,
        object: Option<&Value>,
    ) -> bool {
        if !kind.is_istio() || kind.group() == gateway_api::GROUP {
            return false;
        }
        let errors = object.map(|object| validate::create(kind, object));
        let errors = errors
            .iter()
            .flatten()
            .filter(|error| error.field.starts_with("spec"));
        let errors: Vec<String> = errors.map(ToString::to_string).collect();

        let slot = (kind, key.clone());
        let changed = self.admission_errors.remove(&slot).unwrap_or_default() != errors;
        if !errors.is_empty() {
            self.admission_errors.insert(slot, errors);
        }
        changed
    }

    fn update_istio(
        &mut self,
        kind: &Kind,
        key: &ObjectKey,
        value: Option<Value>,
    ) -> Result<Invalidation, MeshError> {
        const ROUTING: Types = Types::ROUTES.union(Types::LISTENERS);
        let types = match kind.kind() {
            "VirtualService" => {
                // A VirtualService affects listeners only if it has TCP or TLS routes.
                let affects_listeners = |view: &View| {
                    let existing = view.virtual_services.get(key);
                    existing.is_some_and(|object| {
                        !object.spec.tcp.is_empty() || !object.spec.tls.is_empty()
                    })
                };
                let before = affects_listeners(self);
                let object = read(kind, key, value)?;
                let changed = store_object(&mut self.virtual_services, key, object);
                changed.then(|| match before || affects_listeners(self) {
                    true => ROUTING,
                    false => Types::ROUTES,
                })
            }
            "DestinationRule" => {
                // A rule also sets the timeouts of TCP listeners, and refers to Secrets.
                store_object(&mut self.destination_rules, key, read(kind, key, value)?)
                    .then_some(Types::ALL)
            }
            "Gateway" => store_object(&mut self.gateways, key, read(kind, key, value)?)
                .then_some(ROUTING.union(Types::SECRETS)),
            "Sidecar" => {
                store_object(&mut self.sidecars, key, read(kind, key, value)?).then_some(Types::ALL)
            }
            "EnvoyFilter" => store_object(&mut self.envoy_filters, key, read(kind, key, value)?)
                .then_some(ROUTING.union(Types::CLUSTERS)),
            "ServiceEntry" => {
                let entry: Option<istio::ServiceEntry> = read(kind, key, value)?;
                let services = entry
                    .as_ref()
                    .map(Service::from_service_entry)
                    .unwrap_or_default();
                // A ServiceEntry's annotations determine who owns its hosts, so a change to them also invalidates the
                // configuration.
                let edited = store_object(&mut self.service_entries, key, entry);
                let replaced = self.registry.replace(Origin::ServiceEntry, key, services);
                (replaced || edited).then_some(Types::ALL)
            }
            "WorkloadEntry" => {
                let before = self.workload_entries.get(key).cloned();
                if !store_object(&mut self.workload_entries, key, read(kind, key, value)?) {
                    return Ok(Invalidation::default());
                }
                let after = self.workload_entries.get(key).cloned();
                let mut invalidation = Invalidation {
                    conditions: true,
                    ..Invalidation::default()
                };
                for labels in [before, after]
                    .iter()
                    .flatten()
                    .map(|entry| &entry.spec.labels)
                {
                    self.invalidate_selecting_services(&key.namespace, labels, &mut invalidation);
                }
                return Ok(invalidation);
            }
            _ => None,
        };
        Ok(Invalidation {
            types: types.unwrap_or_default(),
            conditions: types.is_some(),
            ..Invalidation::default()
        })
    }

    fn update_service(&mut self, key: &ObjectKey, service: Option<core::Service>) -> Invalidation {
        let addresses_changed = self.update_ingress_addresses(key, service.as_ref());
        let sharing_changed = self.update_service_owner(key, service.as_ref());
        let services = service.as_ref().and_then(Service::from_kubernetes);
        let changed =
            self.registry
                .replace(Origin::Kubernetes, key, services.into_iter().collect());
        let changed = changed || sharing_changed;
        Invalidation {
            types: if changed { Types::ALL } else { Types::NONE },
            conditions: changed || addresses_changed,
            ..Invalidation::default()
        }
    }

    fn update_slice(
        &mut self,
        key: &ObjectKey,
        slice: Option<discovery::EndpointSlice>,
        endpoints_changed: &mut BTreeSet<ObjectKey>,
    ) -> Invalidation {
        let after = slice
            .as_ref()
            .and_then(Slice::read)
            .map(|slice| Arc::new(self.share_pod_keys(slice)));
        let before = self.slices.get(key).cloned();
        if before == after {
            return Invalidation::default();
        }

        if let Some(before) = &before {
            unlink(&mut self.slices_of_service, &before.service, key);
            for pod in before.pods() {
                self.slices_of_pod.remove(&(pod.clone(), key.clone()));
            }
            self.slices.remove(key);
        }

        if let Some(after) = &after {
            let link = self.slices_of_service.entry(after.service.clone());
            link.or_default().insert(key.clone());
            for pod in after.pods() {
                self.slices_of_pod.insert((pod.clone(), key.clone()));
            }
            self.slices.insert(key.clone(), after.clone());
        }

        let mut invalidation = Invalidation::default();
        for slice in [before, after].into_iter().flatten() {
            self.invalidate_service_endpoints(&slice.service, &mut invalidation);
            endpoints_changed.insert(slice.service.clone());
        }
        invalidation
    }

    /// Makes a slice's endpoints share the keys under which their pods are stored.
    fn share_pod_keys(&self, mut slice: Slice) -> Slice {
        for key in slice
            .endpoints
            .iter_mut()
            .flat_map(|endpoint| &mut endpoint.pod)
        {
            if let Some((shared, _)) = self.pods.get_key_value(key) {
                *key = shared.clone();
            }
        }
        slice
    }

    /// Replaces a pod's labels and ports with those of an adjacent pod if they are equal. A workload's pods have adjacent
    /// keys.
    fn share_with_replicas(&self, key: &ObjectKey, mut pod: Pod) -> Pod {
        let adjacent = [
            self.pods.range::<ObjectKey, _>(..key).next_back(),
            self.pods.range::<ObjectKey, _>(key..).next(),
        ];
        for (_, other) in adjacent.into_iter().flatten() {
            if other.labels == pod.labels {
                pod.labels = other.labels.clone();
            }
            if other.ports == pod.ports {
                pod.ports = other.ports.clone();
            }
        }
        pod
    }

    fn update_pod(
        &mut self,
        key: &ObjectKey,
        pod: Option<core::Pod>,
        endpoints_changed: &mut BTreeSet<ObjectKey>,
    ) -> Invalidation {
        let before = self.pods.get(key).cloned();
        // All versions of a pod share the key under which it is stored.
        let key = &before.as_ref().map_or(key, |pod| &pod.key).clone();
        let after = pod.map(|pod| Pod::read(key.clone(), &pod));
        let after = after.map(|pod| Arc::new(self.share_with_replicas(key, pod)));
        if before == after {
            return Invalidation::default();
        }

        match after.clone() {
            Some(after) => drop(self.pods.insert(key.clone(), after)),
            None => drop(self.pods.remove(key)),
        }
        let mut invalidation = Invalidation::default();

        // Do not compare the pod's readiness. The mesh learns of readiness changes from the Service's EndpointSlices
        // instead.
        let endpoint_fields = |pod: &Option<Arc<Pod>>| {
            pod.as_ref().map(|pod| {
                (
                    pod.labels.clone(),
                    pod.workload.clone(),
                    pod.node.clone(),
                    pod.sidecar,
                )
            })
        };
        if endpoint_fields(&before) != endpoint_fields(&after) {
            // The pod may have started or stopped matching the workload selectors of Istio objects, so recompute the
            // status conditions of those objects.
            invalidation.conditions = true;
            let services: BTreeSet<ObjectKey> = self
                .slices_of_pod
                .range((key.clone(), ObjectKey::default())..)
                .take_while(|(pod, _)| pod == key)
                .filter_map(|(_, slice)| Some(self.slices.get(slice)?.service.clone()))
                .collect();
            for service in &services {
                self.invalidate_service_endpoints(service, &mut invalidation);
            }
            endpoints_changed.extend(services);
        }

        for pod in [&before, &after].into_iter().flatten() {
            self.invalidate_selecting_entries(&key.namespace, &pod.labels, &mut invalidation);
        }
        let proxy_fields = |pod: &Option<Arc<Pod>>| {
            pod.as_ref().map(|pod| {
                (
                    pod.labels.clone(),
                    pod.ports.clone(),
                    pod.address.clone(),
                    pod.sidecar,
                    pod.overrides.clone(),
                )
            })
        };
        if proxy_fields(&before) != proxy_fields(&after) {
            invalidation.workloads.insert(key.clone());
        }
        invalidation
    }

    fn update_node(&mut self, key: &ObjectKey, node: Option<core::Node>) -> Invalidation {
        let after = node.map(|node| {
            let labels = node.metadata.labels.unwrap_or_default();
            Locality::from_node_labels(|name| labels.get(name))
        });
        let before = self.localities.get(&key.name).cloned();
        if before == after {
            return Invalidation::default();
        }
        match after {
            Some(after) => drop(self.localities.insert(key.name.clone(), after)),
            None => drop(self.localities.remove(&key.name)),
        }
        // The node's locality changed, which changes the endpoint priorities of the proxies on that node.
        let pods_on_node = self.pods.iter().filter(|(_, pod)| pod.node == key.name);
        Invalidation {
            types: Types::ENDPOINTS,
            workloads: pods_on_node.map(|(key, _)| key.clone()).collect(),
            ..Invalidation::default()
        }
    }

    fn update_secret(&mut self, key: &ObjectKey, secret: Option<core::Secret>) -> Invalidation {
        if key.namespace == mesh_config::NAMESPACE && ca::CA_SECRETS.contains(&key.name.as_str()) {
            return self.update_ca(&key.name, secret.as_ref());
        }
        if let Some(invalidation) = self.update_jwks(key, secret.as_ref()) {
            return invalidation;
        }

        // As in Istio, also accept generic (non-TLS) Secrets that have these data keys.
        let credential = secret.and_then(|secret| {
            let data = secret.data.unwrap_or_default();
            let take = |names: &[&str]| {
                let mut found = names.iter().filter_map(|name| data.get(*name));
                found.next().map(|bytes| bytes.0.as_slice())
            };
            let ca_bundle = take(&["ca.crt", "cacert"]);
            let certificate = take(&["tls.crt", "cert"]);
            let private_key = take(&["tls.key", "key"]);
            let revocation_lists = take(&["ca.crl", "crl"]);
            let usable = (certificate.is_some() && private_key.is_some())
                || (ca_bundle.or(revocation_lists).is_some()
                    && secret.type_.as_deref() == Some("Opaque"));
            usable.then(|| Credential {
                key_problem: certificate.zip(private_key).and_then(|(certificate, key)| {
                    mesh_fields::private_key_problem(certificate, key)
                }),
                certificate: certificate.unwrap_or_default().to_vec(),
                private_key: private_key.unwrap_or_default().to_vec(),
                ca_bundle: ca_bundle.unwrap_or_default().to_vec(),
                revocation_lists: revocation_lists.map(<[u8]>::to_vec),
            })
        });

        let had_certificate = self.certificate(key).is_some();
        let changed = store_object(&mut self.credentials, key, credential);
        // An Ingress serves TLS only while its certificate exists, so adding or removing the certificate changes the
        // listeners.
        let affects_listeners = (had_certificate != self.certificate(key).is_some()
            && self.is_ingress_secret(key))
            || self.api.references_secret(key);
        Invalidation {
            types: match (changed, affects_listeners) {
                (false, _) => Types::NONE,
                (true, false) => Types::SECRETS,
                (true, true) => ingress::GATEWAY_TYPES,
            },
            conditions: changed,
            ..Invalidation::default()
        }
    }

    fn update_config(
        &mut self,
        key: &ObjectKey,
        config: Option<core::ConfigMap>,
    ) -> Result<Invalidation, MeshError> {
        if key.namespace != mesh_config::NAMESPACE || key.name != mesh_config::CONFIG_MAP {
            return Ok(Invalidation::default());
        }
        let yaml = config
            .and_then(|config| config.data)
            .and_then(|mut data| data.remove(mesh_config::KEY))
            .unwrap_or_default();
        let mesh = MeshConfig::parse(&yaml).map_err(|source| MeshError::MeshConfig { source })?;
        let changed = self.mesh != mesh;
        self.registry
            .set_default_export_to(&mesh.default_service_export_to);
        self.mesh = mesh;
        Ok(Invalidation {
            types: if changed { Types::ALL } else { Types::NONE },
            conditions: changed,
            ..Invalidation::default()
        })
    }

    /// Returns the EndpointSlices of a Kubernetes Service.
    pub fn slices_of(&self, service: &ObjectKey) -> impl Iterator<Item = &Arc<Slice>> {
        let keys = self.slices_of_service.get(service).into_iter().flatten();
        keys.filter_map(|key| self.slices.get(key))
    }

    fn invalidate_service_endpoints(&self, key: &ObjectKey, invalidation: &mut Invalidation) {
        for service in self.registry.for_source(Origin::Kubernetes, key) {
            invalidate_endpoints(service, invalidation);
        }
    }

    /// Invalidates the endpoints of the Services and ServiceEntries that select a WorkloadEntry with these labels.
    fn invalidate_selecting_services(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
        invalidation: &mut Invalidation,
    ) {
        for service in self.registry.services_selecting(namespace, labels) {
            invalidate_endpoints(service, invalidation);
        }
    }

    fn invalidate_selecting_entries(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
        invalidation: &mut Invalidation,
    ) {
        for service in self.registry.entries_selecting(namespace, labels) {
            invalidate_endpoints(service, invalidation);
        }
    }
}

/// Marks a service's EDS resources as stale. For a headless service with non-HTTP ports, the listeners become stale
/// too, because such a service has one listener per pod. For a service with DNS resolution, the Envoy clusters become
/// stale too, because they embed its endpoints.
fn invalidate_endpoints(service: &Service, invalidation: &mut Invalidation) {
    use crate::protocol::Treatment;
    use crate::service::Resolution;
    invalidation.endpoints.insert(service.host.clone());
    let mut ports = service.ports.iter();
    if service.is_headless() && ports.any(|port| port.protocol.treatment() != Treatment::Http) {
        invalidation.types = invalidation.types.union(Types::LISTENERS);
    }
    if matches!(
        service.resolution,
        Resolution::Dns | Resolution::DnsRoundRobin
    ) {
        invalidation.types = invalidation.types.union(Types::CLUSTERS);
    }
}

fn unlink(index: &mut BTreeMap<ObjectKey, BTreeSet<ObjectKey>>, from: &ObjectKey, key: &ObjectKey) {
    if let Some(keys) = index.get_mut(from) {
        keys.remove(key);
        if keys.is_empty() {
            index.remove(from);
        }
    }
}

fn key_of(object: &Value) -> ObjectKey {
    let field = |name: &str| {
        let value = object
            .get("metadata")
            .and_then(|metadata| metadata.get(name));
        value.and_then(Value::as_str).unwrap_or("").to_owned()
    };
    ObjectKey::new(field("namespace"), field("name"))
}

fn read<T: typed::Typed>(
    kind: &Kind,
    key: &ObjectKey,
    value: Option<Value>,
) -> Result<Option<T>, MeshError> {
    let read = value.map(T::read).transpose();
    read.map_err(|source| MeshError::Malformed {
        kind: kind.kind().to_owned(),
        key: key.to_string(),
        source,
    })
}

/// Equality that compares only the parts of an object from which xDS configuration is generated. It ignores other
/// changes, such as status updates.
trait ConfigEq: PartialEq + Sized {
    fn config_eq(&self, other: &Self) -> bool {
        self == other
    }
}

impl ConfigEq for Credential {}

impl<S: Default + PartialEq, T: Default + PartialEq> ConfigEq for istio::Object<S, T> {
    fn config_eq(&self, other: &Self) -> bool {
        self.spec == other.spec
            && self.metadata.uid == other.metadata.uid
            && self.metadata.labels == other.metadata.labels
            && self.metadata.annotations == other.metadata.annotations
            && self.metadata.creation_timestamp == other.metadata.creation_timestamp
    }
}

/// Stores `object` under `key`, or removes the entry if `object` is `None`. Returns true if the change can affect the
/// generated xDS configuration.
fn store_object<T: ConfigEq>(objects: &mut Typed<T>, key: &ObjectKey, object: Option<T>) -> bool {
    match object {
        Some(object) => match objects.get_mut(key) {
            Some(existing) => {
                let same = existing.config_eq(&object);
                *existing = Arc::new(object);
                !same
            }
            None => {
                objects.insert(key.clone(), Arc::new(object));
                true
            }
        },
        None => objects.remove(key).is_some(),
    }
}
