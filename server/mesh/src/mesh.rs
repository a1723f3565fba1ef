//! [`Mesh`], the crate's entry point: holds the cluster view and derived caches, and generates xDS resources on
//! request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use trireme_model::kinds::{self, Kind as ObjectKind};
use trireme_proxy_xds::Kind;
use trireme_proxy_xds::node::NodeIdError;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_reconcile::{Change, ObjectKey};

use crate::assignment::{self, Client};
use crate::dual_stack::{IpFamilies, second_address};
use crate::endpoint::{all_accept_mtls, endpoints, locality_of};
use crate::inbound_port::inbound_ports;
use crate::invalidation::{Affected, Invalidation, ScopeVersion, Types};
use crate::resource::{Resource, Subscription};
use crate::routing::RoutingIndex;
use crate::rules::RuleIndex;
use crate::scope::{CacheSlot, Scope, ScopeKey};
use crate::scope_builder::{build_scope, scope_key};
use crate::scope_cache::ScopeCache;
use crate::secret::{self, Requester};
use crate::service::{Origin, Service};
use crate::view::{MeshError, SigningCa, View, selects};
use crate::workload::{CLUSTER_ID, Role, Workload};
use crate::{cluster, cluster_name, gateway_xds, grpc, listener, mtls, route, validate};

/// Maximum number of cached load assignments: enough for 5,000 services in two localities, about 40 MB at ten endpoints
/// per service. When the cache is full, the entries with the smallest keys are evicted, and are regenerated on demand.
const MAX_CACHED_ASSIGNMENTS: usize = 20_000;

/// The cache key of an EDS `ClusterLoadAssignment`. The elements are the service host, the Envoy cluster name, the key
/// of the client's Sidecar scope, and the client's location (locality, node and labels).
type AssignmentKey = (String, String, ScopeKey, String);

/// The state of the mesh control plane: typed copies of the Kubernetes and Istio objects that it watches, and caches of
/// the xDS configuration generated from them.
#[derive(Debug, Default)]
pub struct Mesh {
    view: View,
    /// The headless Services that have a port on which all endpoints accept mTLS. Clients only use mTLS for a headless
    /// Service's port if all endpoints accept it.
    mtls_headless: BTreeSet<ObjectKey>,
    routings: OnceLock<RoutingIndex>,
    rules: OnceLock<RuleIndex>,
    scopes: Mutex<ScopeCache>,
    assignments: Mutex<BTreeMap<AssignmentKey, Resource>>,
    /// For each object, the cached messages that explain why a proxy would reject parts of it. Keys have the same
    /// format as in [`Invalidation::objects`]. An entry is evicted when its object changes.
    rejections: Mutex<BTreeMap<String, Vec<String>>>,
}

impl Mesh {
    pub fn new() -> Mesh {
        Mesh::default()
    }

    /// Returns the kinds to list and watch, with one API version per stored resource.
    pub fn watched() -> &'static [&'static ObjectKind] {
        View::watched()
    }

    /// Returns false for a watched object that cannot affect the mesh, so that the caller can skip it. This applies to
    /// every ConfigMap except the one that holds the MeshConfig.
    pub fn reads(kind: &ObjectKind, namespace: &str, name: &str) -> bool {
        use crate::mesh_config::{CONFIG_MAP, NAMESPACE};
        kind != kinds::CONFIG_MAP || (namespace, name) == (NAMESPACE, CONFIG_MAP)
    }

    /// Returns true for the watched kinds that change with every rollout. Only proxies, route explanations and the kinds in
    /// [`Mesh::depends_on_workloads`] need them.
    pub fn is_workload_kind(kind: &ObjectKind) -> bool {
        [kinds::POD, kinds::ENDPOINT_SLICE, kinds::DEPLOYMENT].contains(&kind)
    }

    /// Returns true if the status of such an object may depend on workloads. Every cluster has a GatewayClass, whose
    /// status does not.
    pub fn depends_on_workloads(kind: &ObjectKind) -> bool {
        (kind.is_istio() && kind != kinds::GATEWAY_CLASS) || kind == kinds::INGRESS
    }

    pub fn view(&self) -> &View {
        &self.view
    }

    /// Applies the creation, update or deletion of one watched object. Returns the xDS resources that the change makes
    /// stale. A malformed object leaves the mesh unchanged.
    pub fn update(
        &mut self,
        kind: &'static ObjectKind,
        change: Change,
    ) -> Result<Invalidation, MeshError> {
        let update = self.view.update(kind, change)?;
        let mut invalidation = update.invalidation;
        for service in &update.endpoints_changed {
            self.update_headless_mtls(service, &mut invalidation);
        }

        let rejections = self
            .rejections
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner);
        for object in &invalidation.objects {
            rejections.remove(object);
        }

        // A Sidecar scope (the services and rules that are visible to a workload) does not depend on endpoints or
        // Secret contents. Clear the cached scopes only if clusters, listeners or routes became stale.
        let scope_types = Types::CLUSTERS.union(Types::LISTENERS).union(Types::ROUTES);
        if invalidation.types.intersects(scope_types) {
            self.routings = OnceLock::new();
            self.rules = OnceLock::new();
            let scopes = self.scopes.get_mut();
            scopes.unwrap_or_else(PoisonError::into_inner).clear();
        }

        let assignments = self.assignments.get_mut();
        let assignments = assignments.unwrap_or_else(PoisonError::into_inner);
        if invalidation.types.contains(Types::ENDPOINTS) {
            assignments.clear();
        } else {
            for host in &invalidation.endpoints {
                let host_entries = assignments
                    .range((host.clone(), String::new(), min_scope_key(), String::new())..);
                let host_entries = host_entries.take_while(|((other, ..), _)| other == host);
                let keys: Vec<AssignmentKey> = host_entries.map(|(key, _)| key.clone()).collect();
                for key in keys {
                    assignments.remove(&key);
                }
            }
        }
        Ok(invalidation)
    }

    /// Clients use mTLS for a headless Service only if all of its endpoints accept mTLS. Rechecks that for the Service
    /// `key`, and marks the Envoy clusters as stale if the result has changed.
    fn update_headless_mtls(&mut self, key: &ObjectKey, invalidation: &mut Invalidation) {
        let services = self.view.registry.for_source(Origin::Kubernetes, key);
        let Some(service) = services.iter().find(|service| service.is_headless()) else {
            return;
        };

        let mut ports = service.ports.iter();
        let secured = ports.any(|port| all_accept_mtls(&self.view, service, port));
        let changed = match secured {
            true => self.mtls_headless.insert(key.clone()),
            false => self.mtls_headless.remove(key),
        };
        if changed {
            invalidation.types = invalidation.types.union(Types::CLUSTERS);
        }
    }

    /// Returns the workload for an xDS node, completed with information from its pod.
    pub fn workload(&self, node: &Node) -> Result<Workload, NodeIdError> {
        let mut workload = Workload::from_node(node)?;
        if let Some(pod) = self.view.pods.get(&workload.key()) {
            // Use the pod's current labels. The proxy only reports the labels that the pod had when the proxy started.
            workload.labels.clone_from(&pod.labels);
            if workload.locality.is_unknown() {
                workload.locality = locality_of(&self.view, pod);
            }
            workload.node_name.clone_from(&pod.node);
            workload.workload_name.clone_from(&pod.workload);
            workload.service_account.clone_from(&pod.service_account);
        } else if workload.locality.is_unknown()
            && let Some(node_locality) = self.view.localities.get(&workload.node_name)
        {
            workload.locality = node_locality.clone();
        }
        Ok(workload)
    }

    /// Returns the mesh CA and the workload's SPIFFE identity.
    pub fn identity(&self, workload: &Workload) -> Option<(&SigningCa, String)> {
        let ca = self.view.signing_ca()?;
        // For a pod, take the service account from the Pod object. For any other client, the reported service account
        // can be trusted, because the client has authenticated as that account.
        let pod = self.view.pods.get(&workload.key());
        let account = pod.map_or(&workload.service_account, |pod| &pod.service_account);
        let identity = mtls::identity(&self.view, &workload.namespace, account);
        (!account.is_empty()).then_some((ca, identity))
    }

    /// Returns the `Workload` that the pod's proxy would report as its identity when it connects.
    pub fn workload_of_pod(&self, key: &ObjectKey) -> Option<Workload> {
        let pod = self.view.pods.get(key)?;
        Some(Workload {
            role: match self.is_gateway(&pod.labels) {
                true => Role::Router,
                false => Role::Sidecar,
            },
            address: pod.address.clone(),
            name: pod.key.name.clone(),
            namespace: pod.key.namespace.clone(),
            labels: (*pod.labels).clone(),
            service_account: pod.service_account.clone(),
            node_name: pod.node.clone(),
            cluster_id: CLUSTER_ID.to_owned(),
            workload_name: pod.workload.clone(),
            locality: locality_of(&self.view, pod),
        })
    }

    /// Returns true if a Gateway selects pods with these labels, or if they identify a Gateway API proxy or a built-in
    /// gateway.
    fn is_gateway(&self, labels: &BTreeMap<String, String>) -> bool {
        let mut gateways = self.view.gateways.values();
        gateways.any(|gateway| {
            !gateway.spec.selector.is_empty() && selects(&gateway.spec.selector, labels)
        }) || labels.contains_key(trireme_model::istio::gateway_api::NAME_LABEL)
            || labels
                .get("istio")
                .is_some_and(|value| value == "ingressgateway" || value == "egressgateway")
    }

    /// Generates a workload's xDS resources of type `kind` that match the subscription `names`. Unknown names are
    /// omitted. The exception is an unknown route configuration, which is returned empty because Envoy waits for it.
    /// This method does not authorize access to Secrets, so use [`Mesh::secrets`] for Secrets that are sent to a
    /// client.
    pub fn generate(&self, workload: &Workload, kind: Kind, names: &Subscription) -> Vec<Resource> {
        let scope = self.scope(workload);
        let mut resources = match kind {
            Kind::Cluster => self.clusters(&scope, workload),
            Kind::Listener => self.listeners(&scope, workload),
            Kind::Route => return self.routes(&scope, workload, names),
            Kind::Endpoint => return self.endpoints(&scope, workload, names),
            Kind::Secret => {
                let administrator = Requester {
                    is_pod: false,
                    may_read: &|_| true,
                };
                return self.secrets(workload, names, &administrator);
            }
        };
        resources.retain(|resource| names.contains(&resource.name));
        resources
    }

    /// Returns the Secrets that a workload's configuration refers to and that the requester is authorized to read.
    pub fn secrets(
        &self,
        workload: &Workload,
        names: &Subscription,
        requester: &Requester<'_>,
    ) -> Vec<Resource> {
        secret::secrets(
            &self.view,
            &self.scope(workload),
            workload,
            names,
            requester,
        )
    }

    /// Determines which of the stale xDS resources in `invalidation` must be regenerated for one workload.
    /// `scope_version` identifies the set of services that the workload could see when its configuration was last
    /// generated. If that set has changed, everything must be regenerated.
    pub fn affected(
        &self,
        invalidation: &Invalidation,
        workload: &Workload,
        scope_version: ScopeVersion,
    ) -> Affected {
        let scope = self.scope(workload);
        let all =
            invalidation.workloads.contains(&workload.key()) || scope.version != scope_version;
        let mut affected = Affected {
            types: if all { Types::ALL } else { invalidation.types },
            endpoints: BTreeSet::new(),
            scope_version: scope.version,
        };
        if affected.types.contains(Types::ENDPOINTS) {
            return affected;
        }
        for host in &invalidation.endpoints {
            if let Some(service) = scope.service(host) {
                affected.endpoints.extend(assignment_names(&scope, service));
            }
        }
        affected
    }

    /// Returns the messages that explain why a proxy would reject parts of an object. `find` computes the messages, and
    /// its result is cached until the object changes.
    pub(crate) fn rejections(
        &self,
        kind: &str,
        key: &ObjectKey,
        find: impl FnOnce() -> Vec<String>,
    ) -> Vec<String> {
        let mut cached = trireme_sync::lock(&self.rejections);
        cached
            .entry(format!("{kind} {key}"))
            .or_insert_with(find)
            .clone()
    }

    pub(crate) fn routings(&self) -> &RoutingIndex {
        self.routings
            .get_or_init(|| RoutingIndex::build(&self.view))
    }

    pub(crate) fn rules(&self) -> &RuleIndex {
        self.rules.get_or_init(|| RuleIndex::build(&self.view))
    }

    /// Returns the workload's scope: the services and rules that are visible to it.
    pub fn scope(&self, workload: &Workload) -> Arc<Scope> {
        let key = scope_key(&self.view, self.routings(), self.rules(), workload);
        let scopes = || trireme_sync::lock(&self.scopes);
        if let Some(scope) = scopes().get(&key) {
            return scope;
        }
        let built = build_scope(&self.view, self.routings(), self.rules(), workload, key);
        scopes().insert(built)
    }

    fn clusters(&self, scope: &Scope, workload: &Workload) -> Vec<Resource> {
        let client = client(workload);
        let location = match cluster::depends_on_locality(&self.view, scope) {
            true => client_location_key(workload),
            false => String::new(),
        };
        let mut clusters = scope.cached(CacheSlot::OutboundClusters, &location, || {
            let mut generated = cluster::outbound(&self.view, scope, client);
            generated.extend(crate::filters::clusters(&self.view, workload));
            generated
        });
        if workload.role == Role::Sidecar {
            clusters.extend(cluster::inbound(
                &self.view,
                &inbound_ports(&self.view, scope, workload),
                scope.key.families,
            ));
        }
        clusters
    }

    fn listeners(&self, scope: &Scope, workload: &Workload) -> Vec<Resource> {
        match workload.role {
            Role::Sidecar => {
                let mut listeners = scope.cached(CacheSlot::OutboundListeners, "", || {
                    listener::outbound(&self.view, scope, workload)
                });
                // Omit listeners for the pod's own addresses, because a pod's connections to itself bypass the proxy.
                for address in [&workload.address]
                    .into_iter()
                    .chain(second_address(&self.view, workload))
                {
                    let name_prefix = format!("{address}_");
                    listeners.retain(|listener| !listener.name.starts_with(&name_prefix));
                }
                listeners.extend(listener::inbound(&self.view, scope, workload));
                listeners
            }
            Role::Router => scope.cached(CacheSlot::GatewayListeners, "", || {
                gateway_xds::listeners(&self.view, self.routings(), scope, workload)
            }),
            Role::Grpc => scope.cached(CacheSlot::ApiListener, "", || grpc::listeners(scope)),
        }
    }

    fn routes(&self, scope: &Scope, workload: &Workload, names: &Subscription) -> Vec<Resource> {
        let all;
        let names = match names {
            Subscription::Names(names) => names,
            Subscription::All => {
                all = match workload.role {
                    Role::Sidecar => listener::route_names(&self.view, scope),
                    Role::Router => {
                        gateway_xds::route_names(&self.view, self.routings(), scope, workload)
                    }
                    Role::Grpc => grpc::route_names(scope),
                };
                &all
            }
        };

        let make = |name: &String| {
            scope.cached(CacheSlot::Routes, name, || {
                let route = match workload.role {
                    Role::Sidecar => route::outbound(&self.view, scope, workload, name),
                    Role::Router => {
                        gateway_xds::routes(&self.view, self.routings(), scope, workload, name)
                    }
                    Role::Grpc => grpc::routes(&self.view, scope, workload, name),
                };
                vec![self.view.validation_cache.resource(
                    name.clone(),
                    route,
                    validate::repair_routes,
                )]
            })
        };
        names.iter().flat_map(make).collect()
    }

    fn endpoints(&self, scope: &Scope, workload: &Workload, names: &Subscription) -> Vec<Resource> {
        let all: BTreeSet<String>;
        let names = match names {
            Subscription::Names(names) => names,
            Subscription::All => {
                let services = scope.services.values();
                let names = services.flat_map(|service| assignment_names(scope, service));
                all = names.collect();
                &all
            }
        };
        names
            .iter()
            .filter_map(|name| self.assignment(scope, workload, name))
            .collect()
    }

    /// Returns the load assignment of one cluster. Returns `None` if the service is not visible to the workload or does
    /// not use EDS.
    pub fn assignment(&self, scope: &Scope, workload: &Workload, name: &str) -> Option<Resource> {
        let (number, subset, host) = cluster_name::parse_outbound(name)?;
        let service = scope.service(host)?;
        let port = service.port(number)?;
        let rule = scope.rule(host);
        let subset = match subset {
            "" => None,
            subset => Some(rule?.subset(subset)?),
        };
        let policy = rule
            .map(|rule| rule.policy(number, subset))
            .unwrap_or_default();
        let policy = assignment::with_traffic_distribution(policy, service);
        let is_locality_aware = assignment::depends_on_locality(&self.view.mesh, &policy);
        let location = match is_locality_aware || service.node_local {
            true => client_location_key(workload),
            false => String::new(),
        };
        let key = (
            host.to_owned(),
            name.to_owned(),
            scope.key.clone(),
            location,
        );

        let lock = || trireme_sync::lock(&self.assignments);
        if let Some(cached) = lock().get(&key) {
            return Some(cached.clone());
        }

        let mut found = endpoints(&self.view, service, port);
        found.retain(|endpoint| {
            subset.is_none_or(|subset| selects(&subset.labels, &endpoint.labels))
        });
        // EDS cannot carry the host name of a WorkloadEntry.
        found.retain(|endpoint| endpoint.address.parse::<std::net::IpAddr>().is_ok());
        found.retain(|endpoint| !service.node_local || endpoint.node == workload.node_name);
        let client = client(workload);
        let load = assignment::assignment(name, &found, &self.view.mesh, &policy, client);
        let resource = Resource::new(name, &load);
        let mut assignments = lock();
        if assignments.len() >= MAX_CACHED_ASSIGNMENTS {
            assignments.pop_first();
        }
        assignments.insert(key, resource.clone());
        Some(resource)
    }
}

/// Returns the smallest `ScopeKey`, for use as a range bound.
fn min_scope_key() -> ScopeKey {
    ScopeKey {
        role: Role::Sidecar,
        namespace: String::new(),
        sidecar: None,
        labels: BTreeMap::new(),
        families: IpFamilies::Ipv4,
        is_pod: false,
        overrides: Default::default(),
    }
}

fn assignment_names(scope: &Scope, service: &Service) -> Vec<String> {
    if !service.has_endpoint_resources() {
        return Vec::new();
    }
    let targets = cluster::targets(scope, service).into_iter();
    targets
        .map(|(port, subset)| {
            let subset = subset.map_or("", |subset| subset.name.as_str());
            cluster_name::outbound(port.number, subset, &service.host)
        })
        .collect()
}

pub(crate) fn client(workload: &Workload) -> Client<'_> {
    Client {
        locality: &workload.locality,
        labels: &workload.labels,
        node: &workload.node_name,
    }
}

/// Returns a cache key made of the client properties that affect endpoint priorities: locality, node and labels.
fn client_location_key(workload: &Workload) -> String {
    let labels: Vec<String> = workload
        .labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    format!(
        "{} {} {}",
        workload.locality,
        workload.node_name,
        labels.join(",")
    )
}
