//! The DNS names and cluster IPs of Services, as one simulated node implements them.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use k8s_openapi::api::core::v1::{Node, Service, ServicePort, ServiceSpec};
use rand::seq::IndexedRandom;
use trireme_agent::portable::{self, NodeTopology, select_endpoints};
use trireme_client::Change;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_scenario::ZONE_LABEL;

use super::topology::LOAD_NODE;
use crate::scenarios::api;

/// One node's view of the Services. The agent's own code selects their endpoints.
#[derive(Default)]
pub struct Services {
    all: portable::Services,
    /// The namespace and name of the Service with each cluster IP.
    by_address: BTreeMap<Ipv4Addr, (String, String)>,
}

impl Services {
    pub fn apply(&mut self, kind: &Kind, mut change: Change) {
        if kind != kinds::SERVICE {
            // The agent's selection skips the slices of headless Services, but `resolve` uses it in place of DNS.
            if let Change::Upsert(slice) = &mut change
                && let Some(labels) = slice["metadata"]["labels"].as_object_mut()
            {
                labels.remove("service.kubernetes.io/headless");
            }
            self.all.apply_slice_change(change);
            return;
        }
        if let Change::Upsert(service) = &change
            && let Some(ip) = api::decode(service).and_then(cluster_ip)
        {
            let key = (meta::namespace(service).into(), meta::name(service).into());
            self.by_address.insert(ip, key);
        }
        self.all.apply_service_change(change);
    }

    fn spec(&self, key: &(String, String)) -> Option<&ServiceSpec> {
        self.all.services.get(key)?.spec.as_ref()
    }

    /// Resolves `NAME.NAMESPACE` to the cluster IP, or for a headless Service to a random endpoint with its own port.
    pub fn resolve(&self, host: &str, port: u16) -> Option<SocketAddrV4> {
        let (name, namespace) = host.split_once('.')?;
        let key = (namespace.to_owned(), name.to_owned());
        let spec = self.spec(&key)?;
        if let Ok(ip) = spec.cluster_ip.as_ref()?.parse() {
            return Some(SocketAddrV4::new(ip, port));
        }

        let port = find_port(spec, port)?;
        let selected = select_endpoints(&self.all, &key, port, NodeTopology::default());
        let endpoint = selected.cluster_wide.choose(&mut rand::rng())?;
        Some(SocketAddrV4::new(endpoint.address, endpoint.port))
    }

    /// Replaces a Service's address with a random endpoint, as the nftables rules of the client's node would. Returns
    /// `None` if there is no endpoint, or if the Node object is not known yet.
    pub fn translate(&self, node: Option<&Node>, to: SocketAddrV4) -> Option<SocketAddrV4> {
        let Some(key) = self.by_address.get(to.ip()) else {
            return Some(to);
        };
        let spec = self.spec(key)?;
        let metadata = &node?.metadata;
        let labels = metadata.labels.as_ref();
        let topology = NodeTopology {
            node: metadata.name.as_deref()?,
            zone: labels.and_then(|labels| Some(labels.get(ZONE_LABEL)?.as_str())),
        };

        let selected = select_endpoints(&self.all, key, find_port(spec, to.port())?, topology);
        let mut endpoints = selected.cluster_wide;
        // The load stands for clients on all nodes.
        if spec.internal_traffic_policy.as_deref() == Some("Local") && topology.node != LOAD_NODE {
            endpoints.retain(|endpoint| endpoint.local);
            endpoints.extend(selected.local_only);
        }
        let endpoint = endpoints.choose(&mut rand::rng())?;
        Some(SocketAddrV4::new(endpoint.address, endpoint.port))
    }
}

fn cluster_ip(service: Service) -> Option<Ipv4Addr> {
    service.spec?.cluster_ip?.parse().ok()
}

fn find_port(spec: &ServiceSpec, number: u16) -> Option<&ServicePort> {
    let mut ports = spec.ports.iter().flatten();
    ports.find(|port| port.port == i32::from(number))
}
