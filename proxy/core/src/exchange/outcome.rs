//! The outcome of a request, for statistics and access logs.

use std::net::SocketAddr;
use std::time::Duration;

use super::Exchange;
use crate::flags::Flags;
use crate::format::StreamInfo;
use crate::headers::Headers;
use crate::time::Nanos;

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The status sent to the client, or `None` if no response was sent.
    pub status: Option<u16>,
    /// The gRPC status, if known.
    pub grpc_status: Option<u64>,
    /// Response flags.
    pub flags: Flags,
    /// True if the response was a local reply.
    pub is_local_reply: bool,
    /// Number of upstream attempts.
    pub attempts: u32,
    /// Time from the request head to the end of the response.
    pub duration: Duration,
}

impl Exchange {
    /// Returns the outcome of the request so far.
    #[must_use]
    pub fn outcome(&self, now: Nanos) -> Outcome {
        Outcome {
            status: self.status,
            grpc_status: self.grpc_status,
            flags: self.flags,
            is_local_reply: self.is_local_reply,
            attempts: self.attempts(),
            duration: self.ended.unwrap_or(now).since(self.started_at),
        }
    }

    /// Returns the response flags set so far.
    #[must_use]
    pub fn flags(&self) -> Flags {
        self.flags
    }

    /// Adds Envoy response flags to the request. The proxy's I/O layer calls this for conditions that this state
    /// machine cannot detect itself.
    pub fn add_flags(&mut self, flags: Flags) {
        self.flags.insert(flags);
    }

    /// Returns the reason for the response, as in Envoy's `%RESPONSE_CODE_DETAILS%`.
    #[must_use]
    pub fn details(&self) -> &str {
        &self.details
    }

    /// Returns the request attributes that access log and header format strings can refer to. The caller must fill in
    /// those that only the I/O layer knows, such as byte counts and the local address of the upstream connection.
    #[must_use]
    pub fn stream_info<'a>(&'a self, response: Option<&'a Headers>) -> StreamInfo<'a> {
        let connection = &*self.connection;
        let text = |text: &'a str| Some(text).filter(|text| !text.is_empty());
        StreamInfo {
            request: Some(&self.head),
            response,
            response_code: self.status,
            response_code_details: text(&self.details),
            flags: self.flags,
            protocol: Some(connection.protocol.text()),
            start_unix_nanos: self.start_unix_nanos,
            duration: self.ended.map(|ended| ended.since(self.started_at)),
            request_duration: self.request_ended.map(|ended| ended.since(self.started_at)),
            response_duration: self
                .response_started_at
                .map(|began| began.since(self.started_at)),
            response_tx_duration: self
                .ended
                .zip(self.response_started_at)
                .map(|(ended, began)| ended.since(began)),
            upstream_host: self.host().map(|host| host.address),
            upstream_cluster: self.upstream_cluster(),
            upstream_transport_failure_reason: self.transport_failure.as_deref(),
            upstream_attempts: self.attempts(),
            downstream_remote_address: Some(self.remote),
            downstream_direct_remote_address: Some(connection.direct_remote),
            downstream_local_address: Some(connection.local),
            requested_server_name: connection.server_name.as_deref(),
            route_name: self
                .matched_route
                .as_ref()
                .and_then(|matched| text(&matched.route().name)),
            filter_chain_name: text(&connection.filter_chain),
            connection_id: Some(connection.id),
            metadata: Some(&self.metadata),
            hostname: connection.hostname.as_deref(),
            tls_session: connection.tls_session,
            peer_certificate: connection.peer_certificate.as_deref(),
            trace: self.span().map(|span| span.trace),
            ..StreamInfo::default()
        }
    }

    /// Returns the name of the request's upstream cluster for access logs. If a filter responded before the request was
    /// forwarded, returns the cluster that the route had selected.
    #[must_use]
    pub fn upstream_cluster(&self) -> Option<&str> {
        match &self.forwarding {
            Some(forwarding) => Some(
                forwarding
                    .cluster
                    .config
                    .alt_stat_name
                    .as_deref()
                    .unwrap_or(&forwarding.name),
            ),
            // The request was never forwarded, because the proxy responded itself. Like Envoy, report the cluster that
            // the route had selected, unless that cluster does not exist.
            None if self.flags.contains(Flags::NO_CLUSTER_FOUND) => None,
            None => self.matched_route.as_ref()?.cluster(&self.head),
        }
    }

    /// Returns the remote and local addresses of the downstream connection.
    #[must_use]
    pub fn addresses(&self) -> (SocketAddr, SocketAddr) {
        (self.connection.remote, self.connection.local)
    }
}
