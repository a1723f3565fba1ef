//! The record of a Service: what a node needs for its rules, DNS records, environment variables and health checks.

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use prost::Message;
use trireme_model::metallb;

/// As in kube-proxy, a Service or an EndpointSlice with this label gets no rules.
pub(crate) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The default session affinity `timeoutSeconds`.
const DEFAULT_AFFINITY_SECONDS: u32 = 10_800;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Service {
    #[prost(string, tag = "1")]
    pub uid: String,
    /// The primary cluster IP comes first. A headless Service has none.
    #[prost(string, repeated, tag = "2")]
    pub cluster_ips: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    pub ports: Vec<Port>,
    #[prost(bool, tag = "4")]
    pub is_headless: bool,
    /// Set only for the type `ExternalName`.
    #[prost(string, optional, tag = "5")]
    pub external_name: Option<String>,
    #[prost(bool, tag = "6")]
    pub is_load_balancer: bool,
    #[prost(string, repeated, tag = "7")]
    pub external_ips: Vec<String>,
    /// The addresses in `status.loadBalancer`.
    #[prost(string, repeated, tag = "8")]
    pub load_balancer_ips: Vec<String>,
    /// True if the load balancer IPs were allocated from an IPAddressPool.
    #[prost(bool, tag = "9")]
    pub has_pool_addresses: bool,
    #[prost(string, repeated, tag = "10")]
    pub source_ranges: Vec<String>,
    /// The timeout of the session affinity `ClientIP`.
    #[prost(uint32, optional, tag = "11")]
    pub affinity_seconds: Option<u32>,
    #[prost(bool, tag = "12")]
    pub is_external_traffic_local: bool,
    #[prost(bool, tag = "13")]
    pub is_internal_traffic_local: bool,
    #[prost(int32, optional, tag = "14")]
    pub health_check_node_port: Option<i32>,
    #[prost(bool, tag = "15")]
    pub publishes_not_ready_addresses: bool,
    /// True if a label assigns the Service to another service proxy. It still gets DNS records and environment variables.
    #[prost(bool, tag = "16")]
    pub has_other_proxy: bool,
    #[prost(bool, tag = "17")]
    pub has_headless_label: bool,
}

/// A port of a Service or of an EndpointSlice.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Port {
    /// Empty for an unnamed port.
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub protocol: String,
    #[prost(int32, optional, tag = "3")]
    pub port: Option<i32>,
    #[prost(int32, optional, tag = "4")]
    pub node_port: Option<i32>,
}

impl Port {
    pub(crate) fn new(name: Option<String>, protocol: Option<String>, port: Option<i32>) -> Port {
        Port {
            name: name.unwrap_or_default(),
            protocol: protocol.unwrap_or_else(|| "TCP".to_owned()),
            port,
            node_port: None,
        }
    }
}

impl Service {
    /// Decodes a Service without the spare capacity that decoding leaves in the lists that every Service has.
    pub(crate) fn decode_compact(encoded: &[u8]) -> Option<Service> {
        let mut service = Service::decode(encoded).ok()?;
        service.cluster_ips.shrink_to_fit();
        service.ports.shrink_to_fit();
        Some(service)
    }
}

impl From<core::Service> for Service {
    fn from(service: core::Service) -> Service {
        let has_pool_addresses = !metallb::allocated_ips_typed(&service).is_empty();
        let metadata = service.metadata;
        let spec = service.spec.unwrap_or_default();
        let load_balancer = service.status.and_then(|status| status.load_balancer);
        let ingress = load_balancer.and_then(|load_balancer| load_balancer.ingress);

        let has_type = |name: &str| spec.type_.as_deref() == Some(name);
        let is_local = |policy: &Option<String>| policy.as_deref() == Some("Local");
        let port = |port: core::ServicePort| Port {
            node_port: port.node_port,
            ..Port::new(port.name, port.protocol, Some(port.port))
        };
        Service {
            cluster_ips: cluster_ips(&spec),
            affinity_seconds: affinity_seconds(&spec),
            is_headless: spec.cluster_ip.as_deref() == Some("None"),
            is_load_balancer: has_type("LoadBalancer"),
            external_name: has_type("ExternalName").then(|| spec.external_name.unwrap_or_default()),
            ports: spec.ports.into_iter().flatten().map(port).collect(),
            external_ips: spec.external_ips.unwrap_or_default(),
            load_balancer_ips: ingress
                .into_iter()
                .flatten()
                .filter_map(|entry| entry.ip)
                .collect(),
            has_pool_addresses,
            source_ranges: spec.load_balancer_source_ranges.unwrap_or_default(),
            is_external_traffic_local: is_local(&spec.external_traffic_policy),
            is_internal_traffic_local: is_local(&spec.internal_traffic_policy),
            health_check_node_port: spec.health_check_node_port,
            publishes_not_ready_addresses: spec.publish_not_ready_addresses == Some(true),
            has_other_proxy: label(&metadata, PROXY_NAME_LABEL).is_some(),
            has_headless_label: label(&metadata, HEADLESS_LABEL).is_some(),
            uid: metadata.uid.unwrap_or_default(),
        }
    }
}

fn cluster_ips(spec: &core::ServiceSpec) -> Vec<String> {
    let mut addresses: Vec<String> = Vec::new();
    for address in spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip) {
        if !matches!(address.as_str(), "" | "None") && !addresses.contains(address) {
            addresses.push(address.clone());
        }
    }
    addresses
}

fn affinity_seconds(spec: &core::ServiceSpec) -> Option<u32> {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }
    let config = spec.session_affinity_config.as_ref();
    let seconds = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let seconds = seconds.and_then(|seconds| u32::try_from(seconds).ok());
    Some(seconds.unwrap_or(DEFAULT_AFFINITY_SECONDS))
}

pub(crate) fn label<'a>(metadata: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(name).map(String::as_str)
}
