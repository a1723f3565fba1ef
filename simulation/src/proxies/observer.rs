//! xDS observers: one delta client and one state-of-the-world client that only store the resources they receive. Both
//! must end up with the expected configuration, regardless of the faults along the way.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint, Uri};
use trireme_check::configuration::Client;
use trireme_proxy::xds::ResourceStore;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DiscoveryRequest,
};
use trireme_proxy_xds::pb::google::protobuf::Any;
use trireme_proxy_xds::{Kind, parse};
use twox_hash::XxHash64;

use super::plan::SERVERS;
use super::record::Record;
use crate::machine::{API_PORT, name};
use crate::sim::{Exit, TcpStream};

/// HTTP/2 keep-alive interval and timeout, so that an unresponsive connection is abandoned.
const KEEP_ALIVE: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);
/// Capacity of the outgoing request queue.
const REQUEST_QUEUE_CAPACITY: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Delta,
    StateOfTheWorld,
}

/// The xDS resources that a test client (observer) has received. They are shared with the simulation driver, which
/// compares them with the expected configuration.
#[derive(Clone, Default)]
pub struct Resources(Arc<Mutex<Client>>);

impl Resources {
    pub fn lock(&self) -> MutexGuard<'_, Client> {
        self.0
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

#[derive(Clone)]
pub struct Observer {
    pub protocol: Protocol,
    pub node: Node,
    pub resources: Resources,
    pub record: Record,
}

impl Observer {
    pub fn name(&self) -> String {
        format!("{:?} observer", self.protocol)
    }
}

/// The protocol state of an xDS test client (observer): its subscriptions, its latest nonces and the resources it has
/// parsed.
#[derive(Default)]
struct Subscriptions {
    store: ResourceStore,
    subscribed: BTreeMap<Kind, BTreeSet<String>>,
    nonces: BTreeMap<Kind, String>,
}

/// The resource types to which an observer subscribes by name. The names come from references in other resources.
const BY_NAME: [Kind; 3] = [Kind::Endpoint, Kind::Route, Kind::Secret];

/// The reason why an observer's stream has ended. Its message is part of the trace.
#[derive(Debug, thiserror::Error)]
enum Disconnect {
    #[error("timed out connecting")]
    ConnectTimeout,
    #[error(transparent)]
    Connect(#[from] tonic::transport::Error),
    #[error(transparent)]
    Status(#[from] tonic::Status),
    #[error("the stream was closed")]
    StreamEnded,
    #[error("closed")]
    RequestsClosed,
    #[error("a resource without a name")]
    UnnamedResource,
}

pub async fn run(observer: Observer) -> Exit {
    let mut server = 0;
    let mut subscriptions = Subscriptions::default();
    loop {
        server = server % SERVERS + 1;
        let Err(reason) = stream_resources(&observer, server, &mut subscriptions).await;
        observer.record.note(
            observer.name(),
            format_args!("disconnects from {}: {reason}", name(server)),
        );
        tokio::time::sleep(RECONNECT_BACKOFF).await;
    }
}

async fn dial(server: u64) -> Result<Channel, Disconnect> {
    let endpoint = Endpoint::from_static("http://control")
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .keep_alive_while_idle(true);
    let dialing = endpoint.connect_with_connector(tower::service_fn(move |_: Uri| async move {
        TcpStream::connect((name(server), API_PORT))
            .await
            .map(TokioIo::new)
    }));
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, dialing).await;
    let connected = connected.map_err(|_| Disconnect::ConnectTimeout)?;
    Ok(connected?)
}

async fn stream_resources(
    observer: &Observer,
    server: u64,
    subscriptions: &mut Subscriptions,
) -> Result<Infallible, Disconnect> {
    let mut client = AggregatedDiscoveryServiceClient::new(dial(server).await?);
    subscriptions.nonces.clear();
    match observer.protocol {
        Protocol::Delta => {
            let (send, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
            // Resubscribe on the new stream, and report the current versions as `initial_resource_versions`.
            subscriptions.subscribed.clear();
            for kind in [Kind::Cluster, Kind::Listener] {
                let first =
                    subscriptions.delta(observer, kind, &BTreeSet::new(), &BTreeSet::new(), true);
                send.send(first)
                    .await
                    .map_err(|_| Disconnect::RequestsClosed)?;
            }
            let requests = ReceiverStream::new(requests);
            let mut responses = client
                .delta_aggregated_resources(requests)
                .await?
                .into_inner();
            loop {
                for request in subscriptions.update_delta_subscriptions(observer) {
                    send.send(request)
                        .await
                        .map_err(|_| Disconnect::RequestsClosed)?;
                }
                let response = responses.message().await;
                let Some(response) = response? else {
                    return Err(Disconnect::StreamEnded);
                };
                let Some(kind) = Kind::from_type_url(&response.type_url) else {
                    continue;
                };
                let mut changed = Vec::new();
                for resource in &response.resources {
                    if let Some(any) = &resource.resource {
                        changed.extend(subscriptions.read(kind, &resource.name, any));
                    }
                }
                for name in &response.removed_resources {
                    subscriptions.store.remove(kind, name);
                }
                let removed = response.removed_resources.iter().map(String::as_str);
                let kind_name = kind.to_string();
                observer
                    .resources
                    .lock()
                    .apply_delta(&kind_name, changed, removed);
                subscriptions.nonces.insert(kind, response.nonce.clone());
                for request in subscriptions.update_delta_subscriptions(observer) {
                    send.send(request)
                        .await
                        .map_err(|_| Disconnect::RequestsClosed)?;
                }
                let no_names = BTreeSet::new();
                let ack = DeltaDiscoveryRequest {
                    response_nonce: response.nonce,
                    ..subscriptions.delta(observer, kind, &no_names, &no_names, false)
                };
                send.send(ack)
                    .await
                    .map_err(|_| Disconnect::RequestsClosed)?;
            }
        }
        Protocol::StateOfTheWorld => {
            let (send, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
            // State-of-the-world xDS cannot report existing versions, so start from scratch.
            *subscriptions = Subscriptions::default();
            observer.resources.lock().reset();
            for kind in [Kind::Cluster, Kind::Listener] {
                let first = subscriptions.state_of_the_world(observer, kind);
                send.send(first)
                    .await
                    .map_err(|_| Disconnect::RequestsClosed)?;
            }
            let requests = ReceiverStream::new(requests);
            let mut responses = client
                .stream_aggregated_resources(requests)
                .await?
                .into_inner();
            loop {
                let response = responses.message().await;
                let Some(response) = response? else {
                    return Err(Disconnect::StreamEnded);
                };
                let Some(kind) = Kind::from_type_url(&response.type_url) else {
                    continue;
                };
                let mut resources = Vec::new();
                for any in &response.resources {
                    let name = name_in(kind, any).ok_or(Disconnect::UnnamedResource)?;
                    resources.extend(subscriptions.read(kind, &name, any));
                }
                let complete = kind.is_complete();
                if complete {
                    let names: BTreeSet<&str> =
                        resources.iter().map(|(name, _)| name.as_str()).collect();
                    let stored = observer.resources.lock();
                    let before = stored.resources().get(&kind.to_string());
                    for previous in before.into_iter().flatten() {
                        if !names.contains(previous.0.as_str()) {
                            subscriptions.store.remove(kind, previous.0);
                        }
                    }
                }
                let kind_name = kind.to_string();
                observer
                    .resources
                    .lock()
                    .apply_state_of_the_world(&kind_name, complete, resources);
                subscriptions.nonces.insert(kind, response.nonce);
                for other in subscriptions.update_subscriptions(observer) {
                    let request = subscriptions.state_of_the_world(observer, other);
                    send.send(request)
                        .await
                        .map_err(|_| Disconnect::RequestsClosed)?;
                }
                let ack = subscriptions.state_of_the_world(observer, kind);
                send.send(ack)
                    .await
                    .map_err(|_| Disconnect::RequestsClosed)?;
            }
        }
    }
}

/// Returns the name that is encoded in a resource. A state-of-the-world response does not list resource names
/// separately.
fn name_in(kind: Kind, any: &Any) -> Option<String> {
    use trireme_proxy_xds::pb::envoy::config;
    use trireme_proxy_xds::pb::envoy::extensions::transport_sockets::tls::v3::Secret;
    let name = match kind {
        Kind::Cluster => {
            trireme_proxy_xds::unpack::<config::cluster::v3::Cluster>(any)
                .ok()?
                .name
        }
        Kind::Endpoint => {
            trireme_proxy_xds::unpack::<config::endpoint::v3::ClusterLoadAssignment>(any)
                .ok()?
                .cluster_name
        }
        Kind::Listener => {
            trireme_proxy_xds::unpack::<config::listener::v3::Listener>(any)
                .ok()?
                .name
        }
        Kind::Route => {
            trireme_proxy_xds::unpack::<config::route::v3::RouteConfiguration>(any)
                .ok()?
                .name
        }
        Kind::Secret => trireme_proxy_xds::unpack::<Secret>(any).ok()?.name,
    };
    Some(name)
}

impl Subscriptions {
    /// Returns the name and digest of an xDS resource, or `None` if the client is no longer subscribed to it. If the
    /// resource can be parsed, also records which other resources it references.
    fn read(&mut self, kind: Kind, name: &str, any: &Any) -> Option<(String, u64)> {
        if !kind.is_complete()
            && !self
                .subscribed
                .get(&kind)
                .is_some_and(|subscribed| subscribed.contains(name))
        {
            // The resource was in flight when the observer unsubscribed from it.
            return None;
        }
        if let Ok(parsed) = parse::resource(any) {
            self.store.put(parsed);
        }
        Some((name.to_owned(), XxHash64::oneshot(0, &any.value)))
    }

    /// Updates the xDS subscriptions to the names that the received resources currently reference. Returns the resource
    /// types whose subscriptions changed.
    fn update_subscriptions(&mut self, observer: &Observer) -> Vec<Kind> {
        self.store.prune();
        let mut changed = Vec::new();
        for kind in BY_NAME {
            let referenced: BTreeSet<String> = self
                .store
                .subscriptions(kind)
                .iter()
                .map(ToString::to_string)
                .collect();
            observer
                .resources
                .lock()
                .retain(&kind.to_string(), &referenced);
            let subscribed = self.subscribed.entry(kind).or_default();
            if *subscribed != referenced {
                *subscribed = referenced;
                changed.push(kind);
            }
        }
        changed
    }

    fn update_delta_subscriptions(&mut self, observer: &Observer) -> Vec<DeltaDiscoveryRequest> {
        let before = self.subscribed.clone();
        let changed = self.update_subscriptions(observer);
        let no_names = BTreeSet::new();
        let requests = changed.into_iter().map(|kind| {
            let old = before.get(&kind).unwrap_or(&no_names);
            let new = self.subscribed.get(&kind).unwrap_or(&no_names);
            let added = new.difference(old).cloned().collect();
            let removed = old.difference(new).cloned().collect();
            self.delta(observer, kind, &added, &removed, old.is_empty())
        });
        requests.collect()
    }

    fn delta(
        &self,
        observer: &Observer,
        kind: Kind,
        added: &BTreeSet<String>,
        removed: &BTreeSet<String>,
        first: bool,
    ) -> DeltaDiscoveryRequest {
        let stored = observer.resources.lock();
        let stored = stored.resources().get(&kind.to_string());
        let versions = stored.filter(|_| first).into_iter().flatten();
        let is_reported = |name: &String| kind.is_complete() || added.contains(name);
        DeltaDiscoveryRequest {
            node: Some(observer.node.clone()),
            type_url: kind.type_url().to_owned(),
            resource_names_subscribe: added.iter().cloned().collect(),
            resource_names_unsubscribe: removed.iter().cloned().collect(),
            initial_resource_versions: versions
                .filter(|(name, _)| is_reported(name))
                .map(|(name, digest)| {
                    let version = trireme_server_xds::session::version(*digest);
                    (name.clone(), version)
                })
                .collect(),
            ..DeltaDiscoveryRequest::default()
        }
    }

    fn state_of_the_world(&self, observer: &Observer, kind: Kind) -> DiscoveryRequest {
        let names = self.subscribed.get(&kind).into_iter().flatten();
        DiscoveryRequest {
            node: Some(observer.node.clone()),
            type_url: kind.type_url().to_owned(),
            resource_names: names.cloned().collect(),
            response_nonce: self.nonces.get(&kind).cloned().unwrap_or_default(),
            ..DiscoveryRequest::default()
        }
    }
}
