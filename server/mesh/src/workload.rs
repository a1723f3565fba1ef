//! Defines `Workload`: the sidecar, gateway or gRPC client that requests xDS configuration. It is built from the `Node`
//! message that the client sends.

use std::collections::BTreeMap;

use trireme_proxy_xds::node::NodeIdError;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::{NodeId, NodeType};
use trireme_reconcile::ObjectKey;

use crate::locality::Locality;

/// Istio's default cluster ID.
pub const CLUSTER_ID: &str = "Kubernetes";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A sidecar proxy next to an application.
    Sidecar,
    /// A standalone gateway proxy, which Istio calls a router.
    Router,
    /// A proxyless gRPC client.
    Grpc,
}

/// A workload in the mesh that receives xDS configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Workload {
    pub role: Role,
    /// The workload's IP address, taken from the xDS node ID that its proxy reports.
    pub address: String,
    pub name: String,
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
    pub service_account: String,
    pub node_name: String,
    pub cluster_id: String,
    /// The name of the Deployment or other workload that owns the pod.
    pub workload_name: String,
    pub locality: Locality,
}

impl Workload {
    /// Returns a placeholder `Workload` for a gateway proxy that has this namespace and these labels. It has no pod
    /// name or address, so it stands for all such gateway pods.
    pub(crate) fn router(namespace: &str, labels: BTreeMap<String, String>) -> Workload {
        Workload {
            role: Role::Router,
            address: String::new(),
            name: String::new(),
            namespace: namespace.to_owned(),
            labels,
            service_account: String::new(),
            node_name: String::new(),
            cluster_id: CLUSTER_ID.to_owned(),
            workload_name: String::new(),
            locality: Locality::default(),
        }
    }

    pub fn key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace.clone(), self.name.clone())
    }

    /// Builds a workload from the node ID and the metadata that Istio proxies send: NAME, NAMESPACE, LABELS,
    /// SERVICE_ACCOUNT, NODE_NAME, CLUSTER_ID, WORKLOAD_NAME and GENERATOR.
    pub fn from_node(node: &Node) -> Result<Workload, NodeIdError> {
        let id: NodeId = node.id.parse()?;
        let metadata = trireme_proxy_xds::node::metadata(node);
        let or = |reported: String, default: &str| match reported.is_empty() {
            true => default.to_owned(),
            false => reported,
        };
        let locality = node.locality.as_ref().map(|locality| Locality {
            region: locality.region.clone(),
            zone: locality.zone.clone(),
            sub_zone: locality.sub_zone.clone(),
        });
        Ok(Workload {
            role: match (metadata.generator.as_str(), id.node_type) {
                ("grpc", _) => Role::Grpc,
                (_, NodeType::Sidecar) => Role::Sidecar,
                (_, NodeType::Router) => Role::Router,
            },
            address: id.address.to_string(),
            name: or(metadata.name, &id.pod),
            namespace: or(metadata.namespace, &id.namespace),
            labels: metadata.labels,
            service_account: metadata.service_account,
            node_name: metadata.node_name,
            cluster_id: or(metadata.cluster_id, CLUSTER_ID),
            workload_name: metadata.workload_name,
            locality: locality.unwrap_or_default(),
        })
    }
}
