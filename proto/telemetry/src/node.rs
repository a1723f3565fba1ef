//! Istio's node ID, with which a proxy identifies itself on its xDS and telemetry streams.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use trireme_envoy::envoy::config::core::v3::Node;
use trireme_envoy::google::protobuf::value::Kind;

/// The node metadata field that contains the name of the proxy's workload.
pub const WORKLOAD_NAME: &str = "WORKLOAD_NAME";

/// The proxy type in a node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeType {
    /// A sidecar proxy in a workload's pod.
    Sidecar,
    /// A gateway.
    Router,
}

impl NodeType {
    pub fn as_str(self) -> &'static str {
        match self {
            NodeType::Sidecar => "sidecar",
            NodeType::Router => "router",
        }
    }
}

/// Error from parsing a node ID.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeIdError {
    #[error("node id {0:?} is not TYPE~ADDRESS~POD.NAMESPACE~DOMAIN")]
    Shape(String),
    #[error("node id {id:?}: type {found:?} is neither sidecar nor router")]
    Type { id: String, found: String },
    #[error("node id {id:?}: {found:?} is not a valid IP address")]
    Address { id: String, found: String },
}

/// An Istio node ID, such as `sidecar~10.42.0.7~reviews-v1-5d9c.shop~shop.svc.cluster.local`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId {
    pub node_type: NodeType,
    pub address: IpAddr,
    pub pod: String,
    pub namespace: String,
    /// The workload's DNS search domain: `NAMESPACE.svc.CLUSTER-DOMAIN`.
    pub domain: String,
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}~{}~{}.{}~{}",
            self.node_type.as_str(),
            self.address,
            self.pod,
            self.namespace,
            self.domain
        )
    }
}

impl FromStr for NodeId {
    type Err = NodeIdError;

    fn from_str(id: &str) -> Result<NodeId, NodeIdError> {
        let shape = || NodeIdError::Shape(id.to_owned());
        let parts: Vec<&str> = id.split('~').collect();
        let [node_type, address, workload, domain] = parts[..] else {
            return Err(shape());
        };
        let node_type = match node_type {
            "sidecar" => NodeType::Sidecar,
            "router" => NodeType::Router,
            found => {
                return Err(NodeIdError::Type {
                    id: id.to_owned(),
                    found: found.to_owned(),
                });
            }
        };

        let address = address.parse().map_err(|_| NodeIdError::Address {
            id: id.to_owned(),
            found: address.to_owned(),
        })?;

        // Split at the last dot: a pod name may contain dots, but a namespace cannot.
        let (pod, namespace) = workload.rsplit_once('.').ok_or_else(shape)?;
        if pod.is_empty() || namespace.is_empty() {
            return Err(shape());
        }

        Ok(NodeId {
            node_type,
            address,
            pod: pod.to_owned(),
            namespace: namespace.to_owned(),
            domain: domain.to_owned(),
        })
    }
}

/// Returns the workload name in a node's metadata, or `None` if it is absent, empty or not a string.
pub fn workload_name(node: &Node) -> Option<&str> {
    let value = node.metadata.as_ref()?.fields.get(WORKLOAD_NAME)?;
    match value.kind.as_ref()? {
        Kind::StringValue(name) if !name.is_empty() => Some(name),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_round_trips() {
        let text = "sidecar~10.42.0.7~reviews.v1-5d9c.shop~shop.svc.cluster.local";
        let id: NodeId = text.parse().expect("valid");
        assert_eq!(id.pod, "reviews.v1-5d9c");
        assert_eq!(id.namespace, "shop");
        assert_eq!(id.to_string(), text);
        let router = "router~fd00::7~gate-1.istio-system~istio-system.svc.cluster.local";
        assert_eq!(
            router.parse::<NodeId>().map(|id| id.node_type),
            Ok(NodeType::Router)
        );
    }

    #[test]
    fn invalid_node_id_reports_cause() {
        let parse = |text: &str| text.parse::<NodeId>().map_err(|error| error.to_string());
        assert_eq!(
            parse("sidecar~10.0.0.1~a.b"),
            Err("node id \"sidecar~10.0.0.1~a.b\" is not TYPE~ADDRESS~POD.NAMESPACE~DOMAIN".into())
        );
        assert_eq!(
            parse("ztunnel~10.0.0.1~a.b~c"),
            Err("node id \"ztunnel~10.0.0.1~a.b~c\": type \"ztunnel\" is neither sidecar nor router".into())
        );
        assert!(parse("sidecar~here~a.b~c").is_err());
        assert!(parse("sidecar~10.0.0.1~ab~c").is_err());
        assert!(parse("sidecar~10.0.0.1~.b~c").is_err());
        assert!(parse("").is_err());
    }
}
