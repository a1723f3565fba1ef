//! Sidecar scopes: the services and rules that are visible to a workload, as narrowed by its Sidecar resource.
//! Workloads with the same visibility share one scope and all configuration generated from it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use trireme_model::istio;
use trireme_model::istio::proxy_config::Overrides;
use trireme_reconcile::ObjectKey;

use crate::dual_stack::IpFamilies;
use crate::gateway::api::ServiceRoutes;
use crate::invalidation::ScopeVersion;
use crate::protocol::Protocol;
use crate::resource::Resource;
use crate::routing::Routing;
use crate::rules::Rule;
use crate::service::Service;
use crate::workload::Role;

/// Maximum number of generated xDS results that one `Scope` (a group of workloads that see the same services) caches.
/// The limit is needed because clients can request route configurations with arbitrary names. A real mesh stays below
/// the limit: it needs one entry per port, plus one entry per service that uses protocol detection. Results that do not
/// fit are regenerated on each request.
const MAX_CACHED_RESULTS: usize = 16_384;

/// The properties of a workload that determine which services and rules it sees (its scope). Workloads with the same
/// key share their generated configuration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScopeKey {
    pub role: Role,
    pub namespace: String,
    pub sidecar: Option<ObjectKey>,
    /// The workload's labels. They are left empty unless some mesh configuration depends on labels, so that more
    /// workloads have the same key and share generated configuration.
    pub labels: BTreeMap<String, String>,
    pub families: IpFamilies,
    /// True if the workload is a pod. An xDS client that is not a pod reports its own properties, which cannot be
    /// verified. Having this field in the cache key ensures that configuration generated for such a client is never
    /// reused for pods.
    pub is_pod: bool,
    pub overrides: Overrides,
}

/// An egress listener from a Sidecar resource, or the default egress listener, which covers all ports.
#[derive(Debug)]
pub struct Egress {
    pub port: Option<EgressPort>,
    pub bind: String,
    /// True if the application connects to the listener directly, without interception.
    pub bound: bool,
    pub services: BTreeMap<String, Arc<Service>>,
    pub routings: Vec<Arc<Routing>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EgressPort {
    pub number: u32,
    pub name: String,
    pub protocol: Protocol,
}

/// The services and rules that are visible to a workload, with a cache of the configuration generated from them.
#[derive(Debug)]
pub struct Scope {
    pub key: ScopeKey,
    pub egress: Vec<Egress>,
    /// All services that the workload needs Envoy clusters for, keyed by host. These are the services that the
    /// Sidecar's egress listeners select, plus the destinations of those listeners' VirtualServices.
    pub services: Arc<BTreeMap<String, Arc<Service>>>,
    /// A version number that changes whenever the set of services that the workload can see changes.
    pub version: ScopeVersion,
    /// ExternalName Services, keyed by the host that they point to.
    pub aliases: BTreeMap<String, Vec<Arc<Service>>>,
    pub rules: BTreeMap<String, Arc<Rule>>,
    pub allow_any: bool,
    /// If set, traffic to unknown destinations goes to this egress proxy instead of being passed through.
    pub egress_proxy: Option<istio::Destination>,
    pub sidecar: Option<Arc<istio::Sidecar>>,
    pub service_routes: ServiceRoutes,
    /// Cache of the xDS resources that all workloads in this scope share, keyed by resource category and name.
    pub(crate) generated: Mutex<BTreeMap<(CacheSlot, String), Vec<Resource>>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CacheSlot {
    OutboundClusters,
    OutboundListeners,
    Routes,
    GatewayListeners,
    ApiListener,
}

impl Scope {
    /// Returns a placeholder scope for a gateway that sees no services or rules. It is used to generate and validate
    /// the configuration of one object on its own.
    pub(crate) fn empty() -> Scope {
        Scope {
            key: ScopeKey {
                role: Role::Router,
                namespace: String::new(),
                sidecar: None,
                labels: BTreeMap::new(),
                families: IpFamilies::default(),
                is_pod: false,
                overrides: Overrides::default(),
            },
            service_routes: ServiceRoutes::default(),
            egress: Vec::new(),
            services: Arc::default(),
            version: ScopeVersion::default(),
            aliases: BTreeMap::new(),
            rules: BTreeMap::new(),
            allow_any: false,
            egress_proxy: None,
            sidecar: None,
            generated: Mutex::default(),
        }
    }

    pub fn rule(&self, host: &str) -> Option<&Arc<Rule>> {
        self.rules.get(host)
    }

    pub fn service(&self, host: &str) -> Option<&Arc<Service>> {
        self.services.get(host)
    }

    /// Returns the egress listener for all ports that no other egress listener declares.
    pub fn catch_all(&self) -> Option<&Egress> {
        self.egress.iter().find(|egress| egress.port.is_none())
    }

    pub fn egress_of_port(&self, port: u32) -> Option<&Egress> {
        self.egress
            .iter()
            .find(|egress| {
                egress
                    .port
                    .as_ref()
                    .is_some_and(|listener_port| listener_port.number == port)
            })
            .or_else(|| self.catch_all())
    }

    /// Returns the xDS resources that are cached under `slot` and `name`, calling `generate` if there are none. All
    /// workloads that see the same services and rules (this scope) share the cache.
    pub(crate) fn cached(
        &self,
        slot: CacheSlot,
        name: &str,
        generate: impl FnOnce() -> Vec<Resource>,
    ) -> Vec<Resource> {
        let key = (slot, name.to_owned());
        let entries = |cache: &Mutex<BTreeMap<_, Vec<Resource>>>| match cache.lock() {
            Ok(entries) => entries.get(&key).cloned(),
            Err(_) => None,
        };
        if let Some(resources) = entries(&self.generated) {
            return resources;
        }
        let resources = generate();
        if let Ok(mut entries) = self.generated.lock()
            && entries.len() < MAX_CACHED_RESULTS
        {
            entries.insert(key, resources.clone());
        }
        resources
    }
}
