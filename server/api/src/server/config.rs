//! The configuration from which an [`Api`](crate::Api) is built.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use trireme_identity::OptionalClientAuth;
use trireme_model::components::Component;
use trireme_raft::Replica;

use crate::config::Limits;
use crate::endpoints::grpc::GrpcServices;

/// The configuration and dependencies that the server process provides to the API.
pub struct ApiConfig {
    pub replica: Arc<Replica>,
    /// The Service CIDR, such as `10.43.0.0/16`, or two comma-separated CIDRs for dual-stack.
    pub service_cidr: String,
    pub node_port_range: RangeInclusive<u16>,
    /// The cluster's DNS domain, such as `cluster.local`.
    pub cluster_domain: String,
    /// The TLS configuration for connecting to node agents (log, exec, attach, port-forward).
    pub node_tls: Arc<rustls::ClientConfig>,
    /// Opens the connections to node agents.
    pub node_dialer: trireme_client::Dialer,
    /// The PKCS#8 P-256 private key that signs service account tokens. All servers share it.
    pub service_account_key_pem: String,
    /// The servers' addresses for in-cluster clients, published as the endpoints of the `kubernetes` Service.
    pub server_addresses: Vec<SocketAddr>,
    /// Whether to create the objects that only a cluster with nodes needs: the mesh's gateways and the DNS Service.
    pub add_ons: bool,
    pub disabled: Vec<Component>,
    /// Additional gRPC services on the same port, such as `trireme.v1.Cluster`.
    pub extra_grpc: GrpcServices,
    /// gRPC methods that allow anonymous calls, such as `/trireme.v1.Cluster/Join`.
    pub open_grpc_methods: Vec<String>,
    /// Verifies client certificates after the TLS handshake. Set if the TLS layer also accepts connections with
    /// untrusted client certificates. If it is set, the certificate of a node agent must also name its node.
    pub client_verifier: Option<Arc<OptionalClientAuth>>,
    pub limits: Limits,
    /// Removes fields from each new object after its admission, and turns off the tracking of field managers. The
    /// simulator sets it to save the cost of fields that it never reads.
    pub trim: Option<fn(&mut trireme_model::Value)>,
}
