//! xDS node identification: Istio's node ID and node metadata.

use std::collections::BTreeMap;

use trireme_proto_telemetry::node::WORKLOAD_NAME;

use crate::metadata::{Fields, inner, string, text};
use crate::pb::envoy::config::core::v3::{Locality, Node};
use crate::pb::google::protobuf::Struct;

pub use trireme_proto_telemetry::node::{NodeId, NodeIdError, NodeType};

/// The metadata that a proxy reports in addition to its node ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeMetadata {
    pub name: String,
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
    pub service_account: String,
    pub node_name: String,
    pub cluster_id: String,
    pub workload_name: String,
    /// The `GENERATOR` node metadata, which selects the kind of xDS configuration that the client needs. It is `grpc`
    /// for a proxyless gRPC client and empty for proxies.
    pub generator: String,
}

impl NodeMetadata {
    /// Encodes the metadata with the field names that Istio agents use.
    pub fn to_struct(&self) -> Struct {
        let mut fields = Fields::new();
        let texts = [
            ("NAME", &self.name),
            ("NAMESPACE", &self.namespace),
            ("SERVICE_ACCOUNT", &self.service_account),
            ("NODE_NAME", &self.node_name),
            ("CLUSTER_ID", &self.cluster_id),
            (WORKLOAD_NAME, &self.workload_name),
            ("GENERATOR", &self.generator),
        ];
        for (name, value) in texts {
            if !value.is_empty() {
                fields.set(name, string(value));
            }
        }
        if !self.labels.is_empty() {
            let labels = self.labels.iter();
            let labels = Fields::text(labels.map(|(name, value)| (name.as_str(), value.as_str())));
            fields.set("LABELS", labels.into_value());
        }
        fields.into_struct()
    }

    /// Decodes node metadata. Missing fields are empty, and unknown fields are ignored.
    pub fn from_struct(fields: &Struct) -> NodeMetadata {
        let field = |name| text(fields, name).unwrap_or_default().to_owned();
        let mut labels = BTreeMap::new();
        if let Some(label_fields) = inner(fields, "LABELS") {
            for name in label_fields.fields.keys() {
                if let Some(value) = text(label_fields, name) {
                    labels.insert(name.clone(), value.to_owned());
                }
            }
        }
        NodeMetadata {
            name: field("NAME"),
            namespace: field("NAMESPACE"),
            labels,
            service_account: field("SERVICE_ACCOUNT"),
            node_name: field("NODE_NAME"),
            cluster_id: field("CLUSTER_ID"),
            workload_name: field(WORKLOAD_NAME),
            generator: field("GENERATOR"),
        }
    }
}

/// Builds the `Node` message that a proxy sends in its first discovery request.
pub fn node(
    id: &NodeId,
    metadata: &NodeMetadata,
    cluster: &str,
    locality: Option<Locality>,
) -> Node {
    Node {
        id: id.to_string(),
        cluster: cluster.to_owned(),
        metadata: Some(metadata.to_struct()),
        locality,
        ..Node::default()
    }
}

/// Node metadata field that carries the proxy's CSR, as PEM-encoded PKCS #10.
const CERTIFICATE_REQUEST: &str = "CERTIFICATE_REQUEST";

/// Adds a CSR to the node metadata. With a CSR, the server only has to issue a certificate, and the private key never
/// leaves the proxy.
pub fn set_certificate_request(node: &mut Node, request: &str) {
    let fields = &mut node.metadata.get_or_insert_default().fields;
    fields.insert(CERTIFICATE_REQUEST.to_owned(), string(request));
}

/// Returns the node's CSR, or `None` if the node sent no CSR. A node that sends no CSR, such as Envoy, expects the
/// server to send a private key along with the certificate.
pub fn certificate_request(node: &Node) -> Option<&str> {
    text(node.metadata.as_ref()?, CERTIFICATE_REQUEST)
}

/// Returns the node's metadata, or empty metadata if it has none.
pub fn metadata(node: &Node) -> NodeMetadata {
    node.metadata
        .as_ref()
        .map(NodeMetadata::from_struct)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_metadata_round_trips() {
        let metadata = NodeMetadata {
            name: "reviews-1".into(),
            namespace: "shop".into(),
            labels: BTreeMap::from([("app".into(), "reviews".into())]),
            service_account: "default".into(),
            workload_name: "reviews".into(),
            ..NodeMetadata::default()
        };
        assert_eq!(NodeMetadata::from_struct(&metadata.to_struct()), metadata);
    }
}
