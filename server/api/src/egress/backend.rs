//! Backend selection: resolves a pod or Service port to the endpoint to connect to.

use std::net::IpAddr;

use rand::seq::IteratorRandom;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

/// The target of a `proxy` subresource request, parsed from the form `[SCHEME:]NAME[:PORT]`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Address<'a> {
    pub tls: bool,
    pub name: &'a str,
    pub port: &'a str,
}

impl Address<'_> {
    pub fn parse(text: &str) -> Option<Address<'_>> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts[..] {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme @ ("" | "http" | "https"), name, port] => (scheme, name, port),
            _ => return None,
        };
        (!name.is_empty()).then_some(Address {
            tls: scheme == "https",
            name,
            port,
        })
    }

    pub fn number(&self) -> Result<u16, Status> {
        match self.port {
            "" => Ok(if self.tls { 443 } else { 80 }),
            text => text
                .parse()
                .map_err(|_| Status::bad_request(format!("invalid port {text:?}"))),
        }
    }
}

/// The pod or host that the API server connects to when it proxies a request or calls a Service.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    Pod {
        node: String,
        name: String,
        port: u16,
    },
    /// An address that does not belong to a pod of this cluster.
    Host { address: String, port: u16 },
}

fn text<'a>(value: &'a Value, path: &[&str]) -> &'a str {
    let found = path.iter().try_fold(value, |value, field| value.get(field));
    found.and_then(Value::as_str).unwrap_or_default()
}

fn list<'a>(value: &'a Value, path: &[&str]) -> impl Iterator<Item = &'a Value> {
    let found = path.iter().try_fold(value, |value, field| value.get(field));
    found.and_then(Value::as_array).into_iter().flatten()
}

fn port_of(value: &Value, field: &str) -> Option<u16> {
    u16::try_from(value.get(field)?.as_u64()?).ok()
}

pub(crate) fn for_pod(address: &Address<'_>, pod: &Value) -> Result<Backend, Status> {
    let name = address.name;
    let node = text(pod, &["spec", "nodeName"]);
    if node.is_empty() {
        return Err(Status::bad_request(format!(
            "pod {name} does not have a host assigned"
        )));
    }
    // If the request names no port, use the first container port that the pod declares.
    let first = list(pod, &["spec", "containers"])
        .flat_map(|container| list(container, &["ports"]))
        .find_map(|port| port_of(port, "containerPort"))
        .filter(|_| address.port.is_empty());
    Ok(Backend::Pod {
        node: node.to_owned(),
        name: name.to_owned(),
        port: first.map_or_else(|| address.number(), Ok)?,
    })
}

/// Picks a random ready endpoint of the Service.
pub(crate) fn for_service(
    address: &Address<'_>,
    service: &Value,
    slices: &[Value],
) -> Result<Backend, Status> {
    let name = address.name;
    let port_name = match address.port.parse::<u16>() {
        Ok(number) => {
            let port = list(service, &["spec", "ports"])
                .find(|port| port_of(port, "port") == Some(number))
                .ok_or_else(|| {
                    Status::unavailable(format!(
                        "no service port {number} found for service {name:?}"
                    ))
                })?;
            text(port, &["name"])
        }
        Err(_) => address.port,
    };

    let endpoints = slices
        .iter()
        .filter(|slice| meta::label(slice, "kubernetes.io/service-name") == Some(name))
        .filter_map(|slice| {
            let port = list(slice, &["ports"]).find(|port| text(port, &["name"]) == port_name)?;
            Some((slice, port_of(port, "port")?))
        })
        .flat_map(|(slice, port)| list(slice, &["endpoints"]).map(move |endpoint| (endpoint, port)))
        .filter(|(endpoint, _)| {
            let ready = endpoint
                .get("conditions")
                .and_then(|conditions| conditions.get("ready"));
            ready.and_then(Value::as_bool) != Some(false)
        });

    let (endpoint, port) = endpoints.choose(&mut rand::rng()).ok_or_else(|| {
        Status::unavailable(format!("no endpoints available for service {name:?}"))
    })?;
    let node = text(endpoint, &["nodeName"]);
    if text(endpoint, &["targetRef", "kind"]) == "Pod" && !node.is_empty() {
        return Ok(Backend::Pod {
            node: node.to_owned(),
            name: text(endpoint, &["targetRef", "name"]).to_owned(),
            port,
        });
    }

    let address = list(endpoint, &["addresses"]).find_map(Value::as_str);
    Ok(Backend::Host {
        address: address.unwrap_or_default().to_owned(),
        port,
    })
}

/// Rejects loopback, link-local, unspecified and multicast addresses, so that an EndpointSlice cannot be used to reach
/// this server's host.
pub(crate) fn check_host(address: &str) -> Result<(), Status> {
    let is_forbidden = match address.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(IpAddr::V4(ip)) => {
            ip.is_loopback() || ip.is_link_local() || ip.is_unspecified() || ip.is_multicast()
        }
        Ok(IpAddr::V6(ip)) => {
            ip.is_loopback()
                || ip.is_unicast_link_local()
                || ip.is_unspecified()
                || ip.is_multicast()
        }
        Err(_) => true,
    };
    if is_forbidden {
        return Err(Status::bad_request("address not allowed"));
    }
    Ok(())
}

pub(crate) fn unreachable_error(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("error trying to reach service: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_address_has_scheme_name_and_port() {
        let address = |tls, name, port| Some(Address { tls, name, port });
        assert_eq!(Address::parse("web"), address(false, "web", ""));
        assert_eq!(Address::parse("web:80"), address(false, "web", "80"));
        assert_eq!(Address::parse("https:web:"), address(true, "web", ""));
        assert_eq!(Address::parse("http:web:api"), address(false, "web", "api"));
        for wrong in ["", ":80", "ftp:web:21", "a:b:c:d"] {
            assert_eq!(Address::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn pod_defaults_to_first_container_port() {
        let pod = json!({"spec": {"nodeName": "n1", "containers": [
            {"name": "a"}, {"name": "b", "ports": [{"containerPort": 8080}, {"containerPort": 9090}]}]}});
        let port = |target: &str| match for_pod(&Address::parse(target).unwrap(), &pod) {
            Ok(Backend::Pod { port, .. }) => Ok(port),
            Ok(other) => panic!("{other:?}"),
            Err(status) => Err(status.code),
        };
        assert_eq!(port("web"), Ok(8080));
        assert_eq!(port("web:9090"), Ok(9090));
        assert_eq!(port("web:http"), Err(400));
        let waiting = json!({"spec": {"containers": []}});
        assert_eq!(
            for_pod(&Address::parse("web").unwrap(), &waiting)
                .unwrap_err()
                .message,
            "pod web does not have a host assigned"
        );
    }

    #[test]
    fn service_resolves_to_ready_endpoint() {
        let service = json!({"spec": {"ports": [
            {"name": "web", "port": 80}, {"name": "metrics", "port": 9090}]}});
        let slices = [
            json!({"metadata": {"labels": {"kubernetes.io/service-name": "s"}},
                "ports": [{"name": "web", "port": 8080}],
                "endpoints": [
                    {"addresses": ["10.42.0.4"], "nodeName": "n1", "conditions": {"ready": false},
                     "targetRef": {"kind": "Pod", "name": "not-ready"}},
                    {"addresses": ["10.42.0.5"], "nodeName": "n1", "conditions": {"ready": true},
                     "targetRef": {"kind": "Pod", "name": "s-1"}}]}),
            json!({"metadata": {"labels": {"kubernetes.io/service-name": "s"}},
                "ports": [{"name": "metrics", "port": 9090}], "endpoints": [{"addresses": ["192.0.2.1"]}]}),
        ];

        let of = |target: &str| for_service(&Address::parse(target).unwrap(), &service, &slices);
        let pod = Backend::Pod {
            node: "n1".to_owned(),
            name: "s-1".to_owned(),
            port: 8080,
        };
        assert_eq!(of("s:80").unwrap(), pod);
        assert_eq!(of("s:web").unwrap(), pod);
        assert_eq!(
            of("s:metrics").unwrap(),
            Backend::Host {
                address: "192.0.2.1".to_owned(),
                port: 9090
            }
        );
        assert_eq!(
            of("s:81").unwrap_err().message,
            "no service port 81 found for service \"s\""
        );
        assert_eq!(of("other:web").unwrap_err().code, 503);
    }

    #[test]
    fn local_endpoint_addresses_are_rejected() {
        for forbidden_address in [
            "127.0.0.1",
            "169.254.0.9",
            "0.0.0.0",
            "::1",
            "::ffff:127.0.0.1",
            "fe80::1",
            "name",
        ] {
            assert_eq!(
                check_host(forbidden_address).unwrap_err().code,
                400,
                "{forbidden_address}"
            );
        }
        assert!(check_host("192.0.2.1").is_ok());
    }
}
