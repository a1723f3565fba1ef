//! Derives proxy rules, DNS records and environment variables from Services.

use super::topology::{NodeTopology, SelectedEndpoints, select_endpoints};
use super::{Key, Services};
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;
use trireme_model::metallb;
use trireme_network::dns::{
    self, EndpointRecord, PortRecord, ServiceAddress, ServiceRecord, Snapshot,
};
use trireme_network::{Address, Affinity, Cidr, Endpoint, Protocol, ServiceRule};

pub(super) fn port_number(value: Option<i32>) -> Option<u16> {
    value
        .and_then(|port| u16::try_from(port).ok())
        .filter(|port| *port > 0)
}

/// Returns the Service's cluster IPs that parse as `T`. `Ipv4Addr` or `Ipv6Addr` selects one IP family, and `IpAddr`
/// selects both.
fn addresses<T: FromStr + PartialEq>(service: &Service) -> Vec<T> {
    let spec = service.spec.as_ref();
    let mut found: Vec<T> = Vec::new();
    let all = spec.and_then(|s| s.cluster_ips.clone()).unwrap_or_default();
    let one = spec.and_then(|s| s.cluster_ip.clone());
    for text in all.iter().chain(one.iter()) {
        if let Ok(address) = text.parse()
            && !found.contains(&address)
        {
            found.push(address);
        }
    }
    found
}

pub(super) fn is_headless(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.cluster_ip.as_deref())
        .is_some_and(|ip| ip == "None")
}

/// Returns true if the Service has the `service-proxy-name` label, which assigns it to a different service proxy. Such
/// a Service still gets DNS records and environment variables.
pub(super) fn has_other_proxy(service: &Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key("service.kubernetes.io/service-proxy-name"))
}

/// The default session affinity `timeoutSeconds`.
const DEFAULT_AFFINITY_SECONDS: u32 = 10_800;

fn affinity(spec: &ServiceSpec) -> Affinity {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return Affinity::None;
    }
    let config = spec.session_affinity_config.as_ref();
    let seconds = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let seconds = seconds.and_then(|seconds| u32::try_from(seconds).ok());
    Affinity::ClientIp {
        timeout_s: seconds.unwrap_or(DEFAULT_AFFINITY_SECONDS),
    }
}

/// Returns a Service's proxy rules for one IP family, or none if it has no cluster IP in that family.
pub(super) fn rules_of<A: Address>(
    services: &Services,
    key: &Key,
    service: &Service,
    topology: NodeTopology<'_>,
) -> Vec<ServiceRule<A>> {
    let mut rules = Vec::new();
    let Some(spec) = &service.spec else {
        return rules;
    };
    let cluster_ips: Vec<A> = addresses(service);
    if spec.type_.as_deref() == Some("ExternalName")
        || is_headless(service)
        || has_other_proxy(service)
        || super::has_headless_label(&service.metadata)
        || cluster_ips.is_empty()
    {
        return rules;
    }

    let mut external_ips: Vec<A> = spec
        .external_ips
        .iter()
        .flatten()
        .filter_map(|ip| ip.parse().ok())
        .collect();
    let mut restricted_ips: Vec<A> = Vec::new();
    let ingress = service
        .status
        .as_ref()
        .and_then(|s| s.load_balancer.as_ref())
        .and_then(|b| b.ingress.as_ref());
    for entry in ingress.into_iter().flatten() {
        restricted_ips.extend(entry.ip.iter().filter_map(|ip| ip.parse::<A>().ok()));
    }

    external_ips.extend(&restricted_ips);
    let service_only_ips: Vec<A> = metallb::allocated_ips_typed(service)
        .into_iter()
        .filter_map(A::from_ip)
        .collect();
    let ranges = spec.load_balancer_source_ranges.iter().flatten();
    let mut sources: Vec<Cidr<A>> = ranges
        .clone()
        .filter_map(|range| range.trim().parse().ok())
        .collect();
    if sources.is_empty() && ranges.count() > 0 {
        // The Service restricts clients by source range, but all of its ranges are in the other IP family. An empty
        // list would allow every client, so deny all clients by allowing only the unspecified address.
        sources.push(Cidr::single(A::from_number(0)));
    }

    let local = |policy: &Option<String>| policy.as_deref() == Some("Local");
    for port in spec.ports.iter().flatten() {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let (Some(protocol), Some(number)) =
            (Protocol::parse(protocol), port_number(Some(port.port)))
        else {
            continue;
        };
        let label = port.name.clone().unwrap_or_else(|| number.to_string());
        let SelectedEndpoints {
            cluster_wide: anywhere,
            local_only: local_endpoints,
        } = select_endpoints(services, key, port, topology);
        rules.push(ServiceRule {
            name: format!("{}/{}:{label}", key.0, key.1),
            protocol,
            cluster_ips: cluster_ips.clone(),
            external_ips: external_ips.clone(),
            host_ips: Vec::new(),
            port: number,
            node_port: port_number(port.node_port),
            at_loopback: false,
            endpoints: built_in_dns(services, key, number)
                .map_or(anywhere, |endpoint| vec![endpoint]),
            local_only_endpoints: local_endpoints,
            affinity: affinity(spec),
            external_local: local(&spec.external_traffic_policy),
            internal_local: local(&spec.internal_traffic_policy),
            restricted_ips: restricted_ips.clone(),
            service_only_ips: service_only_ips.clone(),
            sources: sources.clone(),
        });
    }
    rules
}

/// Builds the record snapshot for the DNS server.
pub(crate) fn snapshot(services: &Services, domain: &str) -> Snapshot {
    let mut records = Vec::new();
    for (key, service) in &services.services {
        let Some(spec) = &service.spec else { continue };
        let address = if spec.type_.as_deref() == Some("ExternalName") {
            ServiceAddress::ExternalName(spec.external_name.clone().unwrap_or_default())
        } else if is_headless(service) {
            ServiceAddress::Headless
        } else {
            ServiceAddress::Cluster(addresses(service))
        };

        let ports = spec.ports.iter().flatten().filter_map(|port| {
            Some(PortRecord {
                name: port.name.clone().unwrap_or_default(),
                protocol: Protocol::parse(port.protocol.as_deref().unwrap_or("TCP"))?,
                port: port_number(Some(port.port))?,
            })
        });
        let include_not_ready = spec.publish_not_ready_addresses.unwrap_or(false);
        records.push(ServiceRecord {
            namespace: key.0.clone(),
            name: key.1.clone(),
            ports: ports.collect(),
            endpoints: if address == ServiceAddress::Headless {
                headless(services, key, include_not_ready)
            } else {
                Vec::new()
            },
            address,
        });
    }
    Snapshot::new(domain, records)
}

fn headless(services: &Services, key: &Key, include_not_ready: bool) -> Vec<EndpointRecord> {
    let mut found = Vec::new();
    for slice in services.slices_of(key) {
        let ports: Vec<PortRecord> = slice
            .ports
            .iter()
            .flatten()
            .filter_map(|port| {
                Some(PortRecord {
                    name: port.name.clone().unwrap_or_default(),
                    protocol: Protocol::parse(port.protocol.as_deref().unwrap_or("TCP"))?,
                    port: port_number(port.port)?,
                })
            })
            .collect();
        for endpoint in slice.endpoints.iter().flatten() {
            let ready = endpoint
                .conditions
                .as_ref()
                .and_then(|c| c.ready)
                .unwrap_or(true);
            if !ready && !include_not_ready {
                continue;
            }
            for address in endpoint
                .addresses
                .iter()
                .filter_map(|text| text.parse().ok())
            {
                found.push(EndpointRecord {
                    address,
                    hostname: endpoint.hostname.clone().filter(|name| !name.is_empty()),
                    ports: ports.clone(),
                });
            }
        }
    }
    found
}

/// Returns the environment variables that describe Services to a container, such as `{SVCNAME}_SERVICE_HOST`. The
/// `kubernetes` Service is always included. The Services in `namespace` are included if `links` (`enableServiceLinks`)
/// is true.
pub(crate) fn environment(
    services: &Services,
    namespace: &str,
    links: bool,
) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let api = ("default".to_owned(), "kubernetes".to_owned());
    for (key, service) in &services.services {
        if *key != api && !(links && key.0 == namespace) {
            continue;
        }
        if is_headless(service) {
            continue;
        }

        let Some(address) = addresses::<IpAddr>(service).first().copied() else {
            continue;
        };
        let ports: Vec<&ServicePort> = service
            .spec
            .iter()
            .flat_map(|spec| spec.ports.iter().flatten())
            .collect();
        let Some(first) = ports.first() else { continue };
        let name = key.1.to_uppercase().replace('-', "_");
        found.insert(format!("{name}_SERVICE_HOST"), address.to_string());
        found.insert(format!("{name}_SERVICE_PORT"), first.port.to_string());
        for port in &ports {
            if let Some(label) = port.name.as_deref().filter(|label| !label.is_empty()) {
                let label = label.to_uppercase().replace('-', "_");
                found.insert(
                    format!("{name}_SERVICE_PORT_{label}"),
                    port.port.to_string(),
                );
            }
        }

        for (index, port) in ports.iter().enumerate() {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let host = match address {
                IpAddr::V4(address) => address.to_string(),
                IpAddr::V6(address) => format!("[{address}]"),
            };
            let url = format!("{}://{host}:{}", protocol.to_lowercase(), port.port);
            let prefix = format!("{name}_PORT_{}_{protocol}", port.port);
            if index == 0 {
                found.insert(format!("{name}_PORT"), url.clone());
            }
            found.insert(prefix.clone(), url);
            found.insert(format!("{prefix}_PROTO"), protocol.to_lowercase());
            found.insert(format!("{prefix}_PORT"), port.port.to_string());
            found.insert(format!("{prefix}_ADDR"), address.to_string());
        }
    }
    found
}

/// The reason that the port of a probe or lifecycle hook cannot be resolved.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PortError {
    #[error("invalid port number: {0}")]
    InvalidNumber(i32),
    #[error("couldn't find port: {name:?} in container {container}")]
    NotFound { name: String, container: String },
}

/// Resolves the port name or number of a probe or lifecycle hook.
pub(crate) fn target_port(
    port: &IntOrString,
    container: &k8s_openapi::api::core::v1::Container,
) -> Result<u16, PortError> {
    let not_found = |name: &str| PortError::NotFound {
        name: name.to_owned(),
        container: container.name.clone(),
    };
    match port {
        IntOrString::Int(number) => {
            port_number(Some(*number)).ok_or(PortError::InvalidNumber(*number))
        }
        IntOrString::String(text) => match text.parse::<u16>() {
            Ok(number) if number > 0 => Ok(number),
            _ => container
                .ports
                .iter()
                .flatten()
                .find(|p| p.name.as_deref() == Some(text))
                .and_then(|p| port_number(Some(p.container_port)))
                .ok_or_else(|| not_found(text)),
        },
    }
}

/// Returns this node's DNS server as the endpoint of the `kube-dns` Service, unless that Service has EndpointSlices.
fn built_in_dns<A: Address>(services: &Services, key: &Key, port: u16) -> Option<Endpoint<A>> {
    if port != 53
        || key.0 != "kube-system"
        || key.1 != "kube-dns"
        || services.slices_of(key).next().is_some()
    {
        return None;
    }
    let address =
        A::from_ip(dns::SERVER_ADDRESS.into()).or(A::from_ip(dns::SERVER_ADDRESS_IPV6.into()))?;
    Some(Endpoint {
        address,
        port,
        local: false,
    })
}

#[cfg(test)]
mod tests {
    use super::super::rule_cache::RuleCache;
    use super::*;
    use serde_json::json;
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::sync::Arc;
    use trireme_client::Change;
    use trireme_network::Endpoint;

    fn rules(services: &Services, topology: NodeTopology<'_>) -> Vec<Arc<ServiceRule>> {
        RuleCache::default().rules(services, topology)
    }

    fn cluster() -> Services {
        let mut services = Services::default();
        services.apply_service_change(Change::Upsert(json!({
            "metadata": {"namespace": "default", "name": "my-web"},
            "spec": {"clusterIP": "10.43.0.7", "ports": [
                {"name": "http", "port": 80, "targetPort": 8080, "nodePort": 30080},
                {"name": "dns", "port": 53, "protocol": "UDP"}
            ]}
        })));
        services.apply_slice_change(Change::Upsert(json!({
            "metadata": {"namespace": "default", "name": "my-web-1",
                         "labels": {"kubernetes.io/service-name": "my-web"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080}],
            "endpoints": [
                {"addresses": ["10.42.0.5"], "conditions": {"ready": true}, "nodeName": "n1"},
                {"addresses": ["10.42.1.6"], "conditions": {"ready": false, "serving": true, "terminating": true}},
                {"addresses": ["10.42.1.7"], "conditions": {"ready": false}}
            ]
        })));
        services
    }

    const LOCAL_TOPOLOGY: NodeTopology<'_> = NodeTopology {
        node: "n1",
        zone: Some("z1"),
    };

    #[test]
    fn session_affinity_uses_service_timeout() {
        let affinity = |spec: serde_json::Value| affinity(&serde_json::from_value(spec).unwrap());
        let config = json!({"clientIP": {"timeoutSeconds": 60}});
        let sticky = json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": config});
        assert_eq!(affinity(sticky), Affinity::ClientIp { timeout_s: 60 });
        let timeout_s = DEFAULT_AFFINITY_SECONDS;
        let default = json!({"sessionAffinity": "ClientIP"});
        assert_eq!(affinity(default), Affinity::ClientIp { timeout_s });
        assert_eq!(affinity(json!({"sessionAffinity": "None"})), Affinity::None);
    }

    #[test]
    fn rules_select_ready_endpoints() {
        let mut services = cluster();
        let derived = rules(&services, LOCAL_TOPOLOGY);
        assert_eq!(derived.len(), 2);
        assert_eq!(derived[0].node_port, Some(30080));
        let only = Endpoint {
            address: "10.42.0.5".parse().unwrap(),
            port: 8080,
            local: true,
        };
        assert_eq!(derived[0].endpoints, [only]);
        assert_eq!(derived[1].endpoints, []);
        assert!(derived[0].service_only_ips.is_empty());
        // Without a ready endpoint, terminating endpoints that are still serving get the traffic.
        services.apply_slice_change(Change::Upsert(json!({
            "metadata": {"namespace": "default", "name": "my-web-1",
                         "labels": {"kubernetes.io/service-name": "my-web"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080}],
            "endpoints": [
                {"addresses": ["10.42.1.6"], "conditions": {"ready": false, "serving": true, "terminating": true}}
            ]
        })));
        assert_eq!(rules(&services, LOCAL_TOPOLOGY)[0].endpoints.len(), 1);
        services.apply_slice_change(Change::Delete(
            json!({"metadata": {"namespace": "default", "name": "my-web-1"}}),
        ));
        assert_eq!(rules(&services, LOCAL_TOPOLOGY)[0].endpoints, []);
    }

    #[test]
    fn cached_rules_match_fresh_rules() {
        let mut services = cluster();
        let mut cache = RuleCache::<Ipv4Addr>::default();
        let mut check = |services: &Services, topology: NodeTopology<'_>| {
            let derived = cache.rules(services, topology);
            assert_eq!(derived, rules(services, topology));
            derived
        };
        let all = check(&services, LOCAL_TOPOLOGY);
        assert_eq!(check(&services, LOCAL_TOPOLOGY), all);

        let slice = |address: &str, zone: &str| {
            json!({
                "metadata": {"namespace": "default", "name": "my-web-1",
                             "labels": {"kubernetes.io/service-name": "my-web"}},
                "addressType": "IPv4", "ports": [{"name": "http", "port": 8080}],
                "endpoints": [
                    {"addresses": [address], "hints": {"forZones": [{"name": zone}]}},
                    {"addresses": ["10.42.3.3"], "hints": {"forZones": [{"name": "z3"}]}},
                ]
            })
        };
        services.apply_slice_change(Change::Upsert(slice("10.42.0.9", "z1")));

        let changed = check(&services, LOCAL_TOPOLOGY);
        assert_eq!(changed[0].endpoints.len(), 1);
        // In another zone, the node selects different endpoints.
        let other_zone = NodeTopology {
            zone: Some("z3"),
            ..LOCAL_TOPOLOGY
        };
        assert_ne!(check(&services, other_zone), changed);
        services.apply_slice_change(Change::Delete(slice("10.42.0.9", "z1")));
        assert_eq!(check(&services, other_zone)[0].endpoints, []);
        services.apply_service_change(Change::Delete(
            json!({"metadata": {"namespace": "default", "name": "my-web"}}),
        ));
        assert_eq!(check(&services, other_zone), []);
    }

    #[test]
    fn each_family_has_its_own_addresses_and_endpoints() {
        let mut services = cluster();
        let mut set = |addresses: &[&str]| {
            services.apply_service_change(Change::Upsert(json!({
                "metadata": {"namespace": "default", "name": "my-web"},
                "spec": {"clusterIP": addresses[0], "clusterIPs": addresses,
                    "externalIPs": ["192.0.2.7", "2001:db8::7"],
                    "loadBalancerSourceRanges": ["2001:db8::/32"],
                    "ports": [{"name": "http", "port": 80, "nodePort": 30080}]}
            })));
            services.apply_slice_change(Change::Upsert(json!({
                "metadata": {"namespace": "default", "name": "my-web-6",
                             "labels": {"kubernetes.io/service-name": "my-web"}},
                "addressType": "IPv6",
                "ports": [{"name": "http", "port": 8080}],
                "endpoints": [{"addresses": ["fd42::5"]}]
            })));
            services.clone()
        };

        let both = set(&["10.43.0.7", "fd43::7"]);
        let ipv4 = &rules(&both, LOCAL_TOPOLOGY)[0];
        assert_eq!(ipv4.cluster_ips, [Ipv4Addr::new(10, 43, 0, 7)]);
        assert_eq!(ipv4.external_ips, [Ipv4Addr::new(192, 0, 2, 7)]);
        assert_eq!(ipv4.endpoints.len(), 1);

        // The Service's source ranges are all IPv6, so the IPv4 rule allows only the unspecified address, which matches
        // no client.
        assert_eq!(ipv4.sources, [Cidr::single(Ipv4Addr::UNSPECIFIED)]);
        let ipv6 = &RuleCache::<Ipv6Addr>::default().rules(&both, LOCAL_TOPOLOGY)[0];
        assert_eq!(ipv6.cluster_ips, ["fd43::7".parse::<Ipv6Addr>().unwrap()]);
        assert_eq!(ipv6.node_port, Some(30080));

        let address: Ipv6Addr = "fd42::5".parse().unwrap();
        assert_eq!(ipv6.endpoints[0].address, address);
        assert_eq!(
            ipv6.sources,
            ["2001:db8::/32".parse::<Cidr<Ipv6Addr>>().unwrap()]
        );

        // A NodePort is opened only in the IP families in which the Service has a cluster IP.
        let one = set(&["fd43::7"]);
        assert_eq!(rules(&one, LOCAL_TOPOLOGY), []);
        assert_eq!(
            RuleCache::<Ipv6Addr>::default()
                .rules(&one, LOCAL_TOPOLOGY)
                .len(),
            1
        );

        let variables = environment(&one, "default", true);
        assert_eq!(variables["MY_WEB_SERVICE_HOST"], "fd43::7");
        assert_eq!(variables["MY_WEB_PORT"], "tcp://[fd43::7]:80");
    }

    #[test]
    fn derives_service_environment_variables() {
        let variables = environment(&cluster(), "default", true);
        let lines: Vec<String> = variables.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(
            lines,
            [
                "MY_WEB_PORT=tcp://10.43.0.7:80",
                "MY_WEB_PORT_53_UDP=udp://10.43.0.7:53",
                "MY_WEB_PORT_53_UDP_ADDR=10.43.0.7",
                "MY_WEB_PORT_53_UDP_PORT=53",
                "MY_WEB_PORT_53_UDP_PROTO=udp",
                "MY_WEB_PORT_80_TCP=tcp://10.43.0.7:80",
                "MY_WEB_PORT_80_TCP_ADDR=10.43.0.7",
                "MY_WEB_PORT_80_TCP_PORT=80",
                "MY_WEB_PORT_80_TCP_PROTO=tcp",
                "MY_WEB_SERVICE_HOST=10.43.0.7",
                "MY_WEB_SERVICE_PORT=80",
                "MY_WEB_SERVICE_PORT_DNS=53",
                "MY_WEB_SERVICE_PORT_HTTP=80",
            ]
        );
        assert!(environment(&cluster(), "other", true).is_empty());
        assert!(environment(&cluster(), "default", false).is_empty());
    }

    #[test]
    fn named_ports_are_looked_up() {
        let container = serde_json::from_value(json!({
            "name": "a", "ports": [{"name": "http", "containerPort": 8080}]
        }))
        .unwrap();
        assert_eq!(target_port(&IntOrString::Int(80), &container), Ok(80));
        assert_eq!(
            target_port(&IntOrString::String("http".into()), &container),
            Ok(8080)
        );
        assert!(target_port(&IntOrString::String("web".into()), &container).is_err());
    }
}
