use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::service::Protocol;

/// Everything the server knows, at one moment. Making one costs time in
/// proportion to the services; looking up does not.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// Labels of the cluster's domain, lower case: `["cluster", "local"]`.
    domain: Vec<String>,
    /// Namespace → name → service.
    services: BTreeMap<String, BTreeMap<String, ServiceRecord>>,
    /// For reverse lookups.
    names: BTreeMap<IpAddr, Names>,
}

/// What an address is called, as labels below the domain.
#[derive(Debug, Clone, Default)]
struct Names {
    /// By somebody's wish.
    explicit: Vec<Vec<String>>,
    /// Made of the address.
    generated: Vec<Vec<String>>,
}

/// A Service as DNS shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceRecord {
    pub namespace: String,
    pub name: String,
    pub address: ServiceAddress,
    /// `spec.ports`.
    pub ports: Vec<PortRecord>,
    /// The endpoints that are ready (all of them with
    /// `publishNotReadyAddresses`); used for headless services only.
    pub endpoints: Vec<EndpointRecord>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceAddress {
    Cluster(Vec<IpAddr>),
    Headless,
    ExternalName(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortRecord {
    /// Empty for the one unnamed port.
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointRecord {
    pub address: IpAddr,
    /// The endpoint's hostname in its EndpointSlice (the pod's
    /// `spec.hostname` where `spec.subdomain` names the service).
    pub hostname: Option<String>,
    /// The endpoint slice's ports.
    pub ports: Vec<PortRecord>,
}

impl EndpointRecord {
    /// The label below the service's name.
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
    /// `domain` is the cluster's, such as `cluster.local`.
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
            let below = vec![
                service.name.clone(),
                service.namespace.clone(),
                "svc".to_owned(),
            ];
            match &service.address {
                ServiceAddress::Cluster(addresses) => {
                    for address in addresses {
                        let names = snapshot.names.entry(*address).or_default();
                        names.explicit.push(below.clone());
                    }
                }
                ServiceAddress::Headless => {
                    for endpoint in &service.endpoints {
                        let mut name = vec![endpoint.label()];
                        name.extend(below.iter().cloned());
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

    pub fn domain(&self) -> &[String] {
        &self.domain
    }

    pub fn service(&self, namespace: &str, name: &str) -> Option<&ServiceRecord> {
        self.services.get(namespace)?.get(name)
    }

    pub(super) fn has_namespace(&self, namespace: &str) -> bool {
        self.services.contains_key(namespace)
    }

    /// A pod may be in several headless services: those that give it a hostname name it, and where none does, all do.
    pub(super) fn names_of(&self, address: IpAddr) -> Option<&[Vec<String>]> {
        let names = self.names.get(&address)?;
        Some(match names.explicit.is_empty() {
            true => names.generated.as_slice(),
            false => names.explicit.as_slice(),
        })
    }
}
