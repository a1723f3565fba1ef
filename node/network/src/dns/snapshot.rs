//! An immutable snapshot of the Services and endpoints that cluster DNS serves.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::service::Protocol;

/// The Services and endpoints that cluster DNS serves, at one point in time. Building a snapshot takes time linear in
/// the number of Services. Lookups by name and by address use indexes.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// Lowercase labels of the cluster domain, such as `["cluster", "local"]`.
    domain: Vec<String>,
    /// Services by namespace and name.
    services: BTreeMap<String, BTreeMap<String, ServiceRecord>>,
    /// The DNS names of each Service IP and endpoint IP, for reverse (PTR) lookups.
    names: BTreeMap<IpAddr, Names>,
    /// True if the Services are not known yet, as opposed to there being none.
    pub(super) is_unknown: bool,
}

/// The PTR names of an address, as labels relative to the cluster domain.
#[derive(Debug, Clone, Default)]
struct Names {
    /// The PTR names that come from a Service's name or from an endpoint's explicit hostname.
    explicit: Vec<Vec<String>>,
    /// The PTR names that are generated from the IP address of an endpoint without a hostname, such as `10-42-0-5`
    /// under its Service's name.
    generated: Vec<Vec<String>>,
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

impl Snapshot {
    /// Builds a snapshot for the cluster domain `domain`, such as `cluster.local`.
    pub fn new(domain: &str, services: impl IntoIterator<Item = ServiceRecord>) -> Snapshot {
        let mut snapshot = Snapshot {
            domain: domain
                .split('.')
                .filter(|label| !label.is_empty())
                .map(str::to_ascii_lowercase)
                .collect(),
            ..Snapshot::default()
        };
        for service in services {
            let relative = vec![
                service.name.clone(),
                service.namespace.clone(),
                "svc".to_owned(),
            ];
            match &service.address {
                ServiceAddress::Cluster(addresses) => {
                    for address in addresses {
                        let names = snapshot.names.entry(*address).or_default();
                        names.explicit.push(relative.clone());
                    }
                }
                ServiceAddress::Headless => {
                    for endpoint in &service.endpoints {
                        let mut name = vec![endpoint.label()];
                        name.extend(relative.iter().cloned());
                        let names = snapshot.names.entry(endpoint.address).or_default();
                        match endpoint.hostname {
                            Some(_) => names.explicit.push(name),
                            None => names.generated.push(name),
                        }
                    }
                }
                ServiceAddress::ExternalName(_) => {}
            }

            let in_namespace = snapshot
                .services
                .entry(service.namespace.clone())
                .or_default();
            in_namespace.insert(service.name.clone(), service);
        }
        snapshot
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

    pub fn services(&self) -> impl Iterator<Item = &ServiceRecord> {
        self.services.values().flat_map(BTreeMap::values)
    }

    pub fn service(&self, namespace: &str, name: &str) -> Option<&ServiceRecord> {
        self.services.get(namespace)?.get(name)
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
        self.services.contains_key(namespace)
    }

    /// Returns the PTR names of an address. An address can have several names, because a pod can be in several headless
    /// Services. If any of the names come from an explicit hostname, only those names are returned. Otherwise, all
    /// names that were generated from the IP address are returned.
    pub(super) fn names_of(&self, address: IpAddr) -> Option<&[Vec<String>]> {
        let names = self.names.get(&address)?;
        Some(match names.explicit.is_empty() {
            true => names.generated.as_slice(),
            false => names.explicit.as_slice(),
        })
    }
}
