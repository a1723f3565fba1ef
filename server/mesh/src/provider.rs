//! Resolves the mesh's extension providers to the clusters that proxies call.

use std::sync::Arc;

use trireme_model::istio::Duration;

use crate::mesh_config::Provider;
use crate::proto::{core, duration};
use crate::service::Service;
use crate::view::View;
use crate::workload::Role;
use crate::{cluster_name, ownership};

/// The service and port of an extension provider.
pub struct ProviderService<'a> {
    pub service: &'a Arc<Service>,
    port: u32,
}

impl<'a> ProviderService<'a> {
    pub fn of(view: &'a View, provider: &Provider) -> Option<ProviderService<'a>> {
        let (host, port) = provider.service()?;
        let root = &view.mesh.root_namespace;
        let candidates = view.registry.for_host(host).iter();
        // Unless MeshConfig specifies the provider's namespace, only use a service that is defined in the namespace
        // that owns the provider's host.
        let mut candidates = candidates.filter(|service| {
            provider.namespace().is_some()
                || ownership::is_visible(view, service, root, Role::Router)
        });
        let service = candidates.find(|service| {
            provider
                .namespace()
                .is_none_or(|only| service.namespace == only)
        })?;
        service
            .port(port)
            .map(|_| ProviderService { service, port })
    }

    pub fn supports_grpc(&self) -> bool {
        self.service
            .port(self.port)
            .is_some_and(|port| port.protocol.is_http2())
    }

    fn cluster(&self) -> String {
        cluster_name::outbound(self.port, "", &self.service.host)
    }

    pub fn grpc(&self, timeout: Duration) -> core::GrpcService {
        use core::grpc_service::{EnvoyGrpc, TargetSpecifier};
        core::GrpcService {
            target_specifier: Some(TargetSpecifier::EnvoyGrpc(EnvoyGrpc {
                cluster_name: self.cluster(),
                authority: self.service.host.clone(),
                ..EnvoyGrpc::default()
            })),
            timeout: duration(timeout),
            ..core::GrpcService::default()
        }
    }

    pub fn http(&self, path: &str, timeout: Duration) -> core::HttpUri {
        core::HttpUri {
            uri: format!("http://{}{path}", self.service.host),
            http_upstream_type: Some(core::http_uri::HttpUpstreamType::Cluster(self.cluster())),
            timeout: duration(timeout),
        }
    }
}

pub fn header(name: &str, value: &str) -> core::HeaderValue {
    core::HeaderValue {
        key: name.to_owned(),
        value: value.to_owned(),
        ..core::HeaderValue::default()
    }
}
