//! The mesh's model of a service, built from a Kubernetes Service or a ServiceEntry.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trireme_model::istio;
use trireme_reconcile::ObjectKey;

use crate::host;
use crate::ip_family::IpFamily;
use crate::protocol::Protocol;
use crate::waypoint_label;

/// The wildcard address, used for a service without a virtual IP. It matches any destination on the service's port.
pub const ANY_ADDRESS: &str = "0.0.0.0";
const EXPORT_TO_ANNOTATION: &str = "networking.istio.io/exportTo";
const DISTRIBUTION_ANNOTATION: &str = "networking.istio.io/traffic-distribution";
const REGION: &str = "topology.kubernetes.io/region";
const ZONE: &str = "topology.kubernetes.io/zone";
const HOSTNAME: &str = "kubernetes.io/hostname";

/// How a proxy discovers the endpoints of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resolution {
    /// The control plane sends the endpoints over EDS.
    Endpoints,
    /// The proxy resolves DNS and uses all returned addresses.
    Dns,
    /// The proxy resolves DNS and uses the first returned address.
    DnsRoundRobin,
    /// The proxy connects to the original destination address.
    Passthrough,
    /// The service is an ExternalName alias of another host.
    Alias,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Kubernetes,
    ServiceEntry,
}

/// The namespaces that an object is exported to.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Visibility {
    #[default]
    Everywhere,
    /// The object is not exported to any namespace, which is written as `~` in `exportTo`.
    Nowhere,
    In(BTreeSet<String>),
}

impl Visibility {
    /// Parses the `exportTo` list of an object in `namespace`.
    pub fn read<'a>(export_to: impl IntoIterator<Item = &'a str>, namespace: &str) -> Visibility {
        let mut namespaces = BTreeSet::new();
        let mut nowhere = false;
        for entry in export_to {
            match entry.trim() {
                "" => {}
                "*" => return Visibility::Everywhere,
                "~" => nowhere = true,
                "." => drop(namespaces.insert(namespace.to_owned())),
                other => drop(namespaces.insert(other.to_owned())),
            }
        }
        match (namespaces.is_empty(), nowhere) {
            (true, false) => Visibility::Everywhere,
            (true, true) => Visibility::Nowhere,
            (false, _) => Visibility::In(namespaces),
        }
    }

    pub fn includes(&self, namespace: &str) -> bool {
        match self {
            Visibility::Everywhere => true,
            Visibility::Nowhere => false,
            Visibility::In(namespaces) => namespaces.contains(namespace),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TargetPort {
    Number(u32),
    Name(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub number: u32,
    pub name: String,
    pub protocol: Protocol,
    pub target: TargetPort,
}

/// A service as the mesh sees it, built from a Kubernetes Service or from one host of a ServiceEntry.
#[derive(Debug, Clone, PartialEq)]
pub struct Service {
    /// The hostname, in lowercase.
    pub host: String,
    pub namespace: String,
    pub name: String,
    pub origin: Origin,
    /// The Service or ServiceEntry that defines this service.
    pub source: ObjectKey,
    pub created: Option<Timestamp>,
    pub ports: Vec<Port>,
    /// Virtual IPs or CIDRs. Empty if the service has none.
    pub addresses: Vec<String>,
    /// The IP families of a Kubernetes Service's addresses and endpoints. Empty for aliases and ServiceEntries.
    pub families: Vec<IpFamily>,
    pub resolution: Resolution,
    pub mesh_external: bool,
    pub visibility: Visibility,
    /// True if the Service or ServiceEntry specifies `exportTo` itself. Otherwise its visibility comes from the default
    /// in MeshConfig.
    pub has_export_to: bool,
    pub selector: BTreeMap<String, String>,
    /// The target host of an ExternalName Service.
    pub external_name: String,
    pub publish_not_ready: bool,
    /// True if clients get only the endpoints on their own node.
    pub node_local: bool,
    /// The topology labels in which a preferred endpoint equals its client, from `trafficDistribution`.
    pub preferred_topology: &'static [&'static str],
    /// The waypoint that the Service's labels name.
    pub waypoint: Option<ObjectKey>,
    /// Endpoints defined inline in the ServiceEntry.
    pub endpoints: Vec<istio::WorkloadEntrySpec>,
    pub subject_alt_names: Vec<String>,
}

fn preferred_topology(traffic_distribution: Option<&str>) -> &'static [&'static str] {
    match traffic_distribution {
        Some("PreferClose" | "PreferSameZone") => &[REGION, ZONE],
        Some("PreferSameNode") => &[REGION, ZONE, HOSTNAME],
        _ => &[],
    }
}

impl Service {
    pub fn port(&self, number: u32) -> Option<&Port> {
        self.ports.iter().find(|port| port.number == number)
    }

    /// Returns the service's primary address, or the wildcard address if it has none.
    pub fn address(&self) -> &str {
        self.addresses.first().map_or(ANY_ADDRESS, String::as_str)
    }

    /// Returns true if the service has no virtual IP and clients connect to its endpoints directly.
    pub fn is_headless(&self) -> bool {
        self.resolution == Resolution::Passthrough && self.addresses.is_empty()
    }

    /// Returns true if the service's endpoints are delivered over EDS.
    pub fn has_endpoint_resources(&self) -> bool {
        // `Passthrough` services count too. Sidecars connect to their original destination address, but gateways and
        // proxyless gRPC clients get their endpoints over EDS.
        matches!(
            self.resolution,
            Resolution::Endpoints | Resolution::Passthrough
        )
    }

    /// Converts a Kubernetes Service. Returns `None` if it has no name.
    pub fn from_kubernetes(service: &core::Service) -> Option<Service> {
        let name = service.metadata.name.clone()?;
        let namespace = service.metadata.namespace.clone().unwrap_or_default();
        let spec = service.spec.clone().unwrap_or_default();
        let external_name = match spec.type_.as_deref() {
            Some("ExternalName") => spec.external_name.unwrap_or_default().to_ascii_lowercase(),
            _ => String::new(),
        };
        let mut addresses: Vec<String> = spec.cluster_ips.unwrap_or_default();
        if addresses.is_empty() {
            addresses.extend(spec.cluster_ip);
        }

        let headless = addresses.iter().any(|address| address == "None");
        addresses.retain(|address| !address.is_empty() && address != "None");
        let mut families: Vec<IpFamily> = match addresses.is_empty() {
            true => spec
                .ip_families
                .iter()
                .flatten()
                .map(|name| IpFamily::from_name(name))
                .collect(),
            false => addresses
                .iter()
                .map(|address| IpFamily::of(address))
                .collect(),
        };
        if families.is_empty() && external_name.is_empty() {
            families.push(IpFamily::Ipv4);
        }

        let resolution = match (external_name.is_empty(), headless) {
            (false, _) => Resolution::Alias,
            (true, true) => Resolution::Passthrough,
            (true, false) => Resolution::Endpoints,
        };
        let ports = spec.ports.unwrap_or_default().into_iter().map(|port| {
            let number = u32::try_from(port.port).unwrap_or(0);
            let name = port.name.unwrap_or_default();
            let transport = port.protocol.as_deref().unwrap_or("TCP");
            Port {
                number,
                protocol: Protocol::from_service_port(
                    number,
                    &name,
                    transport,
                    port.app_protocol.as_deref(),
                ),
                target: match port.target_port {
                    Some(IntOrString::Int(0)) | None => TargetPort::Number(number),
                    Some(IntOrString::Int(target)) => {
                        TargetPort::Number(u32::try_from(target).unwrap_or(0))
                    }
                    Some(IntOrString::String(name)) => TargetPort::Name(name),
                },
                name,
            }
        });

        let annotation = |name: &str| {
            service
                .metadata
                .annotations
                .as_ref()?
                .get(name)
                .map(String::as_str)
        };
        let export_to = annotation(EXPORT_TO_ANNOTATION).unwrap_or_default();
        let distribution = spec
            .traffic_distribution
            .as_deref()
            .or(annotation(DISTRIBUTION_ANNOTATION));
        let labels = service.metadata.labels.as_ref();
        Some(Service {
            host: host::service(&name, &namespace),
            waypoint: labels.and_then(|labels| waypoint_label::named_in(labels, &namespace)),
            has_export_to: !export_to.is_empty(),
            visibility: Visibility::read(export_to.split(','), &namespace),
            source: ObjectKey::new(namespace.clone(), name.clone()),
            name,
            namespace,
            origin: Origin::Kubernetes,
            created: service
                .metadata
                .creation_timestamp
                .as_ref()
                .map(|time| time.0),
            ports: ports.collect(),
            addresses,
            families,
            resolution,
            mesh_external: false,
            selector: spec.selector.unwrap_or_default(),
            external_name,
            publish_not_ready: spec.publish_not_ready_addresses == Some(true),
            node_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            preferred_topology: preferred_topology(distribution),
            endpoints: Vec::new(),
            subject_alt_names: Vec::new(),
        })
    }

    /// Converts a ServiceEntry into one service per host.
    pub fn from_service_entry(entry: &istio::ServiceEntry) -> Vec<Service> {
        let spec = &entry.spec;
        let resolution = match spec.resolution {
            istio::Resolution::Static => Resolution::Endpoints,
            istio::Resolution::Dns => Resolution::Dns,
            istio::Resolution::DnsRoundRobin => Resolution::DnsRoundRobin,
            istio::Resolution::None | istio::Resolution::DynamicDns => Resolution::Passthrough,
        };
        let ports: Vec<Port> = spec
            .ports
            .iter()
            .map(|port| Port {
                number: port.number,
                name: port.name.clone(),
                protocol: match port.protocol.as_str() {
                    "" => Protocol::from_service_port(port.number, &port.name, "TCP", None),
                    text => Protocol::parse(text),
                },
                target: TargetPort::Number(match port.target_port {
                    0 => port.number,
                    target => target,
                }),
            })
            .collect();

        // The first address decides whether the service's listener matches by CIDR.
        let mut addresses = spec.addresses.clone();
        addresses.sort_by_key(|address| !address.contains('/'));
        let labels = entry.metadata.labels.as_ref();
        let annotations = entry.metadata.annotations.as_ref();
        let distribution =
            annotations.and_then(|annotations| annotations.get(DISTRIBUTION_ANNOTATION));
        let hosts = spec.hosts.iter().map(|host| host.to_ascii_lowercase());
        hosts
            .map(|host| Service {
                host,
                namespace: entry.namespace().to_owned(),
                name: entry.name().to_owned(),
                origin: Origin::ServiceEntry,
                source: ObjectKey::of(&entry.metadata),
                created: entry
                    .metadata
                    .creation_timestamp
                    .as_ref()
                    .map(|time| time.0),
                ports: ports.clone(),
                addresses: addresses.clone(),
                families: Vec::new(),
                resolution,
                mesh_external: spec.location == istio::Location::MeshExternal,
                has_export_to: !spec.export_to.is_empty(),
                visibility: Visibility::read(
                    spec.export_to.iter().map(String::as_str),
                    entry.namespace(),
                ),
                selector: spec
                    .workload_selector
                    .as_ref()
                    .map(|selector| selector.labels.clone())
                    .unwrap_or_default(),
                external_name: String::new(),
                publish_not_ready: false,
                node_local: false,
                preferred_topology: preferred_topology(distribution.map(String::as_str)),
                waypoint: labels
                    .and_then(|labels| waypoint_label::named_in(labels, entry.namespace())),
                endpoints: spec.endpoints.clone(),
                subject_alt_names: spec.subject_alt_names.clone(),
            })
            .collect()
    }
}
