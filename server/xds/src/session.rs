//! The xDS protocol state machine for one stream, without I/O. It turns requests into responses, and orders the
//! responses so that the client receives each resource before any resource that refers to it.

use std::sync::Arc;

use trireme_proxy_xds::Kind;
use trireme_proxy_xds::pb::envoy::config::core::v3::ControlPlane;
use trireme_proxy_xds::pb::envoy::service::discovery::v3 as discovery;
use trireme_proxy_xds::pb::google::protobuf::Any;
use trireme_proxy_xds::pb::google::rpc;

use crate::registry::{KindState, KindStatus};
use crate::source::{Resource, View};
use crate::subscription::{Change, MAX_NAMES, Subscription};

/// The xDS protocol variant of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    StateOfTheWorld,
    Delta,
}

impl Protocol {
    pub fn as_str(self) -> &'static str {
        match self {
            Protocol::StateOfTheWorld => "state-of-the-world",
            Protocol::Delta => "delta",
        }
    }
}

/// A protocol error that closes the stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error(
        "the client subscribed to {count} {kind} resource names, but the limit per stream is {MAX_NAMES}"
    )]
    TooManyNames { kind: Kind, count: usize },
    #[error("nonce {0:?} was not issued by this server")]
    Nonce(String),
}

/// A discovery response for one resource type.
#[derive(Clone, Debug, PartialEq)]
pub struct Response {
    pub kind: Kind,
    pub nonce: u64,
    /// Digest of all resources of this type that the client has after applying the response.
    pub version: u64,
    pub resources: Vec<Arc<Resource>>,
    /// Names of removed resources. Used only in the delta protocol.
    pub removed: Vec<Arc<str>>,
}

/// The protocol state of one xDS stream.
pub struct Session {
    protocol: Protocol,
    clusters: Subscription,
    endpoints: Subscription,
    listeners: Subscription,
    routes: Subscription,
    secrets: Subscription,
    last_nonce: u64,
    /// The nonce of the cluster (CDS) response that the client must acknowledge before listeners and routes are sent. A
    /// CDS response with a later nonce delays them only if it adds new clusters. Without this cutoff, constantly
    /// changing clusters could delay listeners and routes forever.
    barrier: Option<u64>,
    /// True if the client has reconnected and reported, in `initial_resource_versions`, that it still has clusters from
    /// an earlier stream.
    resumed: bool,
}

impl Session {
    pub fn new(protocol: Protocol) -> Session {
        Session {
            protocol,
            clusters: Subscription::new(Kind::Cluster),
            endpoints: Subscription::new(Kind::Endpoint),
            listeners: Subscription::new(Kind::Listener),
            routes: Subscription::new(Kind::Route),
            secrets: Subscription::new(Kind::Secret),
            last_nonce: 0,
            barrier: None,
            resumed: false,
        }
    }

    /// Handles a discovery request of the state-of-the-world xDS protocol. A request for an unsupported resource type
    /// is ignored, and the client continues without resources of that type.
    pub fn on_request(
        &mut self,
        request: &discovery::DiscoveryRequest,
    ) -> Result<(), SessionError> {
        let Some(kind) = Kind::from_type_url(&request.type_url) else {
            return Ok(());
        };
        let subscription = self.subscription_mut(kind);
        if request.response_nonce.is_empty() {
            // This is the client's first request for this type, or it has restarted its subscription.
            subscription.in_flight = None;
        } else {
            let nack = request.error_detail.as_ref().map(nack_message);
            if !subscription.on_ack(nonce(&request.response_nonce)?, nack)
                && subscription.in_flight.is_some()
            {
                // Ignore a request with a stale nonce, which was sent before the client received the in-flight
                // response. No subscription change is lost, because the client's ACK of that response lists the
                // subscribed names again.
                return Ok(());
            }
        }
        subscription.set_names(&request.resource_names);
        subscription.check()
    }

    /// Handles a delta request.
    pub fn on_delta(
        &mut self,
        request: &discovery::DeltaDiscoveryRequest,
    ) -> Result<(), SessionError> {
        let Some(kind) = Kind::from_type_url(&request.type_url) else {
            return Ok(());
        };
        self.resumed |= kind == Kind::Cluster && !request.initial_resource_versions.is_empty();
        let subscription = self.subscription_mut(kind);
        if !request.response_nonce.is_empty() {
            let nack = request.error_detail.as_ref().map(nack_message);
            subscription.on_ack(nonce(&request.response_nonce)?, nack);
        }
        let first = !subscription.requested;
        let changes = !request.resource_names_subscribe.is_empty()
            || !request.resource_names_unsubscribe.is_empty();
        if first || changes {
            subscription.change_names(
                &request.resource_names_subscribe,
                &request.resource_names_unsubscribe,
            );
        }
        if first {
            subscription.resume(&request.initial_resource_versions);
        }
        subscription.check()
    }

    /// Returns the next xDS response to send, by comparing what the client has with its desired configuration in
    /// `view`. Returns `None` if the client is up to date, or if it must acknowledge an earlier response first.
    pub fn next(&mut self, view: &mut dyn View) -> Option<Response> {
        let mut held_back = false;
        for kind in Kind::ALL {
            if kind > Kind::Endpoint && self.must_wait(view) {
                held_back = true;
                break;
            }
            if self.subscription(kind).in_flight.is_some() {
                continue;
            }
            let change = self.subscription(kind).change(view, false);
            if let Some(response) = self.send(kind, view, change) {
                return Some(response);
            }
        }
        if held_back {
            return None;
        }
        self.barrier = None;
        let references_settled = self.listeners.is_settled() && self.routes.is_settled();
        let listeners_known = self.listeners.requested || !self.resumed;
        if self.clusters.in_flight.is_none() && references_settled && listeners_known {
            let change = self.clusters.change(view, true);
            return self.send(Kind::Cluster, view, change);
        }
        None
    }

    fn send(&mut self, kind: Kind, view: &mut dyn View, change: Change) -> Option<Response> {
        let state_of_the_world = self.protocol == Protocol::StateOfTheWorld;
        let nonce = self.last_nonce + 1;
        let subscription = self.subscription_mut(kind);
        let should_send = if state_of_the_world && !kind.is_complete() {
            // For types other than clusters and listeners, the state-of-the-world protocol cannot express that a
            // resource is absent, so respond only if a resource changed.
            !change.changed.is_empty()
        } else {
            !change.is_empty() || subscription.response_due
        };
        if !should_send {
            subscription.mark_absent(&change);
            subscription.mark_compared(view, &change);
            return None;
        }

        let resources = if state_of_the_world && kind.is_complete() {
            subscription.full_state(view, &change)
        } else {
            change.changed.clone()
        };
        subscription.mark_sent(nonce, view, &change);

        let version = subscription.digest();
        self.last_nonce = nonce;
        if kind == Kind::Cluster {
            // Resend the endpoints of each changed cluster. After replacing a cluster, a client waits for the cluster's
            // endpoints even if they are unchanged (Envoy's cluster warming).
            for name in change
                .changed
                .iter()
                .filter_map(|cluster| cluster.endpoints.as_ref())
            {
                self.endpoints.resend(name);
            }
        }

        Some(Response {
            kind,
            nonce,
            version,
            resources,
            removed: if state_of_the_world {
                Vec::new()
            } else {
                change.removed
            },
        })
    }

    /// Returns true if listeners and routes must not be sent yet. They must wait while they might refer to a cluster
    /// that the client has not acknowledged. They must also wait while endpoints that the client has requested have not
    /// been sent. A client subscribes to a cluster's endpoints before it acknowledges the cluster, so by then the
    /// server knows which endpoints are requested.
    fn must_wait(&mut self, view: &mut dyn View) -> bool {
        if !self.clusters.wildcard {
            // A client that subscribes to clusters by name learns those names from its routes, so its routes must not
            // wait for clusters.
            return false;
        }
        if let Some(sent) = self.clusters.in_flight {
            let barrier = *self.barrier.get_or_insert(sent.nonce);
            if sent.nonce <= barrier || sent.adds {
                return true;
            }
            // Also make listeners and routes wait if new clusters have appeared since the unacknowledged cluster
            // response was sent. Those clusters cannot be sent yet, but routes may already point to them.
            let next = self.clusters.change(view, false);
            if self.clusters.adds(&next) {
                return true;
            }
        }
        self.endpoints.in_flight.is_some() && self.endpoints.has_pending()
    }

    /// Returns the client's sync status for each type that it has subscribed to.
    pub fn status(&self) -> Vec<KindStatus> {
        let subscribed = Kind::ALL
            .into_iter()
            .filter(|kind| self.subscription(*kind).requested);
        subscribed
            .map(|kind| self.subscription(kind).status())
            .collect()
    }

    fn subscription(&self, kind: Kind) -> &Subscription {
        match kind {
            Kind::Cluster => &self.clusters,
            Kind::Endpoint => &self.endpoints,
            Kind::Listener => &self.listeners,
            Kind::Route => &self.routes,
            Kind::Secret => &self.secrets,
        }
    }

    fn subscription_mut(&mut self, kind: Kind) -> &mut Subscription {
        match kind {
            Kind::Cluster => &mut self.clusters,
            Kind::Endpoint => &mut self.endpoints,
            Kind::Listener => &mut self.listeners,
            Kind::Route => &mut self.routes,
            Kind::Secret => &mut self.secrets,
        }
    }
}

impl Subscription {
    fn check(&self) -> Result<(), SessionError> {
        if self.names_count() > MAX_NAMES {
            return Err(SessionError::TooManyNames {
                kind: self.kind(),
                count: self.names_count(),
            });
        }
        Ok(())
    }

    fn status(&self) -> KindStatus {
        let state = match (self.rejected(), self.in_flight, self.acknowledged()) {
            (Some(_), _, _) => KindState::Nacked,
            (None, Some(_), _) => KindState::Stale,
            (None, None, Some(_)) => KindState::Synced,
            (None, None, None) => KindState::NotSent,
        };
        KindStatus {
            kind: self.kind(),
            state,
            version: self.acknowledged().map(version).unwrap_or_default(),
            sent_version: version(self.digest()),
            error: self.rejected().unwrap_or_default().to_owned(),
            resources: self.count(),
        }
    }
}

/// Formats a digest as an xDS version string.
pub fn version(digest: u64) -> String {
    format!("{digest:016x}")
}

fn nonce(text: &str) -> Result<u64, SessionError> {
    text.parse()
        .map_err(|_| SessionError::Nonce(text.to_owned()))
}

fn nack_message(status: &rpc::Status) -> String {
    if status.message.is_empty() {
        format!(
            "the client rejected the configuration with code {} and no message",
            status.code
        )
    } else {
        status.message.clone()
    }
}

impl Response {
    pub fn into_state_of_the_world(self, control_plane: &str) -> discovery::DiscoveryResponse {
        discovery::DiscoveryResponse {
            version_info: version(self.version),
            resources: self
                .resources
                .iter()
                .map(|resource| Any::clone(&resource.body))
                .collect(),
            type_url: self.kind.type_url().to_owned(),
            nonce: self.nonce.to_string(),
            control_plane: Some(control_plane_id(control_plane)),
            ..discovery::DiscoveryResponse::default()
        }
    }

    pub fn into_delta(self, control_plane: &str) -> discovery::DeltaDiscoveryResponse {
        let resources = self.resources.iter().map(|resource| discovery::Resource {
            name: resource.name.to_string(),
            version: version(resource.version),
            resource: Some(Any::clone(&resource.body)),
            ..discovery::Resource::default()
        });
        discovery::DeltaDiscoveryResponse {
            system_version_info: version(self.version),
            resources: resources.collect(),
            type_url: self.kind.type_url().to_owned(),
            removed_resources: self.removed.iter().map(|name| name.to_string()).collect(),
            nonce: self.nonce.to_string(),
            control_plane: Some(control_plane_id(control_plane)),
            ..discovery::DeltaDiscoveryResponse::default()
        }
    }
}

fn control_plane_id(name: &str) -> ControlPlane {
    ControlPlane {
        identifier: name.to_owned(),
    }
}
