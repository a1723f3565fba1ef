//! xDS observers: one delta client and one state-of-the-world client that only store the resources they receive. Both
//! must end up with the expected configuration, regardless of the faults along the way.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint, Uri};
use trireme_check::configuration::Client;
use trireme_proxy::xds::ResourceStore;
use trireme_proxy_xds::pb::envoy::config::cluster::v3::Cluster;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use trireme_proxy_xds::pb::envoy::config::listener::v3::Listener;
use trireme_proxy_xds::pb::envoy::config::route::v3::RouteConfiguration;
use trireme_proxy_xds::pb::envoy::extensions::transport_sockets::tls::v3::Secret;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DiscoveryRequest,
};
use trireme_proxy_xds::pb::google::protobuf::Any;
use trireme_proxy_xds::{Kind, parse, unpack};
use trireme_server_xds::session::version;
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

#[derive(Clone)]
pub struct Observer {
    pub protocol: Protocol,
    pub node: Node,
    /// The received resources, which the simulation driver compares with the expected configuration.
    pub resources: Rc<RefCell<Client>>,
    pub record: Record,
}

impl Observer {
    pub fn name(&self) -> String {
        format!("{:?} observer", self.protocol)
    }
}

/// The protocol state of an observer.
struct Session {
    observer: Observer,
    /// The parsed resources, whose references determine the subscriptions.
    store: ResourceStore,
    subscribed: BTreeMap<Kind, BTreeSet<String>>,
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

impl<T> From<mpsc::error::SendError<T>> for Disconnect {
    fn from(_: mpsc::error::SendError<T>) -> Disconnect {
        Disconnect::RequestsClosed
    }
}

pub async fn run(observer: Observer) -> Exit {
    let mut session = Session {
        observer: observer.clone(),
        store: ResourceStore::default(),
        subscribed: BTreeMap::new(),
    };
    let mut server = 0;
    loop {
        server = server % SERVERS + 1;
        let Err(reason) = match observer.protocol {
            Protocol::Delta => session.stream_delta(server).await,
            Protocol::StateOfTheWorld => session.stream_state_of_the_world(server).await,
        };
        let message = format!("disconnects from {}: {reason}", name(server));
        observer.record.note(observer.name(), message);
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

/// Returns the name that is encoded in a resource. A state-of-the-world response does not list resource names
/// separately.
fn name_in(kind: Kind, any: &Any) -> Option<String> {
    let name = match kind {
        Kind::Cluster => unpack::<Cluster>(any).ok()?.name,
        Kind::Endpoint => unpack::<ClusterLoadAssignment>(any).ok()?.cluster_name,
        Kind::Listener => unpack::<Listener>(any).ok()?.name,
        Kind::Route => unpack::<RouteConfiguration>(any).ok()?.name,
        Kind::Secret => unpack::<Secret>(any).ok()?.name,
    };
    Some(name)
}

impl Session {
    async fn stream_delta(&mut self, server: u64) -> Result<!, Disconnect> {
        let mut client = AggregatedDiscoveryServiceClient::new(dial(server).await?);
        let (sender, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        // Resubscribe on the new stream, and report the current versions as `initial_resource_versions`.
        self.subscribed.clear();
        for kind in [Kind::Cluster, Kind::Listener] {
            sender.send(self.delta_request(kind, true)).await?;
        }
        let requests = ReceiverStream::new(requests);
        let mut responses = client.delta_aggregated_resources(requests).await?;
        for request in self.update_delta_subscriptions() {
            sender.send(request).await?;
        }

        while let Some(response) = responses.get_mut().message().await? {
            let Some(kind) = Kind::from_type_url(&response.type_url) else {
                continue;
            };
            let mut changed = Vec::new();
            for resource in &response.resources {
                if let Some(any) = &resource.resource {
                    changed.extend(self.read(kind, &resource.name, any));
                }
            }
            for name in &response.removed_resources {
                self.store.remove(kind, name);
            }
            let removed = response.removed_resources.iter().map(String::as_str);
            self.resources()
                .apply_delta(&kind.to_string(), changed, removed);

            for request in self.update_delta_subscriptions() {
                sender.send(request).await?;
            }
            let mut ack = self.delta_request(kind, false);
            ack.response_nonce = response.nonce;
            sender.send(ack).await?;
        }
        Err(Disconnect::StreamEnded)
    }

    async fn stream_state_of_the_world(&mut self, server: u64) -> Result<!, Disconnect> {
        let mut client = AggregatedDiscoveryServiceClient::new(dial(server).await?);
        let (sender, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        // State-of-the-world xDS cannot report existing versions, so start from scratch.
        self.store = ResourceStore::default();
        self.subscribed.clear();
        self.resources().reset();
        let mut nonces = BTreeMap::new();
        for kind in [Kind::Cluster, Kind::Listener] {
            sender.send(self.request(kind, &nonces)).await?;
        }
        let requests = ReceiverStream::new(requests);
        let mut responses = client.stream_aggregated_resources(requests).await?;

        while let Some(response) = responses.get_mut().message().await? {
            let Some(kind) = Kind::from_type_url(&response.type_url) else {
                continue;
            };
            let mut received = BTreeMap::new();
            for any in &response.resources {
                let name = name_in(kind, any).ok_or(Disconnect::UnnamedResource)?;
                received.extend(self.read(kind, &name, any));
            }
            let complete = kind.is_complete();
            for name in self.digests(kind).keys() {
                if complete && !received.contains_key(name) {
                    self.store.remove(kind, name);
                }
            }
            self.resources()
                .apply_state_of_the_world(&kind.to_string(), complete, received);

            nonces.insert(kind, response.nonce);
            for (changed, _) in self.update_subscriptions() {
                sender.send(self.request(changed, &nonces)).await?;
            }
            sender.send(self.request(kind, &nonces)).await?;
        }
        Err(Disconnect::StreamEnded)
    }

    fn resources(&self) -> RefMut<'_, Client> {
        self.observer.resources.borrow_mut()
    }

    /// Returns the digest of each received resource of one type, by name.
    fn digests(&self, kind: Kind) -> BTreeMap<String, u64> {
        let digests = self.resources().resources().get(&kind.to_string()).cloned();
        digests.unwrap_or_default()
    }

    fn subscribed(&self, kind: Kind) -> BTreeSet<String> {
        self.subscribed.get(&kind).cloned().unwrap_or_default()
    }

    /// Returns the name and digest of an xDS resource, or `None` if the client is no longer subscribed to it. If the
    /// resource can be parsed, also records which other resources it references.
    fn read(&mut self, kind: Kind, name: &str, any: &Any) -> Option<(String, u64)> {
        if !kind.is_complete() && !self.subscribed(kind).contains(name) {
            // The resource was in flight when the observer unsubscribed from it.
            return None;
        }
        if let Ok(parsed) = parse::resource(any) {
            self.store.put(parsed);
        }
        Some((name.to_owned(), XxHash64::oneshot(0, &any.value)))
    }

    /// Updates the xDS subscriptions to the names that the received resources currently reference. Returns each
    /// resource type whose subscription changed, with its previous names.
    fn update_subscriptions(&mut self) -> Vec<(Kind, BTreeSet<String>)> {
        self.store.prune();
        let mut changed = Vec::new();
        for kind in BY_NAME {
            let names = self.store.subscriptions(kind);
            let referenced: BTreeSet<String> = names.iter().map(ToString::to_string).collect();
            self.resources().retain(&kind.to_string(), &referenced);
            let subscribed = self.subscribed.entry(kind).or_default();
            if *subscribed != referenced {
                changed.push((kind, std::mem::replace(subscribed, referenced)));
            }
        }
        changed
    }

    /// Updates the subscriptions, and returns the delta requests that announce the changes.
    fn update_delta_subscriptions(&mut self) -> Vec<DeltaDiscoveryRequest> {
        let mut requests = Vec::new();
        for (kind, old) in self.update_subscriptions() {
            let new = self.subscribed(kind);
            let mut request = self.delta_request(kind, old.is_empty());
            request.resource_names_subscribe = new.difference(&old).cloned().collect();
            request.resource_names_unsubscribe = old.difference(&new).cloned().collect();
            requests.push(request);
        }
        requests
    }

    /// Returns a delta request. The first request of a type reports the versions that the observer already has.
    fn delta_request(&self, kind: Kind, is_first: bool) -> DeltaDiscoveryRequest {
        let digests = self.digests(kind).into_iter().filter(|_| is_first);
        let versions = digests.map(|(name, digest)| (name, version(digest)));
        DeltaDiscoveryRequest {
            node: Some(self.observer.node.clone()),
            type_url: kind.type_url().to_owned(),
            initial_resource_versions: versions.collect(),
            ..DeltaDiscoveryRequest::default()
        }
    }

    /// Returns a state-of-the-world request. `nonces` contains the latest nonce of each resource type.
    fn request(&self, kind: Kind, nonces: &BTreeMap<Kind, String>) -> DiscoveryRequest {
        DiscoveryRequest {
            node: Some(self.observer.node.clone()),
            type_url: kind.type_url().to_owned(),
            resource_names: self.subscribed(kind).into_iter().collect(),
            response_nonce: nonces.get(&kind).cloned().unwrap_or_default(),
            ..DiscoveryRequest::default()
        }
    }
}
