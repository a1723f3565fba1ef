//! The DNS names and cluster IPs of Services, as one simulated node implements them.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use k8s_openapi::api::core::v1::{Node, ServiceSpec};
use rand::seq::IndexedRandom;
use trireme_agent::portable::{self, NodeTopology, select_endpoints};
use trireme_client::Change;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;

/// One node's view of the Services. The agent's own code selects their endpoints.
#[derive(Default)]
pub struct Services {
    all: portable::Services,
    /// The namespace and name of the Service with each cluster IP.
    by_address: BTreeMap<Ipv4Addr, (String, String)>,
}

impl Services {
    pub fn apply(&mut self, kind: &Kind, change: Change) {
        if kind != kinds::SERVICE {
            self.all.apply_slice_change(change);
            return;
        }
        if let Change::Upsert(service) = &change
            && let Some(Ok(ip)) = service["spec"]["clusterIP"].as_str().map(str::parse)
        {
            self.by_address.insert(
                ip,
                (meta::namespace(service).into(), meta::name(service).into()),
            );
        }
        self.all.apply_service_change(change);
    }

    fn spec(&self, key: &(String, String)) -> Option<&ServiceSpec> {
        self.all.services.get(key)?.spec.as_ref()
    }

    /// Resolves `NAME.NAMESPACE` to the cluster IP, or for a headless Service to a random endpoint.
    pub fn resolve(&self, host: &str) -> Option<Ipv4Addr> {
        let (name, namespace) = host.split_once('.')?;
        let key = (namespace.to_owned(), name.to_owned());
        let spec = self.spec(&key)?;
        spec.cluster_ip.as_ref()?.parse().ok().or_else(|| {
            let selected = select_endpoints(
                &self.all,
                &key,
                spec.ports.as_ref()?.first()?,
                NodeTopology::default(),
            );
            Some(selected.cluster_wide.choose(&mut rand::rng())?.address)
        })
    }

    /// Replaces a Service's address with a random endpoint, for a client on the given node. Returns `None` if there is
    /// no endpoint, or if the Node object is not known yet.
    pub fn translate(
        &self,
        node_name: &str,
        node: Option<&Node>,
        to: SocketAddrV4,
    ) -> Option<SocketAddrV4> {
        let Some(key) = self.by_address.get(to.ip()) else {
            return Some(to);
        };
        let spec = self.spec(key)?;
        let port = spec
            .ports
            .iter()
            .flatten()
            .find(|port| port.port == i32::from(to.port()))?;
        let zone = node?
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get("topology.kubernetes.io/zone"));
        let topology = NodeTopology {
            node: node_name,
            zone: zone.map(String::as_str),
        };
        let selected = select_endpoints(&self.all, key, port, topology);
        let mut endpoints = selected.cluster_wide;
        if spec.internal_traffic_policy.as_deref() == Some("Local") {
            endpoints.retain(|endpoint| endpoint.local);
            endpoints.extend(selected.local_only);
        }
        let endpoint = endpoints.choose(&mut rand::rng())?;
        Some(SocketAddrV4::new(endpoint.address, endpoint.port))
    }
}
