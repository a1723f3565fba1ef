//! The Kubernetes and Istio objects of the simulation, the changes that users and controllers make to them, and the
//! meaning of each route version.
//!
//! Two Services, `main` and `switch`, select the same pods. Each pod is either blue or green, and each color is a
//! subset. The route of `main` targets all pods. The route of `switch` targets the subset of the current color. After
//! the route switches colors, the subset of the previous color is removed. Each route version writes its version number
//! into a request header and a response header.

use std::net::IpAddr;
use std::rc::Rc;

use serde_json::{Value, json};
use trireme_check::configuration::Version;
use trireme_model::meta;
use trireme_proxy_xds::NodeType;

use super::plan::{Balancing, CONNECT_TIMEOUT_MS, PER_TRY_TIMEOUT_MS, Plan, ROUTE_TIMEOUT_MS};
use super::topology::{
    BLUE, GREEN, HTTP1_PORT, HTTP2_PORT, MAIN, NAMESPACE, PORT, SERVICE_ADDRESS, SWITCH,
    VERSION_HEADER, color_of, proxy_name, upstream_name,
};
use super::writer::{Operation, WriteQueue};
use crate::sim;

/// Minimum number of upstream hosts that stay ready while the simulation drains and removes endpoints.
const MIN_READY_HOSTS: usize = 4;

pub fn host(service: &str) -> String {
    format!("{service}.{NAMESPACE}.svc.cluster.local")
}

/// Returns the full Envoy cluster name for a short name.
pub fn cluster(short: &str) -> String {
    match short {
        MAIN => format!("outbound|{PORT}||{}", host(MAIN)),
        color => format!("outbound|{PORT}|{color}|{}", host(SWITCH)),
    }
}

/// The state of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointState {
    Ready,
    /// The endpoint is terminating: it still serves, but receives no new requests.
    Draining,
    Removed,
}

/// A header value that a proxy would reject as an unknown format variable.
const UNKNOWN_FORMAT: &str = "%NOBODY_KNOWS%";
/// A ring hash size that a proxy would reject. The limit is eight million entries.
const OVERSIZED_RING: u64 = 9_000_000;

pub struct Objects {
    plan: Plan,
    writes: Rc<WriteQueue>,
    /// The endpoint state of each upstream.
    endpoint_states: Vec<EndpointState>,
    color: &'static str,
    /// The version number of the most recently written route. All routes share this counter.
    version: u64,
}

/// Returns an object in the simulation's namespace. `fields` contains everything except its type and name.
pub fn object(kind: &str, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = json!(match kind {
        "EndpointSlice" => "discovery.k8s.io/v1",
        "DestinationRule" | "Gateway" | "VirtualService" => "networking.istio.io/v1",
        "PeerAuthentication" => "security.istio.io/v1",
        _ => "v1",
    });
    fields["kind"] = json!(kind);
    meta::set_name(&mut fields, name);
    meta::set_namespace(&mut fields, NAMESPACE);
    fields
}

pub fn with_spec(kind: &str, name: &str, spec: Value) -> Value {
    object(kind, name, json!({ "spec": spec }))
}

pub fn namespace(name: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } })
}

/// Returns the cluster IP of the Service with this index.
pub fn cluster_ip(index: usize) -> String {
    let [a, b, c, d] = SERVICE_ADDRESS;
    format!("{a}.{b}.{c}.{}", usize::from(d) + index)
}

pub fn endpoint(pod: &str, address: IpAddr, conditions: Value) -> Value {
    json!({
        "addresses": [address.to_string()], "conditions": conditions,
        "targetRef": { "kind": "Pod", "name": pod, "namespace": NAMESPACE },
    })
}

pub fn endpoint_slice(name: &str, service: &str, port: u16, endpoints: Vec<Value>) -> Value {
    let fields = json!({
        "metadata": { "labels": { "kubernetes.io/service-name": service } },
        "addressType": "IPv4", "endpoints": endpoints,
        "ports": [{ "name": "http", "port": port, "protocol": "TCP" }],
    });
    object("EndpointSlice", name, fields)
}

/// Creates a pod and then sets its status, as its node would.
pub fn put_pod(writes: &WriteQueue, name: &str, address: IpAddr, labels: Value, spec: Value) {
    let mut pod = with_spec("Pod", name, spec);
    pod["metadata"]["labels"] = labels;
    writes.put(pod.clone());
    pod["status"] = json!({
        "phase": "Running", "podIP": address.to_string(), "podIPs": [{ "ip": address.to_string() }],
        "conditions": [{ "type": "Ready", "status": "True" }],
    });
    writes.push(Operation::PutStatus, pod);
}

fn milliseconds(count: u64) -> String {
    format!("{}.{:03}s", count / 1_000, count % 1_000)
}

impl Objects {
    /// Writes the Kubernetes and Istio objects with which the simulation starts.
    pub fn new(plan: &Plan, writes: &Rc<WriteQueue>) -> Objects {
        let mut objects = Objects {
            plan: plan.clone(),
            writes: writes.clone(),
            endpoint_states: vec![EndpointState::Ready; plan.upstreams],
            color: BLUE,
            version: 0,
        };
        writes.put(namespace(NAMESPACE));

        let put_host_pod = |name: String, labels| {
            let spec = json!({ "containers": [{ "name": "application", "image": "application" }] });
            put_pod(writes, &name, sim::lookup(&name), labels, spec);
        };
        for number in 0..plan.upstreams {
            let labels = json!({ "app": "upstream", "color": color_of(number) });
            put_host_pod(upstream_name(number), labels);
        }
        for (id, role) in (1..).zip(&plan.roles) {
            let labels = match role {
                NodeType::Sidecar => json!({ "app": "client" }),
                NodeType::Router => json!({ "istio": "gate" }),
            };
            put_host_pod(proxy_name(id), labels);
        }

        let gateway = json!({
            "selector": { "istio": "gate" },
            "servers": [{ "port": { "number": PORT, "name": "http", "protocol": "HTTP" }, "hosts": ["*"] }],
        });
        writes.put(with_spec("Gateway", "gate", gateway));
        for (index, name) in [MAIN, SWITCH].into_iter().enumerate() {
            let address = cluster_ip(index);
            let service = json!({
                "clusterIP": address, "clusterIPs": [address], "selector": { "app": "upstream" },
                "ports": [{ "name": "http", "port": PORT, "protocol": "TCP", "targetPort": objects.upstream_port(name) }],
            });
            writes.put(with_spec("Service", name, service));
            writes.put(objects.slice(name));
            writes.put(objects.rule(name, &[BLUE]));
            objects.put_route(name);
        }
        objects
    }

    fn upstream_port(&self, service: &str) -> u16 {
        match self.plan.upstream_http2[usize::from(service == SWITCH)] {
            true => HTTP2_PORT,
            false => HTTP1_PORT,
        }
    }

    fn slice(&self, service: &str) -> Value {
        let mut endpoints = Vec::new();
        for (number, state) in self.endpoint_states.iter().enumerate() {
            let ready = match state {
                EndpointState::Ready => true,
                EndpointState::Draining => false,
                EndpointState::Removed => continue,
            };
            let pod = upstream_name(number);
            let conditions = json!({ "ready": ready, "serving": true, "terminating": !ready });
            endpoints.push(endpoint(&pod, sim::lookup(&pod), conditions));
        }
        let port = self.upstream_port(service);
        endpoint_slice(&format!("{service}-x"), service, port, endpoints)
    }

    fn rule(&self, service: &str, colors: &[&str]) -> Value {
        let Plan {
            limits, outlier, ..
        } = &self.plan;
        let hash = |mut table: Value| {
            table["httpHeaderName"] = json!("x-request-number");
            json!({ "consistentHash": table })
        };

        let balancing = match self.plan.balancing {
            Balancing::RoundRobin => json!({ "simple": "ROUND_ROBIN" }),
            Balancing::LeastRequest => json!({ "simple": "LEAST_REQUEST" }),
            Balancing::Random => json!({ "simple": "RANDOM" }),
            Balancing::RingHash => hash(json!({ "ringHash": { "minimumRingSize": 256 } })),
            Balancing::Maglev => hash(json!({ "maglev": { "tableSize": 251 } })),
        };
        let mut policy = json!({
            "loadBalancer": balancing,
            "connectionPool": {
                "tcp": {
                    "maxConnections": limits.connections,
                    "connectTimeout": milliseconds(CONNECT_TIMEOUT_MS),
                },
                "http": {
                    "http1MaxPendingRequests": limits.pending,
                    "http2MaxRequests": limits.requests,
                    "maxRetries": limits.retries,
                    // Alternate this value so that the Envoy cluster's configuration changes. The proxy must keep the
                    // cluster's hosts, counters and ejections across such a change.
                    "maxRequestsPerConnection": 1_000 + self.version % 2,
                },
            },
            "outlierDetection": {
                "consecutive5xxErrors": outlier.consecutive_5xx,
                "interval": milliseconds(outlier.interval_ms),
                "baseEjectionTime": milliseconds(outlier.base_ms),
                "maxEjectionPercent": outlier.max_percent,
                "minHealthPercent": self.plan.panic_percent,
            },
        });
        if self.upstream_port(service) == HTTP2_PORT {
            let http = &mut policy["connectionPool"]["http"];
            http["h2UpgradePolicy"] = json!("UPGRADE");
            http["http2KeepAlive"] = json!({ "interval": "0.500s", "timeout": "0.500s" });
        }

        if let Some(budget) = limits.budget {
            policy["retryBudget"] = json!({
                "percent": budget.percent, "minRetryConcurrency": budget.min_concurrency,
            });
        }

        let subsets: Vec<Value> = match service {
            SWITCH => colors
                .iter()
                .map(|color| json!({ "name": color, "labels": { "color": color } }))
                .collect(),
            _ => Vec::new(),
        };
        let spec = json!({ "host": host(service), "trafficPolicy": policy, "subsets": subsets });
        with_spec("DestinationRule", service, spec)
    }

    /// Returns the VirtualService of `service` with a new version number, and the meaning of that version.
    fn next_route(&mut self, service: &str) -> (Value, Version) {
        self.version += 1;
        let all = 0..self.plan.upstreams;
        let is_target = |upstream: &usize| service == MAIN || color_of(*upstream) == self.color;
        let version = Version {
            number: self.version,
            route: service.to_owned(),
            began_ms: 0,
            hosts: all.filter(is_target).map(upstream_name).collect(),
            invalid: false,
        };

        let mut destination = json!({ "host": host(service) });
        if service == SWITCH {
            destination["subset"] = json!(self.color);
        }
        let set = json!({ "set": { (VERSION_HEADER): self.version.to_string() } });
        let mut route = json!({
            "route": [{ "destination": destination }],
            "timeout": milliseconds(ROUTE_TIMEOUT_MS),
            "headers": { "request": set, "response": set },
            "retries": { "attempts": 0 },
        });
        if self.plan.retries > 0 {
            route["retries"] = json!({
                "attempts": self.plan.retries,
                "perTryTimeout": milliseconds(PER_TRY_TIMEOUT_MS),
                "retryOn": "5xx,connect-failure,reset",
                "retryIgnorePreviousHosts": true,
            });
        }

        let spec =
            json!({ "hosts": [host(service)], "gateways": ["mesh", "gate"], "http": [route] });
        (with_spec("VirtualService", service, spec), version)
    }

    fn put_route(&mut self, service: &str) {
        let (route, version) = self.next_route(service);
        self.writes.push(Operation::PutRoute(version), route);
    }

    /// Switches the route of the `switch` Service between the blue and green subsets, and returns the new color. The
    /// order is make-before-break: add the new subset, update the route, then remove the old subset.
    pub fn switch(&mut self) -> &'static str {
        self.color = if self.color == BLUE { GREEN } else { BLUE };
        self.writes.put(self.rule(SWITCH, &[BLUE, GREEN]));
        self.put_route(SWITCH);
        self.writes.put(self.rule(SWITCH, &[self.color]));
        self.color
    }

    /// Writes a new version of the route and the DestinationRule of the `main` and `switch` Services.
    pub fn touch(&mut self) {
        for service in [MAIN, SWITCH] {
            let (route, version) = self.next_route(service);
            self.writes.put(self.rule(service, &[self.color]));
            self.writes.push(Operation::PutRoute(version), route);
        }
    }

    /// Returns true if a host is ready, and enough ready hosts would remain without it.
    pub fn can_drain(&self, host: usize) -> bool {
        let states = self.endpoint_states.iter();
        let ready = states.filter(|state| **state == EndpointState::Ready);
        self.endpoint_states[host] == EndpointState::Ready && ready.count() > MIN_READY_HOSTS
    }

    pub fn set_endpoint(&mut self, host: usize, state: EndpointState) {
        self.endpoint_states[host] = state;
        for service in [MAIN, SWITCH] {
            self.writes.put(self.slice(service));
        }
    }

    /// Writes a route that proxies would NACK, and that the API server must therefore reject.
    pub fn write_invalid_route(&mut self) {
        let (mut route, _) = self.next_route(MAIN);
        route["spec"]["http"][0]["headers"]["request"]["set"]["x-odd"] = json!(UNKNOWN_FORMAT);
        self.writes.push(Operation::PutInvalid, route);
    }

    /// Writes a DestinationRule whose cluster proxies would NACK, and that the API server must therefore reject.
    pub fn write_invalid_cluster(&self) {
        let mut rule = self.rule(MAIN, &[]);
        let hash =
            json!({ "useSourceIp": true, "ringHash": { "minimumRingSize": OVERSIZED_RING } });
        rule["spec"]["trafficPolicy"]["loadBalancer"] = json!({ "consistentHash": hash });
        self.writes.push(Operation::PutInvalid, rule);
    }
}
