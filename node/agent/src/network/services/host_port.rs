//! `hostPort` mappings. They are implemented as additional entries in the kernel map that holds the Service rules.

use super::derive::port_number;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use trireme_network::{Address, Addresses, Affinity, Endpoint, Protocol, ServiceRule};

/// Host port rules by pod UID.
pub(crate) type HostPorts = BTreeMap<String, PodPorts>;

/// The forwarding rules for the host ports of one pod, by IP family.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PodPorts {
    pub ipv4: Vec<ServiceRule>,
    pub ipv6: Vec<ServiceRule<Ipv6Addr>>,
}

impl PodPorts {
    pub fn of(pod: &Pod, addresses: &Addresses) -> PodPorts {
        PodPorts {
            ipv4: rules(pod, addresses),
            ipv6: rules(pod, addresses),
        }
    }
}

/// Returns a pod's host port rules for one IP family. A `hostNetwork` pod needs none.
fn rules<A: Address>(pod: &Pod, addresses: &Addresses) -> Vec<ServiceRule<A>> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let Some(address) = A::select(addresses) else {
        return Vec::new();
    };
    if spec.host_network == Some(true) {
        return Vec::new();
    }

    let rule_name = |port: u16| {
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let metadata = &pod.metadata;
        format!(
            "pod {}/{}:{port}",
            text(&metadata.namespace),
            text(&metadata.name)
        )
    };
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let rule = |port: &k8s_openapi::api::core::v1::ContainerPort| {
        let host_port = port_number(port.host_port)?;
        let host_ip: Option<A> = match port.host_ip.as_deref().unwrap_or_default() {
            // An empty host IP or `::` matches every address of the node. `0.0.0.0`, which is handled below, matches
            // all of the node's IPv4 addresses.
            "" | "::" => None,
            // Create no rule for the host IP `::1`, because the kernel cannot redirect traffic from the IPv6 loopback
            // address.
            "::1" => return None,
            ip => Some(ip.parse::<A>().ok()?).filter(|ip| ip.to_integer() != 0),
        };
        Some(ServiceRule {
            name: rule_name(host_port),
            protocol: Protocol::parse(port.protocol.as_deref().unwrap_or("TCP"))?,
            cluster_ips: Vec::new(),
            external_ips: Vec::new(),
            host_ips: host_ip.into_iter().collect(),
            port: host_port,
            node_port: host_ip.is_none().then_some(host_port),
            at_loopback: A::BITS == 32,
            endpoints: vec![Endpoint {
                address,
                port: port_number(Some(port.container_port))?,
                local: true,
            }],
            local_only_endpoints: Vec::new(),
            affinity: Affinity::None,
            // The only endpoint is local, so the client's source IP is preserved.
            external_local: true,
            internal_local: false,
            restricted_ips: Vec::new(),
            service_only_ips: Vec::new(),
            sources: Vec::new(),
        })
    };
    ports.filter_map(rule).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::net::Ipv4Addr;

    #[test]
    fn host_port_maps_to_pod() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": "web"},
            "spec": {"containers": [{"name": "a", "ports": [
                {"containerPort": 8080, "hostPort": 80},
                {"containerPort": 53, "hostPort": 5353, "protocol": "UDP", "hostIP": "10.0.0.9"},
                {"containerPort": 9090}
            ]}]}
        }))
        .unwrap();
        let mut addresses: Addresses = Ipv4Addr::new(10, 42, 0, 5).into();
        let derived: Vec<ServiceRule> = rules(&pod, &addresses);
        assert_eq!(derived.len(), 2);
        assert_eq!(
            (derived[0].node_port, derived[0].host_ips.len()),
            (Some(80), 0)
        );
        assert_eq!(derived[0].endpoints[0].port, 8080);
        assert_eq!((derived[1].node_port, derived[1].port), (None, 5353));
        assert_eq!(derived[1].host_ips, [Ipv4Addr::new(10, 0, 0, 9)]);
        assert_eq!(derived[1].protocol, Protocol::Udp);

        // The pod has no IPv6 address yet.
        assert_eq!(PodPorts::of(&pod, &addresses).ipv6, []);
        addresses.second = "fd42::5".parse().ok();
        let derived = PodPorts::of(&pod, &addresses).ipv6;
        assert_eq!((derived.len(), derived[0].node_port), (1, Some(80)));
        assert_eq!(Some(derived[0].endpoints[0].address), addresses.ipv6());

        let mut host_network_pod = pod.clone();
        host_network_pod.spec.as_mut().unwrap().host_network = Some(true);
        assert_eq!(
            PodPorts::of(&host_network_pod, &addresses),
            PodPorts::default()
        );
    }
}
