//! The xDS resource types that a client can subscribe to.

use std::fmt;

/// An xDS resource type. The variants are in the order in which a server pushes them: clusters, endpoints, listeners,
/// routes. This order avoids references to resources that do not exist yet (make before break).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Cluster,
    Endpoint,
    Listener,
    Route,
    Secret,
}

impl Kind {
    /// All resource types, in push order.
    pub const ALL: [Kind; 5] = [
        Kind::Cluster,
        Kind::Endpoint,
        Kind::Listener,
        Kind::Route,
        Kind::Secret,
    ];

    pub fn type_url(self) -> &'static str {
        match self {
            Kind::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Kind::Endpoint => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Kind::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Kind::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
            Kind::Secret => "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
        }
    }

    /// Returns the resource type for a type URL, or `None` if the type is not served.
    pub fn from_type_url(url: &str) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.type_url() == url)
    }

    /// Returns the abbreviation of the type's discovery service: CDS, EDS, LDS, RDS or SDS.
    pub fn service(self) -> &'static str {
        match self {
            Kind::Cluster => "CDS",
            Kind::Endpoint => "EDS",
            Kind::Listener => "LDS",
            Kind::Route => "RDS",
            Kind::Secret => "SDS",
        }
    }

    /// Returns true if, in the state-of-the-world xDS protocol, a response must list every resource of this type. A
    /// resource that such a response omits is deleted. Responses for the other types may list only some resources.
    pub fn is_complete(self) -> bool {
        matches!(self, Kind::Cluster | Kind::Listener)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.service())
    }
}

#[cfg(test)]
mod tests {
    use prost::Name;

    use super::*;
    use crate::pb::envoy::{
        config::cluster::v3::Cluster, config::endpoint::v3::ClusterLoadAssignment,
        config::listener::v3::Listener, config::route::v3::RouteConfiguration,
        extensions::transport_sockets::tls::v3::Secret,
    };

    #[test]
    fn type_urls_match_message_types() {
        let urls = [
            Cluster::type_url(),
            ClusterLoadAssignment::type_url(),
            Listener::type_url(),
            RouteConfiguration::type_url(),
            Secret::type_url(),
        ];
        for (kind, url) in Kind::ALL.into_iter().zip(urls) {
            assert_eq!(kind.type_url(), url);
            assert_eq!(Kind::from_type_url(&url), Some(kind));
        }
        assert_eq!(Kind::from_type_url("type.googleapis.com/nothing"), None);
    }
}
