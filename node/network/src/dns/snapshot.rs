//! An immutable snapshot of the Services and endpoints that cluster DNS serves.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::service::Protocol;

/// The Services and endpoints that cluster DNS serves, at one point in time. Lookups by name and by address are binary
/// searches, because sorted lists need much less memory than maps.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// Lowercase labels of the cluster domain, such as `["cluster", "local"]`.
    domain: Vec<String>,
    /// Sorted by namespace and name.
    services: Vec<ServiceRecord>,
    /// The index for reverse (PTR) lookups, sorted by address.
    reverse_index: Vec<ReverseEntry>,
    /// True if the Services are not known yet, as opposed to there being none.
    pub(super) is_unknown: bool,
}

/// A cluster IP, or the address of an endpoint of a headless Service.
#[derive(Debug, Clone)]
struct ReverseEntry {
    address: IpAddr,
    /// The position in [`Snapshot::services`].
    service: usize,
    /// The position among the Service's endpoints, or `None` for a cluster IP.
    endpoint: Option<usize>,
}

/// The fields of a Service that DNS uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    pub namespace: String,
    pub name: String,
    pub address: ServiceAddress,
    /// The Service's `spec.ports`.
    pub ports: Vec<PortRecord>,
    /// The Service's ready endpoints, or all of its endpoints if it sets `publishNotReadyAddresses`. DNS uses them only
    /// if the Service is headless.
    pub endpoints: Vec<EndpointRecord>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceAddress {
    Cluster(Vec<IpAddr>),
    Headless,
    ExternalName(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRecord {
    /// The port name, which is empty for a Service's single unnamed port.
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRecord {
    pub address: IpAddr,
    /// The endpoint's hostname in its EndpointSlice. It is the pod's `spec.hostname` if `spec.subdomain` equals the
    /// Service name.
    pub hostname: Option<String>,
    /// The ports of the endpoint's EndpointSlice.
    pub ports: Vec<PortRecord>,
}

impl ServiceRecord {
    fn key(&self) -> (&str, &str) {
        (&self.namespace, &self.name)
    }
}

impl EndpointRecord {
    /// Returns the endpoint's DNS label under its Service: the endpoint's hostname or, if it has none, its IP address
    /// written with dashes, such as `10-42-0-5`.
    pub fn label(&self) -> String {
        self.hostname
            .as_ref()
            .map_or_else(|| dashed(self.address), |name| name.to_ascii_lowercase())
    }
}

pub(super) fn dashed(address: IpAddr) -> String {
    address.to_string().replace(['.', ':'], "-")
}

fn reverse_index(services: &[ServiceRecord]) -> Vec<ReverseEntry> {
    let mut index = Vec::with_capacity(services.len());
    for (service, record) in services.iter().enumerate() {
        match &record.address {
            ServiceAddress::Cluster(addresses) => {
                index.extend(addresses.iter().map(|address| ReverseEntry {
                    address: *address,
                    service,
                    endpoint: None,
                }));
            }
            ServiceAddress::Headless => {
                let endpoints = record.endpoints.iter().enumerate();
                index.extend(endpoints.map(|(position, endpoint)| ReverseEntry {
                    address: endpoint.address,
                    service,
                    endpoint: Some(position),
                }));
            }
            ServiceAddress::ExternalName(_) => {}
        }
    }
    index.sort_unstable_by_key(|entry| (entry.address, entry.service, entry.endpoint));
    index
}

impl Snapshot {
    /// Builds a snapshot for the cluster domain `domain`, such as `cluster.local`.
    pub fn new(domain: &str, services: impl IntoIterator<Item = ServiceRecord>) -> Snapshot {
        let mut services = Vec::from_iter(services);
        services.sort_unstable_by(|one, other| one.key().cmp(&other.key()));
        Snapshot {
            domain: domain
                .split('.')
                .filter(|label| !label.is_empty())
                .map(str::to_ascii_lowercase)
                .collect(),
            reverse_index: reverse_index(&services),
            services,
            is_unknown: false,
        }
    }

    /// Returns a snapshot that answers names in the cluster domain with SERVFAIL, which clients do not take as absence.
    pub fn unknown(domain: &str) -> Snapshot {
        Snapshot {
            is_unknown: true,
            ..Snapshot::new(domain, [])
        }
    }

    pub fn domain(&self) -> &[String] {
        &self.domain
    }

    pub fn services(&self) -> &[ServiceRecord] {
        &self.services
    }

    pub fn service(&self, namespace: &str, name: &str) -> Option<&ServiceRecord> {
        let position = self
            .services
            .binary_search_by(|service| service.key().cmp(&(namespace, name)));
        self.services.get(position.ok()?)
    }

    /// Returns the cluster IPs or, if it is headless, the endpoints of the Service `NAME.NAMESPACE[.svc[.DOMAIN]]`.
    pub fn addresses_of(&self, host: &str) -> Option<Vec<IpAddr>> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let labels: Vec<&str> = host.split('.').collect();
        let service = match &labels[..] {
            [name, namespace] | [name, namespace, "svc"] => self.service(namespace, name)?,
            [name, namespace, "svc", domain @ ..] if domain == self.domain => {
                self.service(namespace, name)?
            }
            _ => return None,
        };
        match &service.address {
            ServiceAddress::Cluster(addresses) => Some(addresses.clone()),
            ServiceAddress::Headless => Some(
                service
                    .endpoints
                    .iter()
                    .map(|endpoint| endpoint.address)
                    .collect(),
            ),
            ServiceAddress::ExternalName(_) => None,
        }
    }

    pub(super) fn has_namespace(&self, namespace: &str) -> bool {
        self.services
            .binary_search_by(|service| service.namespace.as_str().cmp(namespace))
            .is_ok()
    }

    /// Returns the PTR names of an address, as labels relative to the cluster domain.
    ///
    /// An address can have several names, because a pod can be in several headless
    /// Services. If any of the names come from an explicit hostname, only those names are returned. Otherwise, all
    /// names that were generated from the IP address are returned.
    pub(super) fn names_of(&self, address: IpAddr) -> Option<Vec<Vec<String>>> {
        let first = self
            .reverse_index
            .partition_point(|entry| entry.address < address);
        let entries = self.reverse_index[first..].iter();

        let mut explicit = Vec::new();
        let mut generated = Vec::new();
        for entry in entries.take_while(|entry| entry.address == address) {
            let service = &self.services[entry.service];
            let endpoint = entry.endpoint.map(|position| &service.endpoints[position]);
            let mut name = Vec::from_iter(endpoint.map(EndpointRecord::label));
            name.extend([
                service.name.clone(),
                service.namespace.clone(),
                "svc".to_owned(),
            ]);

            match endpoint.is_some_and(|endpoint| endpoint.hostname.is_none()) {
                true => generated.push(name),
                false => explicit.push(name),
            }
        }
        [explicit, generated]
            .into_iter()
            .find(|names| !names.is_empty())
    }
}
