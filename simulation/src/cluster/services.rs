//! The DNS names and cluster IPs of Services, as one simulated node implements them.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{self as core, Node};
use rand::seq::IndexedRandom;
use trireme_agent::portable::{LocalFeed, NodeTopology, select_endpoints};
use trireme_client::Change;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_network_feed::service::{Port, Service};
use trireme_scenario::ZONE_LABEL;

use super::topology::LOAD_NODE;
use crate::scenarios::api;

/// One node's view of the Services. The agent's own code selects their endpoints.
#[derive(Default)]
pub struct Services {
    feed: LocalFeed,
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
            self.feed.apply(kind, change);
            return;
        }
        if let Change::Upsert(service) = &change
            && let Some(ip) = api::decode(service).and_then(cluster_ip)
        {
            let key = (meta::namespace(service).into(), meta::name(service).into());
            self.by_address.insert(ip, key);
        }
        self.feed.apply(kind, change);
    }

    fn service(&self, key: &(String, String)) -> Option<&Service> {
        self.feed.view().services.services.get(key).map(Arc::as_ref)
    }

    /// Resolves `NAME.NAMESPACE` to the cluster IP, or for a headless Service to a random endpoint with its own port.
    pub fn resolve(&self, host: &str, port: u16) -> Option<SocketAddrV4> {
        let (name, namespace) = host.split_once('.')?;
        let key = (namespace.to_owned(), name.to_owned());
        let service = self.service(&key)?;
        if !service.is_headless
            && let Ok(ip) = service.cluster_ips.first()?.parse()
        {
            return Some(SocketAddrV4::new(ip, port));
        }

        let port = find_port(service, port)?;
        let selected = select_endpoints(
            &self.feed.view().services,
            &key,
            port,
            NodeTopology::default(),
        );
        let endpoint = selected.cluster_wide.choose(&mut rand::rng())?;
        Some(SocketAddrV4::new(endpoint.address, endpoint.port))
    }

    /// Replaces a Service's address with a random endpoint, as the nftables rules of the client's node would. Returns
    /// `None` if there is no endpoint, or if the Node object is not known yet.
    pub fn translate(&self, node: Option<&Node>, to: SocketAddrV4) -> Option<SocketAddrV4> {
        let Some(key) = self.by_address.get(to.ip()) else {
            return Some(to);
        };
        let service = self.service(key)?;
        let metadata = &node?.metadata;
        let labels = metadata.labels.as_ref();
        let topology = NodeTopology {
            node: metadata.name.as_deref()?,
            zone: labels.and_then(|labels| Some(labels.get(ZONE_LABEL)?.as_str())),
        };

        let selected = select_endpoints(
            &self.feed.view().services,
            key,
            find_port(service, to.port())?,
            topology,
        );
        let mut endpoints = selected.cluster_wide;
        // The load stands for clients on all nodes.
        if service.is_internal_traffic_local && topology.node != LOAD_NODE {
            endpoints.retain(|endpoint| endpoint.local);
            endpoints.extend(selected.local_only);
        }
        let endpoint = endpoints.choose(&mut rand::rng())?;
        Some(SocketAddrV4::new(endpoint.address, endpoint.port))
    }
}

fn cluster_ip(service: core::Service) -> Option<Ipv4Addr> {
    service.spec?.cluster_ip?.parse().ok()
}

fn find_port(service: &Service, number: u16) -> Option<&Port> {
    let mut ports = service.ports.iter();
    ports.find(|port| port.port == Some(number.into()))
}
