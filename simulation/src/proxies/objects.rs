//! The Kubernetes and Istio objects of the simulation, the changes that users and controllers make to them, and the
//! meaning of each route version.
//!
//! Two Services, `main` and `switch`, select the same pods. Each pod is either blue or green, and each color is a
//! subset. The route of `main` targets all pods. The route of `switch` targets the subset of the current color. After
//! the route switches colors, the subset of the previous color is removed. Each route version writes its version number
//! into a request header and a response header.

use std::net::IpAddr;

use serde_json::{Value, json};
use trireme_check::configuration::Version;
use trireme_proxy_xds::NodeType;

use super::plan::{Balancing, CONNECT_TIMEOUT_MS, PER_TRY_TIMEOUT_MS, Plan, ROUTE_TIMEOUT_MS};
use super::topology::{
    BLUE, GREEN, HTTP1_PORT, HTTP2_PORT, MAIN, NAMESPACE, PORT, SERVICE_ADDRESS, SWITCH,
    VERSION_HEADER, color_of, upstream_name,
};
use super::writer::{PendingWrite, WriteQueue};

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
enum EndpointState {
    Ready,
    /// The endpoint is terminating: it still serves, but receives no new requests.
    Draining,
    Removed,
}

/// A header value that a proxy would reject as an unknown format variable.
const UNKNOWN_FORMAT: &str = "%NOBODY_KNOWS%";
/// A ring hash size that a proxy would reject. The limit is eight million entries.
const OVERSIZED_RING: u64 = 9_000_000;

/// The kinds of Istio configuration that proxies would NACK, and that the API server must therefore reject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalid {
    Route,
    Cluster,
}

pub struct Objects {
    plan: Plan,
    writes: WriteQueue,
    upstreams: Vec<IpAddr>,
    endpoint_states: Vec<EndpointState>,
    color: &'static str,
    /// The version number of the most recently written route. All routes share this counter.
    version: u64,
}

pub fn object(kind: &str, api_version: &str, name: &str, rest: Value) -> Value {
    let mut object = json!({
        "apiVersion": api_version, "kind": kind,
        "metadata": { "name": name, "namespace": NAMESPACE },
    });
    if let Some(object) = object.as_object_mut()
        && let Value::Object(rest) = rest
    {
        for (name, value) in rest {
            match (object.get_mut(&name), value) {
                (Some(Value::Object(existing)), Value::Object(more)) => existing.extend(more),
                (_, value) => drop(object.insert(name, value)),
            }
        }
    }
    object
}

pub fn istio(kind: &str, name: &str, spec: Value) -> Value {
    object(
        kind,
        "networking.istio.io/v1",
        name,
        json!({ "spec": spec }),
    )
}

/// Returns the writes that create a pod and then set its status, as its node would.
pub fn pod(name: &str, address: IpAddr, labels: Value) -> [PendingWrite; 2] {
    let pod = object(
        "Pod",
        "v1",
        name,
        json!({
            "metadata": { "labels": labels },
            "spec": { "containers": [{ "name": "application", "image": "application" }] },
        }),
    );
    let mut running = pod.clone();
    running["status"] = json!({
        "phase": "Running", "podIP": address.to_string(), "podIPs": [{ "ip": address.to_string() }],
        "conditions": [{ "type": "Ready", "status": "True" }],
    });
    let running = PendingWrite {
        status: true,
        ..PendingWrite::from(running)
    };
    [pod.into(), running]
}

fn milliseconds(count: u64) -> String {
    format!("{}.{:03}s", count / 1_000, count % 1_000)
}

impl Objects {
    /// Creates the Kubernetes and Istio objects with which the simulation starts. `proxies` contains the IP address of
    /// each simulated proxy.
    pub fn new(
        plan: Plan,
        writes: WriteQueue,
        upstreams: &[IpAddr],
        proxies: &[IpAddr],
    ) -> Objects {
        let mut objects = Objects {
            endpoint_states: vec![EndpointState::Ready; upstreams.len()],
            upstreams: upstreams.to_vec(),
            color: BLUE,
            version: 0,
            plan,
            writes,
        };
        let namespace =
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": NAMESPACE } });
        let mut all: Vec<PendingWrite> = vec![namespace.into()];
        for (number, address) in upstreams.iter().enumerate() {
            let labels = json!({ "app": "upstream", "color": color_of(number) });
            all.extend(pod(&upstream_name(number), *address, labels));
        }

        for (number, address) in proxies.iter().enumerate() {
            let labels = match objects.plan.roles[number] {
                NodeType::Sidecar => json!({ "app": "client" }),
                NodeType::Router => json!({ "istio": "gate" }),
            };
            all.extend(pod(&format!("proxy-{}", number + 1), *address, labels));
        }

        let gateway = istio(
            "Gateway",
            "gate",
            json!({
                "selector": { "istio": "gate" },
                "servers": [{ "port": { "number": PORT, "name": "http", "protocol": "HTTP" }, "hosts": ["*"] }],
            }),
        );
        all.push(gateway.into());
        for (number, name) in [MAIN, SWITCH].into_iter().enumerate() {
            let [a, b, c, d] = SERVICE_ADDRESS;
            let address = format!("{a}.{b}.{c}.{}", usize::from(d) + number);
            let service = object(
                "Service",
                "v1",
                name,
                json!({ "spec": {
                    "clusterIP": address, "clusterIPs": [address], "selector": { "app": "upstream" },
                    "ports": [{ "name": "http", "port": PORT, "protocol": "TCP", "targetPort": objects.upstream_port(name) }],
                }}),
            );
            all.push(service.into());
            all.push(objects.slice(name).into());
            all.push(objects.rule(name, &[BLUE]).into());
            all.push(objects.route(name));
        }
        objects.put(all);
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
        for (number, address) in self.upstreams.iter().enumerate() {
            let ready = match self.endpoint_states[number] {
                EndpointState::Ready => true,
                EndpointState::Draining => false,
                EndpointState::Removed => continue,
            };
            endpoints.push(json!({
                "addresses": [address.to_string()],
                "conditions": { "ready": ready, "serving": true, "terminating": !ready },
                "targetRef": { "kind": "Pod", "name": upstream_name(number), "namespace": NAMESPACE },
            }));
        }
        object(
            "EndpointSlice",
            "discovery.k8s.io/v1",
            &format!("{service}-x"),
            json!({
                "metadata": { "labels": { "kubernetes.io/service-name": service } },
                "addressType": "IPv4", "endpoints": endpoints,
                "ports": [{ "name": "http", "port": self.upstream_port(service), "protocol": "TCP" }],
            }),
        )
    }

    fn rule(&self, service: &str, colors: &[&str]) -> Value {
        let Plan {
            limits,
            outlier,
            upstream_http2,
            ..
        } = &self.plan;
        let hash = |table: Value| {
            let mut hash = json!({ "httpHeaderName": "x-request-number" });
            if let Some(hash) = hash.as_object_mut()
                && let Value::Object(table) = table
            {
                hash.extend(table);
            }
            json!({ "consistentHash": hash })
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
        if upstream_http2[usize::from(service == SWITCH)] {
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
        istio(
            "DestinationRule",
            service,
            json!({ "host": host(service), "trafficPolicy": policy, "subsets": subsets }),
        )
    }

    /// Returns a pending API write that updates the route of `service` and gives the route a new version number.
    fn route(&mut self, service: &str) -> PendingWrite {
        self.version += 1;
        let number = self.version;
        let all = 0..self.upstreams.len();
        let is_target = |upstream: &usize| service == MAIN || color_of(*upstream) == self.color;
        let version = Version {
            number,
            route: service.to_owned(),
            began_ms: 0,
            hosts: all.filter(is_target).map(upstream_name).collect(),
            invalid: false,
        };

        let mut destination = json!({ "host": host(service) });
        if service == SWITCH {
            destination["subset"] = json!(self.color);
        }
        let set = json!({ "set": { (VERSION_HEADER): number.to_string() } });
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

        let object = istio(
            "VirtualService",
            service,
            json!({ "hosts": [host(service)], "gateways": ["mesh", "gate"], "http": [route] }),
        );
        PendingWrite {
            version: Some(version),
            ..PendingWrite::from(object)
        }
    }

    fn put(&self, writes: impl IntoIterator<Item = PendingWrite>) {
        for write in writes {
            self.writes.push(write);
        }
    }

    /// Switches the route of the `switch` Service between the blue and green subsets, and returns the new color. The
    /// order is make-before-break: add the new subset, update the route, then remove the old subset.
    pub fn switch(&mut self) -> &'static str {
        let before = self.color;
        self.color = if before == BLUE { GREEN } else { BLUE };
        let both = self.rule(SWITCH, &[BLUE, GREEN]);
        let route = self.route(SWITCH);
        let one = self.rule(SWITCH, &[self.color]);
        self.put([both.into(), route, one.into()]);
        self.color
    }

    /// Writes a new version of the route and the DestinationRule of the `main` and `switch` Services.
    pub fn touch(&mut self) {
        for service in [MAIN, SWITCH] {
            let route = self.route(service);
            let rule = self.rule(service, &[self.color]);
            self.put([rule.into(), route]);
        }
    }

    fn slices(&mut self) {
        let slices = [MAIN, SWITCH].map(|service| self.slice(service));
        self.put(slices.map(PendingWrite::from));
    }

    /// Marks a host as terminating. Returns false if it is not ready or too few ready hosts would remain.
    pub fn drain(&mut self, host: usize) -> bool {
        let ready = self
            .endpoint_states
            .iter()
            .filter(|state| **state == EndpointState::Ready)
            .count();
        if self.endpoint_states[host] != EndpointState::Ready || ready <= MIN_READY_HOSTS {
            return false;
        }
        self.endpoint_states[host] = EndpointState::Draining;
        self.slices();
        true
    }

    /// Removes a drained host.
    pub fn remove(&mut self, host: usize) {
        if self.endpoint_states[host] == EndpointState::Draining {
            self.endpoint_states[host] = EndpointState::Removed;
            self.slices();
        }
    }

    /// Makes a host ready again.
    pub fn add(&mut self, host: usize) {
        if self.endpoint_states[host] != EndpointState::Ready {
            self.endpoint_states[host] = EndpointState::Ready;
            self.slices();
        }
    }

    pub fn write_invalid(&mut self, invalid: Invalid) {
        let object = match invalid {
            Invalid::Route => {
                let mut service = self.route(MAIN).object;
                service["spec"]["http"][0]["headers"]["request"]["set"]["x-odd"] =
                    UNKNOWN_FORMAT.into();
                service
            }
            Invalid::Cluster => {
                let mut rule = self.rule(MAIN, &[]);
                let hash = json!({ "useSourceIp": true, "ringHash": { "minimumRingSize": OVERSIZED_RING } });
                rule["spec"]["trafficPolicy"]["loadBalancer"] = json!({ "consistentHash": hash });
                rule
            }
        };
        self.put([PendingWrite {
            is_invalid: true,
            ..PendingWrite::from(object)
        }]);
    }

    pub fn restore_all(&mut self) {
        if self
            .endpoint_states
            .iter()
            .any(|state| *state != EndpointState::Ready)
        {
            self.endpoint_states.fill(EndpointState::Ready);
            self.slices();
        }
    }
}
