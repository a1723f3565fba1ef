//! The settings of a server.

pub(crate) mod node_options;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use trireme_client::JoinToken;
use trireme_model::components::Component;
use trireme_raft::Timing;

use self::node_options::NodeOptions;
use crate::api::audit::AuditOptions;
use crate::api::authorization::AuthorizationSource;
use crate::api::etcd::EtcdOptions;
use crate::backup::Schedule;
use crate::network::endpoint::StableEndpoint;

/// Default API port, as in Kubernetes. The default Raft port is this port plus one.
pub const API_PORT: u16 = 6443;
pub const PEER_PORT: u16 = 6444;

/// How a server with an empty data directory becomes part of a cluster.
#[derive(Clone, Debug)]
pub struct Start {
    /// True if the server may create a cluster.
    pub bootstrap: bool,
    /// API addresses (`host:port`) of servers. A server that is already a member uses them to find the others.
    pub servers: Vec<String>,
    pub token: Option<JoinToken>,
    /// How long the server looks for an existing cluster before it creates one.
    pub search_timeout: Duration,
}

/// The settings of [`run`](crate::run).
#[derive(Clone, Debug)]
pub struct ServerOptions {
    pub data: PathBuf,
    pub name: String,
    /// True if `name` is the hostname, because the operator has not chosen one.
    pub is_default_name: bool,
    /// IP address at which other machines reach this server. If it differs from the address stored in the data
    /// directory, the server's Raft membership entry is updated. If this field or one of the two ports below is unset,
    /// the stored value is kept.
    pub address: Option<IpAddr>,
    pub api_port: Option<u16>,
    pub peer_port: Option<u16>,
    pub start: Start,
    /// True if the server is a witness. A witness uses only the settings of its identity and of Raft.
    pub witness: bool,
    /// The server's failure domain; empty if it has none.
    pub zone: String,
    /// Pod CIDR of the primary IP family, optionally followed by a comma and the secondary one. Adding IPv6 converts an
    /// IPv4 cluster to dual-stack. Defaults to the standard IPv4 CIDR.
    pub cluster_cidr: Option<String>,
    pub service_cidr: Option<String>,
    pub cluster_domain: String,
    pub nodes: NodeOptions,
    pub endpoint: StableEndpoint,
    pub maintenance: trireme_model::daemon::MaintenanceHandler,
    pub disabled: Vec<Component>,
    pub timing: Timing,
    /// How long a revision stays readable, for resuming watches and paginated lists.
    pub history: Duration,
    /// Lifetime of issued certificates. A certificate is renewed after two thirds of its lifetime.
    pub certificate_lifetime: Duration,
    /// Schedule of automatic backups.
    pub backups: Option<Schedule>,
    /// Path to an AuthenticationConfiguration file that lists trusted OIDC issuers.
    pub authentication: Option<PathBuf>,
    /// The authorizers that replace the default ones.
    pub authorization: Option<AuthorizationSource>,
    /// Audit logging settings.
    pub audit: Option<AuditOptions>,
    /// If set, the server also serves the etcd API.
    pub etcd: Option<EtcdOptions>,
    /// The binary's version and commit, for `trireme status`.
    pub version: String,
}
