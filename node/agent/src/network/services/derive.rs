//! Derives proxy rules, DNS records and environment variables from Services.

use super::topology::{NodeTopology, SelectedEndpoints, select_endpoints};
use super::{Key, ServiceRecords, slices_of};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;
use trireme_network::dns::{
    self, EndpointRecord, PortRecord, ServiceAddress, ServiceRecord, Snapshot,
};
use trireme_network::{Address, Affinity, Cidr, Endpoint, Protocol, ServiceRule};
use trireme_network_feed::endpoints::Health;
use trireme_network_feed::service::{Port, Service};

pub(super) fn port_number(value: Option<i32>) -> Option<u16> {
    value
        .and_then(|port| u16::try_from(port).ok())
        .filter(|port| *port > 0)
}

/// Returns the addresses that parse as `T`. `Ipv4Addr` or `Ipv6Addr` selects one IP family, and `IpAddr` selects both.
fn addresses<T: FromStr>(texts: &[String]) -> Vec<T> {
    let mut addresses = Vec::with_capacity(texts.len());
    addresses.extend(texts.iter().filter_map(|text| text.parse().ok()));
    addresses
}

fn affinity(service: &Service) -> Affinity {
    match service.affinity_seconds {
        Some(timeout_s) => Affinity::ClientIp { timeout_s },
        None => Affinity::None,
    }
}

/// Returns a Service's proxy rules for one IP family, or none if it has no cluster IP in that family.
pub(super) fn rules_of<A: Address>(
    services: &ServiceRecords,
    key: &Key,
    service: &Service,
    topology: NodeTopology<'_>,
) -> Vec<ServiceRule<A>> {
    let cluster_ips: Vec<A> = addresses(&service.cluster_ips);
    if service.external_name.is_some()
        || service.is_headless
        || service.has_other_proxy
        || service.has_headless_label
        || cluster_ips.is_empty()
    {
        return Vec::new();
    }

    let restricted_ips: Vec<A> = addresses(&service.load_balancer_ips);
    let mut external_ips: Vec<A> = addresses(&service.external_ips);
    external_ips.extend(&restricted_ips);
    let service_only_ips = match service.has_pool_addresses {
        true => restricted_ips.clone(),
        false => Vec::new(),
    };

    let mut sources: Vec<Cidr<A>> = service
        .source_ranges
        .iter()
        .filter_map(|range| range.trim().parse().ok())
        .collect();
    if sources.is_empty() && !service.source_ranges.is_empty() {
        // The Service restricts clients by source range, but all of its ranges are in the other IP family. An empty
        // list would allow every client, so deny all clients by allowing only the unspecified address.
        sources.push(Cidr::single(A::from_number(0)));
    }

    let mut rules = Vec::with_capacity(service.ports.len());
    for port in &service.ports {
        let (Some(protocol), Some(number)) =
            (Protocol::parse(&port.protocol), port_number(port.port))
        else {
            continue;
        };
        let label = match port.name.is_empty() {
            true => number.to_string(),
            false => port.name.clone(),
        };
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
            affinity: affinity(service),
            external_local: service.is_external_traffic_local,
            internal_local: service.is_internal_traffic_local,
            restricted_ips: restricted_ips.clone(),
            service_only_ips: service_only_ips.clone(),
            sources: sources.clone(),
        });
    }
    rules
}

/// Builds the record snapshot for the DNS server.
pub(crate) fn snapshot(services: &ServiceRecords, domain: &str) -> Snapshot {
    let mut records = Vec::with_capacity(services.services.len());
    for (key, service) in &services.services {
        let mut endpoints = Vec::new();
        let address = if let Some(name) = &service.external_name {
            ServiceAddress::ExternalName(name.clone())
        } else if service.is_headless {
            endpoints = headless(services, key, service.publishes_not_ready_addresses);
            ServiceAddress::Headless
        } else {
            ServiceAddress::Cluster(addresses(&service.cluster_ips))
        };

        records.push(ServiceRecord {
            namespace: key.0.clone(),
            name: key.1.clone(),
            ports: port_records(&service.ports),
            endpoints,
            address,
        });
    }
    Snapshot::new(domain, records)
}

fn port_records(ports: &[Port]) -> Vec<PortRecord> {
    let record = |port: &Port| {
        Some(PortRecord {
            name: port.name.clone(),
            protocol: Protocol::parse(&port.protocol)?,
            port: port_number(port.port)?,
        })
    };
    let mut records = Vec::with_capacity(ports.len());
    records.extend(ports.iter().filter_map(record));
    records
}

fn headless(services: &ServiceRecords, key: &Key, include_not_ready: bool) -> Vec<EndpointRecord> {
    let mut found = Vec::new();
    for slice in slices_of(services, key) {
        let ports = port_records(&slice.header.ports);
        for endpoint in &slice.endpoints {
            if endpoint.health == Health::Ready || include_not_ready {
                let details = endpoint.details.as_ref();
                found.push(EndpointRecord {
                    address: endpoint.address,
                    hostname: details.and_then(|details| details.hostname.clone()),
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
    services: &ServiceRecords,
    namespace: &str,
    links: bool,
) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let api = ("default".to_owned(), "kubernetes".to_owned());
    for (key, service) in &services.services {
        if *key != api && !(links && key.0 == namespace) {
            continue;
        }

        let Some(address) = addresses::<IpAddr>(&service.cluster_ips).first().copied() else {
            continue;
        };
        let name = key.1.to_uppercase().replace('-', "_");
        for (index, port) in service.ports.iter().enumerate() {
            let number = port.port.unwrap_or_default();
            if !port.name.is_empty() {
                let label = port.name.to_uppercase().replace('-', "_");
                found.insert(format!("{name}_SERVICE_PORT_{label}"), number.to_string());
            }

            let protocol = &port.protocol;
            let host = match address {
                IpAddr::V4(address) => address.to_string(),
                IpAddr::V6(address) => format!("[{address}]"),
            };
            let url = format!("{}://{host}:{number}", protocol.to_lowercase());
            let prefix = format!("{name}_PORT_{number}_{protocol}");
            if index == 0 {
                found.insert(format!("{name}_SERVICE_HOST"), address.to_string());
                found.insert(format!("{name}_SERVICE_PORT"), number.to_string());
                found.insert(format!("{name}_PORT"), url.clone());
            }
            found.insert(prefix.clone(), url);
            found.insert(format!("{prefix}_PROTO"), protocol.to_lowercase());
            found.insert(format!("{prefix}_PORT"), number.to_string());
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
fn built_in_dns<A: Address>(
    services: &ServiceRecords,
    key: &Key,
    port: u16,
) -> Option<Endpoint<A>> {
    if port != 53
        || key.0 != "kube-system"
        || key.1 != "kube-dns"
        || slices_of(services, key).next().is_some()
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
    use crate::network::feed::local::LocalFeed;
    use serde_json::json;
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::sync::Arc;
    use trireme_client::Change;
    use trireme_model::kinds;
    use trireme_network::Endpoint;

    fn rules(services: &ServiceRecords, topology: NodeTopology<'_>) -> Vec<Arc<ServiceRule>> {
        RuleCache::default().rules(services, topology)
    }

    fn cluster() -> LocalFeed {
        let mut feed = LocalFeed::default();
        feed.upsert(
            kinds::SERVICE,
            json!({
                "metadata": {"namespace": "default", "name": "my-web"},
                "spec": {"clusterIP": "10.43.0.7", "ports": [
                    {"name": "http", "port": 80, "targetPort": 8080, "nodePort": 30080},
                    {"name": "dns", "port": 53, "protocol": "UDP"}
                ]}
            }),
        );
        feed.upsert(kinds::ENDPOINT_SLICE, json!({
            "metadata": {"namespace": "default", "name": "my-web-1",
                         "labels": {"kubernetes.io/service-name": "my-web"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080}],
            "endpoints": [
                {"addresses": ["10.42.0.5"], "conditions": {"ready": true}, "nodeName": "n1"},
                {"addresses": ["10.42.1.6"], "conditions": {"ready": false, "serving": true, "terminating": true}},
                {"addresses": ["10.42.1.7"], "conditions": {"ready": false}}
            ]
        }));
        feed
    }

    const LOCAL_TOPOLOGY: NodeTopology<'_> = NodeTopology {
        node: "n1",
        zone: Some("z1"),
    };

    #[test]
    fn session_affinity_uses_service_timeout() {
        let affinity = |spec: serde_json::Value| {
            let mut feed = LocalFeed::default();
            let service =
                json!({"metadata": {"namespace": "default", "name": "web"}, "spec": spec});
            feed.upsert(kinds::SERVICE, service);
            affinity(feed.services().services.values().next().unwrap())
        };
        let config = json!({"clientIP": {"timeoutSeconds": 60}});
        let sticky = json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": config});
        assert_eq!(affinity(sticky), Affinity::ClientIp { timeout_s: 60 });
        let timeout_s = 10_800;
        let default = json!({"sessionAffinity": "ClientIP"});
        assert_eq!(affinity(default), Affinity::ClientIp { timeout_s });
        assert_eq!(affinity(json!({"sessionAffinity": "None"})), Affinity::None);
    }

    #[test]
    fn rules_select_ready_endpoints() {
        let mut feed = cluster();
        let derived = rules(feed.services(), LOCAL_TOPOLOGY);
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
        feed.upsert(kinds::ENDPOINT_SLICE, json!({
            "metadata": {"namespace": "default", "name": "my-web-1",
                         "labels": {"kubernetes.io/service-name": "my-web"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080}],
            "endpoints": [
                {"addresses": ["10.42.1.6"], "conditions": {"ready": false, "serving": true, "terminating": true}}
            ]
        }));
        assert_eq!(rules(feed.services(), LOCAL_TOPOLOGY)[0].endpoints.len(), 1);
        feed.apply(
            kinds::ENDPOINT_SLICE,
            Change::Delete(json!({"metadata": {"namespace": "default", "name": "my-web-1"}})),
        );
        assert_eq!(rules(feed.services(), LOCAL_TOPOLOGY)[0].endpoints, []);
    }

    #[test]
    fn cached_rules_match_fresh_rules() {
        let mut feed = cluster();
        let mut cache = RuleCache::<Ipv4Addr>::default();
        let mut check = |services: &ServiceRecords, topology: NodeTopology<'_>| {
            let derived = cache.rules(services, topology);
            assert_eq!(derived, rules(services, topology));
            derived
        };
        let all = check(feed.services(), LOCAL_TOPOLOGY);
        assert_eq!(check(feed.services(), LOCAL_TOPOLOGY), all);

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
        feed.upsert(kinds::ENDPOINT_SLICE, slice("10.42.0.9", "z1"));

        let changed = check(feed.services(), LOCAL_TOPOLOGY);
        assert_eq!(changed[0].endpoints.len(), 1);
        // In another zone, the node selects different endpoints.
        let other_zone = NodeTopology {
            zone: Some("z3"),
            ..LOCAL_TOPOLOGY
        };
        assert_ne!(check(feed.services(), other_zone), changed);
        feed.apply(
            kinds::ENDPOINT_SLICE,
            Change::Delete(slice("10.42.0.9", "z1")),
        );
        assert_eq!(check(feed.services(), other_zone)[0].endpoints, []);
        feed.apply(
            kinds::SERVICE,
            Change::Delete(json!({"metadata": {"namespace": "default", "name": "my-web"}})),
        );
        assert_eq!(check(feed.services(), other_zone), []);
    }

    #[test]
    fn unchanged_services_keep_their_cached_rules() {
        let service = |name: &str, address: &str| {
            json!({
                "metadata": {"namespace": "default", "name": name},
                "spec": {"clusterIP": address, "ports": [{"port": 80}]}
            })
        };
        let mut feed = cluster();
        feed.upsert(kinds::SERVICE, service("a", "10.43.0.1"));
        feed.upsert(kinds::SERVICE, service("b", "10.43.0.2"));
        let mut cache = RuleCache::<Ipv4Addr>::default();
        let before = cache.rules(feed.services(), LOCAL_TOPOLOGY);

        feed.apply(kinds::SERVICE, Change::Delete(service("a", "10.43.0.1")));
        feed.upsert(kinds::SERVICE, service("b", "10.43.0.3"));
        feed.upsert(kinds::SERVICE, service("c", "10.43.0.4"));
        let after = cache.rules(feed.services(), LOCAL_TOPOLOGY);

        assert_eq!(after, rules(feed.services(), LOCAL_TOPOLOGY));
        assert!(Arc::ptr_eq(before.last().unwrap(), after.last().unwrap()));
    }

    #[test]
    fn each_family_has_its_own_addresses_and_endpoints() {
        let mut feed = cluster();
        let mut set = |addresses: &[&str]| {
            feed.upsert(
                kinds::SERVICE,
                json!({
                    "metadata": {"namespace": "default", "name": "my-web"},
                    "spec": {"clusterIP": addresses[0], "clusterIPs": addresses,
                        "externalIPs": ["192.0.2.7", "2001:db8::7"],
                        "loadBalancerSourceRanges": ["2001:db8::/32"],
                        "ports": [{"name": "http", "port": 80, "nodePort": 30080}]}
                }),
            );
            feed.upsert(
                kinds::ENDPOINT_SLICE,
                json!({
                    "metadata": {"namespace": "default", "name": "my-web-6",
                                 "labels": {"kubernetes.io/service-name": "my-web"}},
                    "addressType": "IPv6",
                    "ports": [{"name": "http", "port": 8080}],
                    "endpoints": [{"addresses": ["fd42::5"]}]
                }),
            );
            feed.services().clone()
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
        let variables = environment(cluster().services(), "default", true);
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
        assert!(environment(cluster().services(), "other", true).is_empty());
        assert!(environment(cluster().services(), "default", false).is_empty());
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
