//! Host ownership. A namespace can normally define routes for any host, and those routes affect clients in other
//! namespaces. This module decides which namespaces are allowed to do so for each host.
//!
//! A Service's hosts belong to the Service's namespace ([`mesh`]). Hostnames on a gateway ([`gateway`]) belong to the
//! namespace that claimed them first ([`owners`]), and so do the external hosts of ServiceEntries. The Istio root
//! namespace may route any host. Every namespace may route the requests of its own clients.
//!
//! Ownership is always computed, so that [`violations`] can be reported. It affects proxy configuration only if the
//! cluster enforces ownership.

mod gateway;
mod mesh;
mod owners;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::istio::host_ownership::{
    CLAIMS_ANNOTATION, CREATE_REVISION_ANNOTATION, GRANT_ANNOTATION, MODE_ANNOTATION,
    OWNERS_ANNOTATION, REPORT, list, owners, recorded_claims,
};
use trireme_model::kinds::Kind;
use trireme_model::{Value, meta};
use trireme_reconcile::ObjectKey;
use trireme_sync::lock;

use crate::view::View;
use crate::workload::Workload;

pub use gateway::GatewayOwners;
pub use mesh::{is_visible, may_capture, may_route, prefers_own_route};

/// Maximum number of gateways for which host owners are cached. The cache has one entry per set of gateway labels. It
/// needs a limit because an xDS client that is not a pod can report arbitrary labels.
const MAX_CACHED_GATEWAYS: usize = 256;

/// The cluster's host ownership settings, from the annotations of Namespace `kube-system`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub is_enforced: bool,
    /// For each host that an administrator has assigned, the namespaces that it is assigned to.
    assigned: BTreeMap<String, BTreeSet<String>>,
}

impl Settings {
    pub fn read(namespace: &Value) -> Settings {
        let assigned = meta::annotation(namespace, OWNERS_ANNOTATION);
        Settings {
            is_enforced: meta::annotation(namespace, MODE_ANNOTATION)
                .is_some_and(|mode| mode != REPORT),
            assigned: assigned
                .and_then(|text| owners(text).ok())
                .unwrap_or_default(),
        }
    }
}

/// Identifies a Kubernetes or Istio object that uses (claims) or owns a hostname, for host ownership checks and their
/// reports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    pub kind: &'static Kind,
    pub key: ObjectKey,
    pub uid: String,
}

impl Source {
    pub fn of(kind: &'static Kind, metadata: &ObjectMeta) -> Source {
        Source {
            kind,
            key: ObjectKey::of(metadata),
            uid: metadata.uid.clone().unwrap_or_default(),
        }
    }
}

/// The reason why a namespace may not use a host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialReason {
    /// The host belongs to the namespace of this object.
    OwnedBy(Source),
    /// The host has the form of a Service DNS name in the given namespace, but no such Service exists.
    Namespace(String),
    /// An administrator has assigned the host to other namespaces, using an annotation on the `kube-system` Namespace.
    Assigned,
    /// The requested wildcard host, address range or port is so broad that it could capture the traffic of any
    /// namespace.
    TooBroad,
}

/// An object's claim on a host, port or address that belongs to another namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    pub offender: Source,
    /// The claimed item, for messages: `host shop.example.com`, `port 8443` or `address 10.43.0.7`.
    pub subject: String,
    pub reason: DenialReason,
    /// True if the claim applies to a gateway, false if it applies to sidecars.
    pub is_on_gateway: bool,
}

/// The sort key that decides which object claimed a hostname first. It is the storage revision at which the claim was
/// made, followed by the object's creation time, which decides if the revision is unknown.
type Rank = (u64, Option<Timestamp>);

/// An object that claims hostnames, reduced to the metadata that determines when it claimed each hostname and which
/// namespaces it shares them with.
struct Claimant {
    source: Source,
    created: Rank,
    /// The hostname claims that the API server's admission has recorded on the object, keyed by host. Each entry holds
    /// the claim's target (such as a route's Gateway or the class of an Ingress), the listener, and the storage
    /// revision at which the claim was made.
    recorded: BTreeMap<String, Vec<(String, String, u64)>>,
    shares: Vec<String>,
}

impl Claimant {
    fn of(kind: &'static Kind, metadata: &ObjectMeta) -> Claimant {
        let annotation = |name: &str| Some(metadata.annotations.as_ref()?.get(name)?.as_str());
        let revision = annotation(CREATE_REVISION_ANNOTATION).and_then(|text| text.parse().ok());
        let version = metadata.resource_version.as_deref().unwrap_or_default();
        let mut by_host: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for (claim, revision) in recorded_claims(annotation(CLAIMS_ANNOTATION), version) {
            let of_host = by_host.entry(claim.host).or_default();
            of_host.push((claim.target, claim.listener, revision));
        }
        Claimant {
            source: Source::of(kind, metadata),
            created: (
                revision.unwrap_or(0),
                metadata.creation_timestamp.as_ref().map(|time| time.0),
            ),
            recorded: by_host,
            shares: shares(metadata),
        }
    }

    /// Returns the sort key that tells when this object claimed `host`. The earliest claim on a host wins. `host` must
    /// be spelled as it is in the object. A route has a separate claim for each Gateway, so `gateway` selects one of
    /// them. A Gateway has a separate claim for each port, so `port` selects one of them.
    fn rank(&self, host: &str, gateway: Option<&str>, port: Option<u32>) -> Rank {
        let all = self.recorded.get(&host.to_ascii_lowercase());
        let matching = all.into_iter().flatten().filter(|(target, listener, _)| {
            gateway.is_none_or(|gateway| gateway == target)
                && port.is_none_or(|port| listener.starts_with(&format!("{port}/")))
        });
        let revision = matching.map(|(_, _, revision)| *revision).max();
        (revision.unwrap_or(self.created.0), self.created.1)
    }
}

/// Returns the namespaces with which an object shares its hosts.
pub fn shares(metadata: &ObjectMeta) -> Vec<String> {
    let annotations = metadata.annotations.as_ref();
    let value = annotations.and_then(|annotations| annotations.get(GRANT_ANNOTATION));
    let all = value.into_iter().flat_map(|value| list(value));
    all.map(str::to_owned).collect()
}

fn includes<'a>(namespaces: impl IntoIterator<Item = &'a String>, namespace: &str) -> bool {
    let mut all = namespaces.into_iter();
    all.any(|entry| entry == "*" || entry == namespace)
}

/// The cache key of a gateway: its namespace, its labels, and whether it is a pod (only pods can have named ports).
type GatewayKey = (String, BTreeMap<String, String>, bool);

/// Cache of the computed host owners. It is cleared when an object that affects ownership changes.
#[derive(Debug, Default)]
pub struct Cache {
    mesh: OnceLock<mesh::MeshOwners>,
    gateways: Mutex<BTreeMap<GatewayKey, Arc<GatewayOwners>>>,
}

fn mesh_owners(view: &View) -> &mesh::MeshOwners {
    view.owners
        .mesh
        .get_or_init(|| mesh::MeshOwners::build(view))
}

fn gateway_owners(view: &View, workload: &Workload) -> Arc<GatewayOwners> {
    let is_pod = view.pods.contains_key(&workload.key());
    let key = (workload.namespace.clone(), workload.labels.clone(), is_pod);
    let cached = || lock(&view.owners.gateways);
    if let Some(owners) = cached().get(&key) {
        return owners.clone();
    }
    let built = Arc::new(GatewayOwners::build(view, workload));
    let mut cached = cached();
    if cached.len() >= MAX_CACHED_GATEWAYS {
        cached.pop_first();
    }
    cached.insert(key, built.clone());
    built
}

/// Returns the table of which namespace owns each hostname and port on the gateway `workload`. If the cluster does not
/// enforce host ownership, returns an empty table that permits everything.
pub fn enforced(view: &View, workload: &Workload) -> Arc<GatewayOwners> {
    match view.ownership.is_enforced {
        true => gateway_owners(view, workload),
        false => Arc::default(),
    }
}

/// Returns every case in which an object uses a host, port or address that belongs to another namespace. These are
/// returned whether or not the cluster enforces host ownership.
pub fn violations(view: &View) -> BTreeSet<Violation> {
    let mut found = mesh::violations(view);
    for workload in crate::gateway::workloads(view) {
        found.extend(gateway_owners(view, &workload).violations(view));
    }
    found
}
