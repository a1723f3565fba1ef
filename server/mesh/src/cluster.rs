//! Generates Envoy clusters (CDS): upstream destinations and their traffic policies.

mod inbound;
mod outbound;
mod policy;
pub mod transport;

use trireme_proxy_xds::metadata;
use trireme_reconcile::ObjectKey;

use crate::mesh_config::MeshConfig;
use crate::proto::{cluster as pb, core, duration, upstream};
use crate::reference;
use crate::service::{Origin, Service};

pub use inbound::inbound;
pub use outbound::{depends_on_locality, outbound, targets};

/// Source address of a sidecar's connections to its own application.
const INBOUND_SOURCE: &str = "127.0.0.6";
const INBOUND_SOURCE_IPV6: &str = "::6";
const HTTP_OPTIONS: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// An Envoy cluster under construction. The HTTP options are kept separately in `http` until `finish` packs them into
/// the cluster's `typed_extension_protocol_options`.
pub(crate) struct ClusterBuilder {
    pub cluster: pb::Cluster,
    pub http: Option<upstream::HttpProtocolOptions>,
}

impl ClusterBuilder {
    fn new(
        name: String,
        discovery: pb::cluster::DiscoveryType,
        mesh: &MeshConfig,
    ) -> ClusterBuilder {
        let lb_policy = match discovery {
            pb::cluster::DiscoveryType::OriginalDst => pb::cluster::LbPolicy::ClusterProvided,
            _ => pb::cluster::LbPolicy::RoundRobin,
        };
        ClusterBuilder {
            cluster: pb::Cluster {
                name,
                cluster_discovery_type: Some(pb::cluster::ClusterDiscoveryType::Type(
                    discovery as i32,
                )),
                lb_policy: lb_policy as i32,
                connect_timeout: duration(mesh.connect_timeout()),
                common_lb_config: Some(pb::cluster::CommonLbConfig::default()),
                ..pb::Cluster::default()
            },
            http: None,
        }
    }

    fn finish(mut self) -> pb::Cluster {
        if let Some(mut http) = self.http {
            use upstream::http_protocol_options as options;
            // Envoy requires `HttpProtocolOptions` to specify an upstream protocol. If none is set, use HTTP/1.1, which
            // is also the default for a cluster without these options.
            http.upstream_protocol_options.get_or_insert_with(|| {
                options::UpstreamProtocolOptions::ExplicitHttpConfig(options::ExplicitHttpConfig {
                    protocol_config: Some(
                        options::explicit_http_config::ProtocolConfig::HttpProtocolOptions(
                            core::Http1ProtocolOptions::default(),
                        ),
                    ),
                })
            });
            self.cluster
                .typed_extension_protocol_options
                .insert(HTTP_OPTIONS.to_owned(), trireme_proxy_xds::pack(&http));
        }
        self.cluster
    }

    /// Uses HTTP/2 with prior knowledge for upstream connections.
    fn use_http2(&mut self) {
        use upstream::http_protocol_options as options;
        let http = self.http.get_or_insert_default();
        http.upstream_protocol_options = Some(
            options::UpstreamProtocolOptions::ExplicitHttpConfig(options::ExplicitHttpConfig {
                protocol_config: Some(
                    options::explicit_http_config::ProtocolConfig::Http2ProtocolOptions(
                        core::Http2ProtocolOptions::default(),
                    ),
                ),
            }),
        );
    }

    /// Uses the same HTTP version upstream as the downstream client does.
    fn use_downstream_protocol(&mut self) {
        use upstream::http_protocol_options as options;
        let http = self.http.get_or_insert_default();
        http.upstream_protocol_options = Some(
            options::UpstreamProtocolOptions::UseDownstreamProtocolConfig(
                options::UseDownstreamHttpConfig {
                    http_protocol_options: Some(core::Http1ProtocolOptions::default()),
                    http2_protocol_options: Some(core::Http2ProtocolOptions::default()),
                    ..options::UseDownstreamHttpConfig::default()
                },
            ),
        );
    }

    fn http2(&mut self) -> Option<&mut core::Http2ProtocolOptions> {
        use upstream::http_protocol_options as options;
        match self.http.as_mut()?.upstream_protocol_options.as_mut()? {
            options::UpstreamProtocolOptions::ExplicitHttpConfig(explicit) => {
                match explicit.protocol_config.as_mut()? {
                    options::explicit_http_config::ProtocolConfig::Http2ProtocolOptions(http2) => {
                        Some(http2)
                    }
                    _ => None,
                }
            }
            _ => None,
        }
    }

    fn set_services(&mut self, services: &[&Service]) {
        let services: Vec<metadata::Service> = services
            .iter()
            .map(|service| metadata::Service {
                host: service.host.clone(),
                name: service.name.clone(),
                namespace: service.namespace.clone(),
            })
            .collect();
        metadata::set_services(&mut self.cluster.metadata, &services);
    }
}

/// Returns the xDS metadata value that identifies the ServiceEntry that defines a service. Returns `None` for a
/// Kubernetes Service, as in Istio.
pub(crate) fn service_reference(service: &Service) -> Option<String> {
    (service.origin == Origin::ServiceEntry).then(|| {
        reference(
            "ServiceEntry",
            &ObjectKey::new(service.namespace.clone(), service.name.clone()),
        )
    })
}
