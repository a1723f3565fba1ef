//! The expected configuration of a workload, generated from scratch from the stored objects. Proxies and other xDS
//! clients are checked against it.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context;
use trireme_check::configuration::ResourceVersions;
use trireme_check::durability::{self, Violation};
use trireme_mesh::{Change, Mesh, Subscription};
use trireme_model::{kinds, meta};
use trireme_proxy::xds::ResourceStore;
use trireme_proxy_core::config::Snapshot;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::{Kind, parse};
use trireme_raft::Replica;
use trireme_state::KeyValue;

use crate::keys::{self, prefix_range};

/// Returns true if the cluster is bootstrapped, which is the case once the `kubernetes` Service exists. Bootstrapping
/// writes this Service last, and the Service is part of the mesh.
pub fn is_bootstrapped(replica: &Replica) -> anyhow::Result<bool> {
    let key = kinds::SERVICE.key("default", "kubernetes");
    Ok(keys::read(replica, &key)?.is_some())
}

/// Returns a violation for the first object whose last acknowledged write is missing from the replica. `written` maps
/// storage keys to the revisions of the acknowledged writes.
pub fn find_lost_write(
    replica: &Replica,
    written: &BTreeMap<String, u64>,
) -> anyhow::Result<Option<Violation>> {
    let stored = replica.range(&prefix_range("/registry/"))?.kvs;
    let revision = |kv: &KeyValue| (String::from_utf8_lossy(&kv.key).into(), kv.mod_revision);
    let revisions = stored.iter().map(revision).collect();
    Ok(durability::check_newest(written, &revisions).err())
}

/// Builds a new `Mesh` (the state from which xDS configuration is generated) using only the objects that the Raft
/// replica currently stores.
pub fn mesh(replica: &Replica) -> anyhow::Result<Mesh> {
    let mut mesh = Mesh::new();
    for kind in Mesh::watched() {
        for kv in replica.range(&prefix_range(&kind.prefix(None)))?.kvs {
            let mut object = serde_json::from_slice(&kv.value)?;
            meta::set_resource_version(&mut object, &kv.mod_revision.to_string());
            mesh.update(kind, Change::Upsert(object))?;
        }
    }
    Ok(mesh)
}

/// The expected configuration of one workload.
pub struct ExpectedConfig {
    snapshot: Snapshot,
    pub versions: ResourceVersions,
}

impl ExpectedConfig {
    pub fn generate(mesh: &Mesh, node: &Node) -> anyhow::Result<ExpectedConfig> {
        let workload = mesh.workload(node)?;
        let mut known = ResourceStore::default();
        let mut versions = ResourceVersions::new();
        for kind in Kind::ALL {
            let names = match kind {
                Kind::Cluster | Kind::Listener => Subscription::All,
                other => {
                    let subscribed = known.subscriptions(other);
                    Subscription::Names(subscribed.iter().map(ToString::to_string).collect())
                }
            };
            let digests = versions.entry(kind.to_string()).or_default();
            for resource in mesh.generate(&workload, kind, &names) {
                let parsed = parse::resource(&resource.body);
                known.put(parsed.with_context(|| format!("{kind} {}", resource.name))?);
                digests.insert(resource.name, resource.version);
            }
        }
        let update = known.update(&Snapshot::default());
        Ok(ExpectedConfig {
            snapshot: Snapshot::default().with(&update),
            versions,
        })
    }

    /// Returns the first resource in which a proxy's configuration differs from the expected one.
    pub fn difference(&self, actual: &Snapshot) -> Option<String> {
        first_difference(&self.snapshot.clusters, &actual.clusters, "cluster")
            .or_else(|| first_difference(&self.snapshot.endpoints, &actual.endpoints, "endpoints"))
            .or_else(|| first_difference(&self.snapshot.listeners, &actual.listeners, "listener"))
            .or_else(|| first_difference(&self.snapshot.routes, &actual.routes, "routes"))
    }
}

fn first_difference<T: PartialEq>(
    one: &BTreeMap<Arc<str>, T>,
    other: &BTreeMap<Arc<str>, T>,
    resource_kind: &str,
) -> Option<String> {
    let mut names = one.keys().chain(other.keys());
    let name = names.find(|name| one.get(*name) != other.get(*name))?;
    Some(format!("{resource_kind} {name}"))
}
