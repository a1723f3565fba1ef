//! The configuration from which an [`Api`](crate::Api) is built.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use trireme_identity::OptionalClientAuth;
use trireme_raft::Replica;

use crate::config::Limits;
use crate::endpoints::grpc::GrpcServices;

/// Everything the API needs from the server that runs it.
pub struct ApiConfig {
    pub replica: Arc<Replica>,
    /// Addresses for Services, such as `10.43.0.0/16`.
    pub service_cidr: String,
    pub node_port_range: RangeInclusive<u16>,
    /// Such as `cluster.local`.
    pub cluster_domain: String,
    /// With which this server calls node agents (log, exec, attach, port-forward).
    pub node_tls: Arc<rustls::ClientConfig>,
    /// PKCS#8 private key (P-256) with which every server signs service account tokens.
    pub service_account_key_pem: String,
    /// Where clients inside the cluster reach the servers: the endpoints of Service `kubernetes`.
    pub server_addresses: Vec<SocketAddr>,
    /// Whether every cluster has the mesh's ingress and egress gateway in `istio-system`.
    pub mesh_gateways: bool,
    /// More gRPC services on the same port, such as `trireme.v1.Cluster`.
    pub extra_grpc: GrpcServices,
    /// gRPC methods that need no identity, such as `/trireme.v1.Cluster/Join`.
    pub open_grpc_methods: Vec<String>,
    /// Who is known by his certificate, where TLS lets others through, too.
    pub client_verifier: Option<Arc<OptionalClientAuth>>,
    pub limits: Limits,
}
