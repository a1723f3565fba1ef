//! Evaluation of the command operators in format strings.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::{put, strftime};
use crate::flags::Flags;
use crate::head::RequestHead;
use crate::headers::Headers;
use crate::metadata::Metadata;

/// The request attributes that format strings can refer to, like Envoy's `StreamInfo`. A field is `None` until its
/// value is known.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamInfo<'a> {
    /// The request head.
    pub request: Option<&'a RequestHead>,
    /// Response headers.
    pub response: Option<&'a Headers>,
    /// Response trailers.
    pub trailers: Option<&'a Headers>,
    /// The response status, which is formatted as 0 if there was no response.
    pub response_code: Option<u16>,
    /// The reason for the response status.
    pub response_code_details: Option<&'a str>,
    /// The reason why the connection was terminated.
    pub connection_termination_details: Option<&'a str>,
    /// Response flags.
    pub flags: Flags,
    /// The downstream protocol, such as `HTTP/1.1` or `HTTP/2`.
    pub protocol: Option<&'a str>,
    /// Start time of the request in nanoseconds since the Unix epoch.
    pub start_unix_nanos: u64,
    /// Time from the first byte of the request to the last byte of the response.
    pub duration: Option<Duration>,
    /// Time from the first to the last byte of the request.
    pub request_duration: Option<Duration>,
    /// Time from the first byte of the request to the first byte of the response.
    pub response_duration: Option<Duration>,
    /// Time from receiving the first response byte from the upstream to sending the last byte to the client.
    pub response_tx_duration: Option<Duration>,
    /// Size of the request body in bytes.
    pub bytes_received: u64,
    /// Size of the response body in bytes.
    pub bytes_sent: u64,
    /// The address of the selected upstream host.
    pub upstream_host: Option<SocketAddr>,
    /// The name of the upstream cluster.
    pub upstream_cluster: Option<&'a str>,
    /// The local address of the upstream connection.
    pub upstream_local_address: Option<SocketAddr>,
    /// The reason for an upstream transport failure.
    pub upstream_transport_failure_reason: Option<&'a str>,
    /// Number of upstream attempts.
    pub upstream_attempts: u32,
    /// The client address, taken from `x-forwarded-for` if that header is trusted.
    pub downstream_remote_address: Option<SocketAddr>,
    /// The directly connected peer's address.
    pub downstream_direct_remote_address: Option<SocketAddr>,
    /// The local address of the downstream connection.
    pub downstream_local_address: Option<SocketAddr>,
    /// The SNI that the client sent.
    pub requested_server_name: Option<&'a str>,
    /// The route's name.
    pub route_name: Option<&'a str>,
    /// The filter chain's name.
    pub filter_chain_name: Option<&'a str>,
    /// The hostname of the machine on which the proxy runs.
    pub hostname: Option<&'a str>,
    /// The ID of the downstream connection.
    pub connection_id: Option<u64>,
    /// A unique identifier of the stream.
    pub stream_id: Option<&'a str>,
    /// A local reply's body.
    pub local_reply_body: Option<&'a str>,
    /// Dynamic metadata set by filters.
    pub metadata: Option<&'a Metadata>,
    /// The first URI SAN of the client certificate.
    pub peer_identity: Option<&'a str>,
    /// The trace ID, if the request is sampled.
    pub trace: Option<u128>,
}

/// A command operator.
#[derive(Clone, Debug, PartialEq)]
pub enum Operator {
    /// `REQ(X?Y)`: request header `X`, falling back to `Y`.
    Request(Arc<str>, Option<Arc<str>>),
    /// `REQ_WITHOUT_QUERY(X?Y)`: request header `X`, falling back to `Y`, without a query string.
    RequestWithoutQuery(Arc<str>, Option<Arc<str>>),
    /// `RESP(X?Y)`: response header `X`, falling back to `Y`.
    Response(Arc<str>, Option<Arc<str>>),
    /// `TRAILER(X?Y)`: response trailer `X`, falling back to `Y`.
    Trailer(Arc<str>, Option<Arc<str>>),
    /// `START_TIME(format)`. An empty format selects Envoy's default.
    StartTime(Arc<str>),
    /// `DURATION`, in milliseconds.
    Duration,
    /// `REQUEST_DURATION`, in milliseconds.
    RequestDuration,
    /// `RESPONSE_DURATION`, in milliseconds.
    ResponseDuration,
    /// `RESPONSE_TX_DURATION`, in milliseconds.
    ResponseTxDuration,
    /// `BYTES_RECEIVED`.
    BytesReceived,
    /// `BYTES_SENT`.
    BytesSent,
    /// `PROTOCOL`.
    Protocol,
    /// `RESPONSE_CODE`.
    ResponseCode,
    /// `RESPONSE_CODE_DETAILS`.
    ResponseCodeDetails,
    /// `CONNECTION_TERMINATION_DETAILS`.
    ConnectionTerminationDetails,
    /// `RESPONSE_FLAGS`.
    ResponseFlags,
    /// `RESPONSE_FLAGS_LONG`.
    ResponseFlagsLong,
    /// `UPSTREAM_HOST`, `UPSTREAM_REMOTE_ADDRESS`.
    UpstreamHost,
    /// `UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT`.
    UpstreamHostIp,
    /// `UPSTREAM_CLUSTER`.
    UpstreamCluster,
    /// `UPSTREAM_LOCAL_ADDRESS`.
    UpstreamLocalAddress,
    /// `UPSTREAM_TRANSPORT_FAILURE_REASON`.
    UpstreamTransportFailureReason,
    /// `UPSTREAM_REQUEST_ATTEMPT_COUNT`.
    UpstreamAttempts,
    /// `DOWNSTREAM_REMOTE_ADDRESS`.
    DownstreamRemoteAddress,
    /// `DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT`.
    DownstreamRemoteIp,
    /// `DOWNSTREAM_REMOTE_PORT`.
    DownstreamRemotePort,
    /// `DOWNSTREAM_DIRECT_REMOTE_ADDRESS`.
    DownstreamDirectRemoteAddress,
    /// `DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT`.
    DownstreamDirectRemoteIp,
    /// `DOWNSTREAM_LOCAL_ADDRESS`.
    DownstreamLocalAddress,
    /// `DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT`.
    DownstreamLocalIp,
    /// `DOWNSTREAM_LOCAL_PORT`.
    DownstreamLocalPort,
    /// `REQUESTED_SERVER_NAME`.
    RequestedServerName,
    /// `ROUTE_NAME`.
    RouteName,
    /// `FILTER_CHAIN_NAME`.
    FilterChainName,
    /// `HOSTNAME`.
    Hostname,
    /// `CONNECTION_ID`.
    ConnectionId,
    /// `STREAM_ID`.
    StreamId,
    /// `GRPC_STATUS_NUMBER` if the `bool` is true, and `GRPC_STATUS` otherwise.
    GrpcStatus(bool),
    /// `LOCAL_REPLY_BODY`.
    LocalReplyBody,
    /// `DYNAMIC_METADATA(FILTER:KEY:…)`.
    Metadata(Arc<str>, Vec<Arc<str>>),
    /// `DOWNSTREAM_PEER_URI_SAN`.
    PeerIdentity,
    /// `TRACE_ID`.
    Trace,
    /// An Envoy operator, given by name, that never has a value in this proxy. Examples are the operators for filter
    /// state and for most certificate fields.
    Absent(Arc<str>),
}

/// Names of gRPC statuses as Envoy writes them in access logs.
const GRPC_STATUSES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

impl Operator {
    /// Returns true if JSON access logs write the value as a number.
    #[must_use]
    pub fn is_number(&self) -> bool {
        matches!(
            self,
            Operator::Duration
                | Operator::RequestDuration
                | Operator::ResponseDuration
                | Operator::ResponseTxDuration
                | Operator::BytesReceived
                | Operator::BytesSent
                | Operator::ResponseCode
                | Operator::UpstreamAttempts
                | Operator::DownstreamRemotePort
                | Operator::DownstreamLocalPort
                | Operator::ConnectionId
                | Operator::GrpcStatus(true)
        )
    }

    /// Appends the operator's value to `out`. Returns false and writes nothing if the value is missing.
    pub fn write(&self, info: &StreamInfo<'_>, out: &mut String) -> bool {
        match self {
            Operator::Request(name, other) => {
                let Some(request) = info.request else {
                    return false;
                };
                text(
                    request
                        .first(name)
                        .or_else(|| other.as_ref().and_then(|other| request.first(other))),
                    out,
                )
            }
            Operator::RequestWithoutQuery(name, other) => {
                let Some(request) = info.request else {
                    return false;
                };
                let value = request
                    .first(name)
                    .or_else(|| other.as_ref().and_then(|other| request.first(other)));
                text(value.and_then(|value| value.split('?').next()), out)
            }
            Operator::Response(name, other) => {
                if &**name == ":status" {
                    return write_display(info.response_code, out);
                }
                text(header(info.response, name, other.as_deref()), out)
            }
            Operator::Trailer(name, other) => {
                text(header(info.trailers, name, other.as_deref()), out)
            }
            Operator::StartTime(format) => {
                strftime(format, info.start_unix_nanos, out);
                true
            }
            Operator::Duration => millis(info.duration, out),
            Operator::RequestDuration => millis(info.request_duration, out),
            Operator::ResponseDuration => millis(info.response_duration, out),
            Operator::ResponseTxDuration => millis(info.response_tx_duration, out),
            Operator::BytesReceived => write_display(Some(info.bytes_received), out),
            Operator::BytesSent => write_display(Some(info.bytes_sent), out),
            Operator::Protocol => text(info.protocol, out),
            Operator::ResponseCode => write_display(Some(info.response_code.unwrap_or(0)), out),
            Operator::ResponseCodeDetails => text(info.response_code_details, out),
            Operator::ConnectionTerminationDetails => {
                text(info.connection_termination_details, out)
            }
            Operator::ResponseFlags => flags(info.flags, false, out),
            Operator::ResponseFlagsLong => flags(info.flags, true, out),
            Operator::UpstreamHost => write_display(info.upstream_host, out),
            Operator::UpstreamHostIp => {
                write_display(info.upstream_host.map(|host| host.ip()), out)
            }
            Operator::UpstreamCluster => text(info.upstream_cluster, out),
            Operator::UpstreamLocalAddress => write_display(info.upstream_local_address, out),
            Operator::UpstreamTransportFailureReason => {
                text(info.upstream_transport_failure_reason, out)
            }
            Operator::UpstreamAttempts => write_display(Some(info.upstream_attempts), out),
            Operator::DownstreamRemoteAddress => write_display(info.downstream_remote_address, out),
            Operator::DownstreamRemoteIp => {
                write_display(info.downstream_remote_address.map(|peer| peer.ip()), out)
            }
            Operator::DownstreamRemotePort => {
                write_display(info.downstream_remote_address.map(|peer| peer.port()), out)
            }
            Operator::DownstreamDirectRemoteAddress => {
                write_display(info.downstream_direct_remote_address, out)
            }
            Operator::DownstreamDirectRemoteIp => write_display(
                info.downstream_direct_remote_address.map(|peer| peer.ip()),
                out,
            ),
            Operator::DownstreamLocalAddress => write_display(info.downstream_local_address, out),
            Operator::DownstreamLocalIp => {
                write_display(info.downstream_local_address.map(|local| local.ip()), out)
            }
            Operator::DownstreamLocalPort => {
                write_display(info.downstream_local_address.map(|local| local.port()), out)
            }
            Operator::RequestedServerName => text(info.requested_server_name, out),
            Operator::RouteName => text(info.route_name, out),
            Operator::FilterChainName => text(info.filter_chain_name, out),
            Operator::Hostname => text(info.hostname, out),
            Operator::ConnectionId => write_display(info.connection_id, out),
            Operator::StreamId => text(info.stream_id, out),
            Operator::GrpcStatus(as_number) => grpc_status(info, *as_number, out),
            Operator::LocalReplyBody => text(info.local_reply_body, out),
            Operator::Metadata(filter, path) => {
                match info.metadata.and_then(|it| it.get(filter, path)) {
                    // A string with control characters is written as JSON, so that a JWT claim cannot inject a log
                    // line.
                    Some(serde_json::Value::String(value)) if !value.contains(char::is_control) => {
                        text(Some(value), out)
                    }
                    other => write_display(other, out),
                }
            }
            Operator::PeerIdentity => text(info.peer_identity, out),
            Operator::Trace => write_display(info.trace.map(|it| format!("{it:032x}")), out),
            Operator::Absent(_) => false,
        }
    }
}

fn text(value: Option<&str>, out: &mut String) -> bool {
    match value {
        Some(value) if !value.is_empty() => {
            out.push_str(value);
            true
        }
        _ => false,
    }
}

fn write_display(value: Option<impl std::fmt::Display>, out: &mut String) -> bool {
    match value {
        Some(value) => {
            put(out, value);
            true
        }
        None => false,
    }
}

fn millis(value: Option<Duration>, out: &mut String) -> bool {
    write_display(value.map(|value| value.as_millis()), out)
}

fn flags(flags: Flags, long: bool, out: &mut String) -> bool {
    // An empty set of flags is written as `-`. This output counts as the operator's value, so the value is not reported
    // as missing.
    if long {
        put(out, flags.long());
    } else {
        put(out, flags);
    }
    true
}

fn header<'a>(map: Option<&'a Headers>, name: &str, other: Option<&str>) -> Option<&'a str> {
    let map = map?;
    let find = |name: &str| map.get(name).and_then(|value| value.to_str().ok());
    find(name).or_else(|| other.and_then(find))
}

fn grpc_status(info: &StreamInfo<'_>, as_number: bool, out: &mut String) -> bool {
    let status = header(info.trailers, "grpc-status", None)
        .or_else(|| header(info.response, "grpc-status", None));
    let Some(status) = status.and_then(|status| status.parse::<usize>().ok()) else {
        return false;
    };
    match GRPC_STATUSES.get(status) {
        Some(name) if !as_number => out.push_str(name),
        _ => put(out, status),
    }
    true
}
