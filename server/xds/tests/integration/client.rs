//! Test support for the xDS server: a simulated client that behaves like Envoy, and a simulated configuration source
//! (`World`).
//!
//! Each route configuration in the source points to one cluster. The source also contains those clusters, and one
//! listener for each route configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trireme_proxy_xds::Kind;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DiscoveryRequest,
};
use trireme_proxy_xds::pb::google::protobuf::Any;
use trireme_proxy_xds::pb::google::rpc;
use trireme_server_xds::session::{Protocol, Response, Session, version};
use trireme_server_xds::{ChangeLog, KindStatus, Resource, Resources, View};

fn resource(kind: Kind, name: &str, content: &str) -> Resource {
    let mut resource = Resource::new(
        name,
        Any {
            type_url: kind.type_url().into(),
            value: content.as_bytes().to_vec(),
        },
    );
    resource.endpoints = (kind == Kind::Cluster).then(|| name.into());
    resource
}

#[derive(Default)]
pub struct World {
    /// The route configurations, keyed by name. Each value holds the cluster that the route points to, and arbitrary
    /// text that tests change to give the route a new version.
    routes: BTreeMap<String, (String, String)>,
    cluster_versions: BTreeMap<String, u32>,
    endpoint_versions: BTreeMap<String, u32>,
    clusters: Arc<Resources>,
    listeners: Arc<Resources>,
    route_table: Resources,
    endpoint_table: Resources,
    route_log: ChangeLog,
    endpoint_log: ChangeLog,
}

impl World {
    pub fn set_route(&mut self, route: &str, cluster: &str) {
        self.set_route_text(route, cluster, "");
    }

    pub fn set_route_text(&mut self, route: &str, cluster: &str, text: &str) {
        self.routes
            .insert(route.to_owned(), (cluster.to_owned(), text.to_owned()));
        self.build();
    }

    pub fn remove_route(&mut self, route: &str) {
        self.routes.remove(route);
        self.build();
    }

    /// Changes the content of a route configuration, if it exists.
    pub fn touch_route(&mut self, route: &str) {
        if let Some((_, text)) = self.routes.get_mut(route) {
            text.push_str(" touched");
        }
        self.build();
    }

    pub fn set_cluster(&mut self, cluster: &str, version: u32) {
        self.cluster_versions.insert(cluster.to_owned(), version);
        self.build();
    }

    pub fn set_endpoints(&mut self, cluster: &str, version: u32) {
        self.endpoint_versions.insert(cluster.to_owned(), version);
        self.build();
    }

    fn build(&mut self) {
        let used: BTreeSet<&String> = self.routes.values().map(|(cluster, _)| cluster).collect();
        let clusters: Resources = used
            .iter()
            .map(|name| {
                let version = self.cluster_versions.get(*name).copied().unwrap_or(0);
                let one = resource(Kind::Cluster, name, &format!("{name} {version}"));
                (one.name.clone(), Arc::new(one))
            })
            .collect();
        let listeners: Resources = self
            .routes
            .keys()
            .map(|route| {
                let one = resource(Kind::Listener, &format!("l-{route}"), route);
                (one.name.clone(), Arc::new(one))
            })
            .collect();

        let routes: Resources = self
            .routes
            .iter()
            .map(|(route, (cluster, text))| {
                let one = resource(Kind::Route, route, &format!("{cluster} {text}"));
                (one.name.clone(), Arc::new(one))
            })
            .collect();
        let mut names: BTreeSet<&str> = self.endpoint_versions.keys().map(String::as_str).collect();
        names.extend(used.iter().map(|name| name.as_str()));

        let endpoints: Resources = names
            .into_iter()
            .map(|name| {
                let version = self.endpoint_versions.get(name).copied().unwrap_or(0);
                let one = resource(Kind::Endpoint, name, &format!("{name} {version}"));
                (one.name.clone(), Arc::new(one))
            })
            .collect();
        if clusters != *self.clusters {
            self.clusters = Arc::new(clusters);
        }
        if listeners != *self.listeners {
            self.listeners = Arc::new(listeners);
        }

        record_changes(&mut self.route_log, &self.route_table, &routes);
        record_changes(&mut self.endpoint_log, &self.endpoint_table, &endpoints);
        self.route_table = routes;
        self.endpoint_table = endpoints;
    }

    pub fn next(&mut self, session: &mut Session) -> Option<Response> {
        session.next(self)
    }

    /// Returns the versions of all resources of a type.
    pub fn expected(&self, kind: Kind) -> BTreeMap<String, u64> {
        let table = match kind {
            Kind::Cluster => &*self.clusters,
            Kind::Listener => &*self.listeners,
            Kind::Route => &self.route_table,
            _ => &self.endpoint_table,
        };
        versions(table)
    }

    /// Returns the names and versions of the resources of type `kind` that `client` should have. For endpoints, these
    /// are only those of the clusters that the client has.
    pub fn needed(&self, kind: Kind, client: &Client) -> BTreeMap<String, u64> {
        let mut all = self.expected(kind);
        if kind == Kind::Endpoint {
            all.retain(|name, _| client.resources(Kind::Cluster).contains_key(name));
        }
        all
    }
}

fn versions(table: &Resources) -> BTreeMap<String, u64> {
    let pairs = table.iter();
    pairs
        .map(|(name, one)| (name.to_string(), one.version))
        .collect()
}

fn record_changes(log: &mut ChangeLog, before: &Resources, after: &Resources) {
    let names: BTreeSet<&Arc<str>> = before.keys().chain(after.keys()).collect();
    for name in names {
        if before.get(name) != after.get(name) {
            log.record(name.clone());
        }
    }
}

impl View for World {
    fn all(&mut self, kind: Kind) -> Option<Arc<Resources>> {
        match kind {
            Kind::Cluster => Some(self.clusters.clone()),
            Kind::Listener => Some(self.listeners.clone()),
            _ => None,
        }
    }

    fn get(&mut self, kind: Kind, name: &str) -> Option<Arc<Resource>> {
        match kind {
            Kind::Cluster => self.clusters.get(name).cloned(),
            Kind::Listener => self.listeners.get(name).cloned(),
            Kind::Route => self.route_table.get(name).cloned(),
            _ => self.endpoint_table.get(name).cloned(),
        }
    }

    fn generation(&self, kind: Kind) -> u64 {
        match kind {
            Kind::Route => self.route_log.generation(),
            _ => self.endpoint_log.generation(),
        }
    }

    fn changed_since(&self, kind: Kind, generation: u64) -> Option<Vec<Arc<str>>> {
        match kind {
            Kind::Route => self.route_log.since(generation),
            _ => self.endpoint_log.since(generation),
        }
    }
}

/// A simulated client that handles responses as Envoy does. It subscribes to the endpoints of new clusters before it
/// ACKs the clusters, and subscribes to the routes of new listeners before it ACKs the listeners.
pub struct Client {
    protocol: Protocol,
    session: Session,
    resources: BTreeMap<Kind, BTreeMap<String, Resource>>,
    subscribed: BTreeMap<Kind, BTreeSet<String>>,
    nonces: BTreeMap<Kind, u64>,
    references: fn(&Resource) -> Vec<String>,
    /// True if the client asserts after each response that every route points to a cluster that it has. This only works
    /// for routes from the simulated source, [`World`].
    checks_routes: bool,
}

/// Returns the name of the resource that a cluster or listener from the simulated source ([`World`]) refers to. A
/// cluster refers to its endpoints, and a listener refers to its route configuration.
fn world_references(resource: &Resource) -> Vec<String> {
    vec![resource.name.trim_start_matches("l-").to_owned()]
}

impl Client {
    pub fn new(protocol: Protocol) -> Client {
        Client {
            checks_routes: true,
            ..Client::with_references(protocol, world_references)
        }
    }

    /// Creates a client that uses `references` to find the endpoint names in clusters and the route names in listeners.
    pub fn with_references(protocol: Protocol, references: fn(&Resource) -> Vec<String>) -> Client {
        Client {
            references,
            checks_routes: false,
            protocol,
            session: Session::new(protocol),
            resources: BTreeMap::new(),
            subscribed: BTreeMap::new(),
            nonces: BTreeMap::new(),
        }
    }

    pub fn resources(&self, kind: Kind) -> BTreeMap<String, u64> {
        let resources = self.resources.get(&kind).into_iter().flatten();
        resources
            .map(|(name, one)| (name.clone(), one.version))
            .collect()
    }

    pub fn status(&self, kind: Kind) -> KindStatus {
        let all = self.session.status();
        all.into_iter()
            .find(|one| one.kind == kind)
            .expect("the client should be subscribed to this type")
    }

    /// Subscribes to clusters and listeners.
    pub fn connect(&mut self) {
        for kind in [Kind::Cluster, Kind::Listener] {
            self.send_request(kind, None, &[], &[]);
        }
    }

    /// Opens a new stream and reports the resource versions that the client already has. The state-of-the-world
    /// protocol cannot report per-resource versions, so with that protocol the client starts empty.
    pub fn reconnect(&mut self) {
        self.session = Session::new(self.protocol);
        self.nonces.clear();
        if self.protocol == Protocol::StateOfTheWorld {
            self.resources.clear();
            self.subscribed.clear();
        }
        self.connect();
        for kind in [Kind::Endpoint, Kind::Route] {
            if let Some(names) = self.subscribed.get(&kind).cloned() {
                let names: Vec<String> = names.into_iter().collect();
                self.send_request(kind, None, &names, &[]);
            }
        }
    }

    pub fn next(&mut self, view: &mut dyn View) -> Option<Response> {
        self.session.next(view)
    }

    /// Returns the names of a type that the client subscribes to.
    pub fn subscribed(&self, kind: Kind) -> BTreeSet<String> {
        self.subscribed.get(&kind).cloned().unwrap_or_default()
    }

    /// Applies and ACKs a response, or NACKs it with the given message.
    pub fn receive(&mut self, response: &Response, nack: Option<&str>) {
        let kind = response.kind;
        self.nonces.insert(kind, response.nonce);
        if nack.is_none() {
            let resources = self.resources.entry(kind).or_default();
            if self.protocol == Protocol::StateOfTheWorld && kind.is_complete() {
                resources.clear();
            }
            let subscribed = self.subscribed.get(&kind);
            for one in &response.resources {
                // Ignore a resource that the client has unsubscribed from. The server may have sent it before it
                // received the unsubscription.
                if kind.is_complete()
                    || subscribed.is_some_and(|subscribed| subscribed.contains(&*one.name))
                {
                    resources.insert(one.name.to_string(), Resource::clone(one));
                }
            }
            for name in &response.removed {
                resources.remove(&**name);
            }
            match kind {
                Kind::Cluster => self.subscribe_to_references(Kind::Endpoint, Kind::Cluster),
                Kind::Listener => self.subscribe_to_references(Kind::Route, Kind::Listener),
                _ => {}
            }
            if self.checks_routes {
                self.check();
            }
        }
        self.send_request(kind, nack, &[], &[]);
    }

    /// Asserts that every route points to a cluster that the client has.
    fn check(&self) {
        let clusters = self.resources(Kind::Cluster);
        for (name, route) in self.resources.get(&Kind::Route).into_iter().flatten() {
            let text = String::from_utf8_lossy(&route.body.value).into_owned();
            let cluster = text.split(' ').next().unwrap_or_default();
            assert!(
                clusters.contains_key(cluster),
                "route {name} points to missing cluster {cluster}; the client has {clusters:?}"
            );
        }
    }

    /// Updates the subscription for `kind` to exactly the names that resources of type `referrer` refer to.
    fn subscribe_to_references(&mut self, kind: Kind, referrer: Kind) {
        let references = self.references;
        let resources = self.resources.get(&referrer).into_iter().flatten();
        let referenced: BTreeSet<String> = resources.flat_map(|(_, one)| references(one)).collect();
        let before = self
            .subscribed
            .insert(kind, referenced.clone())
            .unwrap_or_default();
        let added: Vec<String> = referenced.difference(&before).cloned().collect();
        let removed: Vec<String> = before.difference(&referenced).cloned().collect();
        let resources = self.resources.entry(kind).or_default();
        resources.retain(|name, _| referenced.contains(name));
        if !added.is_empty() || !removed.is_empty() {
            self.send_request(kind, None, &added, &removed);
        }
    }

    fn send_request(
        &mut self,
        kind: Kind,
        nack: Option<&str>,
        added: &[String],
        removed: &[String],
    ) {
        let error_detail = nack.map(|message| rpc::Status {
            code: 13,
            message: message.to_owned(),
            ..rpc::Status::default()
        });
        let nonce = self.nonces.get(&kind).map(u64::to_string);
        let type_url = kind.type_url().to_owned();
        let result = match self.protocol {
            Protocol::StateOfTheWorld => {
                let names = self.subscribed.get(&kind).cloned().unwrap_or_default();
                self.session.on_request(&DiscoveryRequest {
                    type_url,
                    resource_names: names.into_iter().collect(),
                    response_nonce: nonce.unwrap_or_default(),
                    error_detail,
                    ..DiscoveryRequest::default()
                })
            }
            Protocol::Delta => {
                let changes_subscription = !added.is_empty() || !removed.is_empty();
                let first = nonce.is_none();
                let resources = self
                    .resources
                    .get(&kind)
                    .filter(|_| first)
                    .into_iter()
                    .flatten();
                self.session.on_delta(&DeltaDiscoveryRequest {
                    type_url,
                    resource_names_subscribe: added.to_vec(),
                    resource_names_unsubscribe: removed.to_vec(),
                    initial_resource_versions: resources
                        .map(|(name, one)| (name.clone(), version(one.version)))
                        .collect(),
                    // A request that only changes the subscription is not an ACK, so it has no nonce.
                    response_nonce: nonce.filter(|_| !changes_subscription).unwrap_or_default(),
                    error_detail,
                    ..DeltaDiscoveryRequest::default()
                })
            }
        };
        result.expect("the client's request should be valid");
    }

    /// ACKs all pending responses and returns them.
    pub fn drain(&mut self, world: &mut dyn View) -> Vec<Response> {
        self.exchange(world, |_| None)
    }

    /// ACKs or NACKs all pending responses and returns them.
    pub fn exchange(
        &mut self,
        world: &mut dyn View,
        nack: impl Fn(Kind) -> Option<&'static str>,
    ) -> Vec<Response> {
        let mut sent = Vec::new();
        // The server may send one response of each type before the client acknowledges any of them.
        loop {
            let mut round = Vec::new();
            while let Some(response) = self.next(world) {
                round.push(response);
            }
            if round.is_empty() {
                return sent;
            }
            assert!(sent.len() < 100, "the exchange did not terminate: {sent:?}");
            for response in round {
                self.receive(&response, nack(response.kind));
                sent.push(response);
            }
        }
    }
}
