//! Parses Envoy xDS resources into the proxy's configuration.
//!
//! Parsing a resource yields either a part of the configuration or a [`ParseError`]. The error names the resource, the
//! invalid field, and the Kubernetes object from which the resource was generated. The proxy sends the error text in
//! its NACK and keeps its previous configuration. An unsupported field is rejected if it would change behaviour. The
//! fields that are ignored are listed in [`IGNORED`].

mod access_log;
mod cluster;
mod endpoint;
mod error;
mod ext_authz;
mod filter;
mod header;
mod http;
mod http_filter;
mod ignored;
mod jwt;
mod limits;
mod listener;
mod load_balancing;
mod matcher;
mod policy;
mod protocol;
mod rate_limit;
mod rbac_rules;
mod route;
mod telemetry;
mod tls;
mod value;

use std::sync::Arc;

use prost::{Message, Name};
use trireme_proxy_core::config;

use crate::pb::envoy::config::cluster::v3::Cluster;
use crate::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use crate::pb::envoy::config::listener::v3::Listener;
use crate::pb::envoy::config::route::v3::RouteConfiguration;
use crate::pb::envoy::extensions::transport_sockets::tls::v3 as tls_proto;
use crate::pb::google::protobuf::Any;
use crate::{Kind, unpack};

pub use error::ParseError;
pub use ignored::IGNORED;
pub use tls::{Secret, SecretContent};

use error::ParseResult;

/// A parsed xDS resource.
#[derive(Clone, Debug, PartialEq)]
pub enum Parsed {
    Cluster(Arc<config::Cluster>),
    Endpoints(Arc<config::Endpoints>),
    Listener(Arc<config::Listener>),
    Routes(Arc<config::RouteConfiguration>),
    Secret(Arc<Secret>),
}

impl Parsed {
    /// Returns the name by which other resources refer to this resource.
    pub fn name(&self) -> &Arc<str> {
        match self {
            Parsed::Cluster(cluster) => &cluster.name,
            Parsed::Endpoints(endpoints) => &endpoints.name,
            Parsed::Listener(listener) => &listener.name,
            Parsed::Routes(routes) => &routes.name,
            Parsed::Secret(secret) => &secret.name,
        }
    }
}

/// Parses a resource of any subscribed type.
///
/// # Errors
/// Fails if the type is unknown, or if the resource is invalid or unsupported.
pub fn resource(any: &Any) -> Result<Parsed, ParseError> {
    match Kind::from_type_url(&any.type_url) {
        Some(Kind::Cluster) => cluster(&unpack_resource(Kind::Cluster, any)?)
            .map(Arc::new)
            .map(Parsed::Cluster),
        Some(Kind::Endpoint) => endpoints(&unpack_resource(Kind::Endpoint, any)?)
            .map(Arc::new)
            .map(Parsed::Endpoints),
        Some(Kind::Listener) => listener(&unpack_resource(Kind::Listener, any)?)
            .map(Arc::new)
            .map(Parsed::Listener),
        Some(Kind::Route) => routes(&unpack_resource(Kind::Route, any)?)
            .map(Arc::new)
            .map(Parsed::Routes),
        Some(Kind::Secret) => secret(&unpack_resource(Kind::Secret, any)?)
            .map(Arc::new)
            .map(Parsed::Secret),
        None => Err(ParseError::unknown_type(&any.type_url)),
    }
}

/// Parses a cluster (CDS).
///
/// # Errors
/// Fails if a field is invalid, or is unsupported and would change behaviour.
pub fn cluster(message: &Cluster) -> Result<config::Cluster, ParseError> {
    with_resource_name(Kind::Cluster, &message.name, cluster::cluster(message))
}

/// Parses a cluster's endpoints (EDS).
///
/// # Errors
/// Like [`cluster()`], fails if a field is invalid, or is unsupported and would change behaviour.
pub fn endpoints(message: &ClusterLoadAssignment) -> Result<config::Endpoints, ParseError> {
    let name = &message.cluster_name;
    with_resource_name(Kind::Endpoint, name, endpoint::endpoints(message, false))
}

/// Parses a listener (LDS).
///
/// # Errors
/// Like [`cluster()`], fails if a field is invalid, or is unsupported and would change behaviour.
pub fn listener(message: &Listener) -> Result<config::Listener, ParseError> {
    with_resource_name(Kind::Listener, &message.name, listener::listener(message))
}

/// Parses a route configuration (RDS).
///
/// # Errors
/// Like [`cluster()`], fails if a field is invalid, or is unsupported and would change behaviour.
pub fn routes(message: &RouteConfiguration) -> Result<config::RouteConfiguration, ParseError> {
    with_resource_name(Kind::Route, &message.name, route::configuration(message))
}

/// Parses a secret (SDS).
///
/// # Errors
/// Like [`cluster()`], fails if a field is invalid, or is unsupported and would change behaviour.
pub fn secret(message: &tls_proto::Secret) -> Result<Secret, ParseError> {
    with_resource_name(Kind::Secret, &message.name, tls::secret(message))
}

fn unpack_resource<T: Message + Name + Default>(kind: Kind, any: &Any) -> Result<T, ParseError> {
    unpack(any).map_err(|error| ParseError::malformed(kind, error))
}

fn with_resource_name<T>(kind: Kind, name: &str, outcome: ParseResult<T>) -> Result<T, ParseError> {
    let outcome = if name.is_empty() {
        Err(error::invalid_field("name", "must not be empty"))
    } else {
        outcome
    };
    outcome.map_err(|error| ParseError::new(kind, name, error))
}
