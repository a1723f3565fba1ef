//! Evaluation of the command operators in format strings.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::{CertificateField, put, strftime};
use crate::flags::Flags;
use crate::head::RequestHead;
use crate::headers::Headers;
use crate::metadata::Metadata;
use crate::peer_certificate::{PeerCertificate, TlsSession};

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
    /// The TLS session of the downstream connection.
    pub tls_session: Option<TlsSession>,
    /// The client's verified certificate.
    pub peer_certificate: Option<&'a PeerCertificate>,
    /// The trace ID, if the request is sampled.
    pub trace: Option<u128>,
}

/// An Envoy command operator: a `%...%` placeholder in a format string that is replaced by an attribute of the request
/// or connection.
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
    /// `%START_TIME(format)%` expands to the request's start time in the given time format. An empty format selects
    /// Envoy's default.
    StartTime(Arc<str>),
    /// `%DURATION%` expands to the total duration of the request or TCP connection, in milliseconds.
    Duration,
    /// `%REQUEST_DURATION%` expands to the milliseconds from the start of the request until the whole request was
    /// received.
    RequestDuration,
    /// `%RESPONSE_DURATION%` expands to the milliseconds from the start of the request to the start of the response.
    ResponseDuration,
    /// `%RESPONSE_TX_DURATION%` expands to the milliseconds from receiving the first response byte to sending the last
    /// byte to the client.
    ResponseTxDuration,
    /// `%BYTES_RECEIVED%` expands to the number of request body bytes received or, for a TCP connection, the number of
    /// bytes received from the client.
    BytesReceived,
    /// `%BYTES_SENT%` expands to the number of response body bytes sent or, for a TCP connection, the number of bytes
    /// sent to the client.
    BytesSent,
    /// `%PROTOCOL%` expands to the client's HTTP version, such as `HTTP/1.1`.
    Protocol,
    /// `%RESPONSE_CODE%` expands to the HTTP status code, or to 0 if there was no response.
    ResponseCode,
    /// `%RESPONSE_CODE_DETAILS%` expands to the reason for the response status, such as `via_upstream`.
    ResponseCodeDetails,
    /// `%CONNECTION_TERMINATION_DETAILS%` expands to the reason why the connection was terminated.
    ConnectionTerminationDetails,
    /// `%RESPONSE_FLAGS%` expands to the short names of the request's Envoy response flags, such as `UH`.
    ResponseFlags,
    /// `%RESPONSE_FLAGS_LONG%` expands to the long names of the request's Envoy response flags, such as
    /// `NoHealthyUpstream`.
    ResponseFlagsLong,
    /// `%UPSTREAM_HOST%` and `%UPSTREAM_REMOTE_ADDRESS%` both expand to the address and port of the selected upstream
    /// host.
    UpstreamHost,
    /// `%UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%` expands to the IP address of the selected upstream host.
    UpstreamHostIp,
    /// `%UPSTREAM_CLUSTER%` expands to the name of the upstream cluster.
    UpstreamCluster,
    /// `%UPSTREAM_LOCAL_ADDRESS%` expands to the proxy's own address and port on the upstream connection.
    UpstreamLocalAddress,
    /// `%UPSTREAM_TRANSPORT_FAILURE_REASON%` expands to the reason why the upstream connection failed.
    UpstreamTransportFailureReason,
    /// `%UPSTREAM_REQUEST_ATTEMPT_COUNT%` expands to the number of times that the request was attempted upstream.
    UpstreamAttempts,
    /// `%DOWNSTREAM_REMOTE_ADDRESS%` expands to the client's address and port. The address comes from `x-forwarded-for`
    /// if that header is trusted.
    DownstreamRemoteAddress,
    /// `%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%` expands to the client's IP address.
    DownstreamRemoteIp,
    /// `%DOWNSTREAM_REMOTE_PORT%` expands to the client's port.
    DownstreamRemotePort,
    /// `%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%` expands to the address and port of the directly connected peer, ignoring
    /// `x-forwarded-for`.
    DownstreamDirectRemoteAddress,
    /// `%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%` expands to the IP address of the directly connected peer.
    DownstreamDirectRemoteIp,
    /// `%DOWNSTREAM_LOCAL_ADDRESS%` expands to the address and port to which the client connected.
    DownstreamLocalAddress,
    /// `%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%` expands to the IP address to which the client connected.
    DownstreamLocalIp,
    /// `%DOWNSTREAM_LOCAL_PORT%` expands to the port to which the client connected.
    DownstreamLocalPort,
    /// `%REQUESTED_SERVER_NAME%` expands to the TLS server name (SNI) that the client sent.
    RequestedServerName,
    /// `%ROUTE_NAME%` expands to the name of the route that matched the request.
    RouteName,
    /// `%FILTER_CHAIN_NAME%` expands to the name of the listener filter chain that handles the connection.
    FilterChainName,
    /// `%HOSTNAME%` expands to the proxy's hostname, which comes from the `HOSTNAME` environment variable.
    Hostname,
    /// `%CONNECTION_ID%` expands to the ID of the client's connection.
    ConnectionId,
    /// `%STREAM_ID%` expands to the value of `StreamInfo::stream_id`, if that field is set.
    StreamId,
    /// Expands to the response's gRPC status. The value is true for `%GRPC_STATUS_NUMBER%`, which writes the status as
    /// a number, and false for `%GRPC_STATUS%`, which writes its name.
    GrpcStatus(bool),
    /// `%LOCAL_REPLY_BODY%` expands to the body of a response that the proxy generated itself.
    LocalReplyBody,
    /// `%DYNAMIC_METADATA(FILTER:KEY:…)%` expands to a value in the request's dynamic metadata. The fields are the name
    /// of the filter that set it and the path of keys.
    Metadata(Arc<str>, Vec<Arc<str>>),
    /// `%DOWNSTREAM_PEER_…%` expands to a field of the client certificate.
    PeerCertificate(CertificateField),
    /// `%DOWNSTREAM_TLS_VERSION%` expands to the TLS version of the client's connection.
    TlsVersion,
    /// `%DOWNSTREAM_TLS_CIPHER%` expands to the cipher suite of the client's connection.
    TlsCipherSuite,
    /// `%TRACE_ID%` expands to the request's trace ID, if the request is sampled.
    Trace,
    /// An Envoy command operator that this proxy accepts but never has a value for, such as those for filter state.
    /// The field is the operator's name.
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
                match info
                    .metadata
                    .and_then(|metadata| metadata.get(filter, path))
                {
                    // A string with control characters is written as JSON, so that a JWT claim cannot inject a log
                    // line.
                    Some(serde_json::Value::String(value)) if !value.contains(char::is_control) => {
                        text(Some(value), out)
                    }
                    other => write_display(other, out),
                }
            }
            Operator::PeerCertificate(field) => {
                let value = info.peer_certificate.map(|peer| field.value(peer));
                text(value.as_deref(), out)
            }
            Operator::TlsVersion => text(info.tls_session.map(|session| session.version), out),
            Operator::TlsCipherSuite => {
                text(info.tls_session.map(|session| session.cipher_suite), out)
            }
            Operator::Trace => {
                write_display(info.trace.map(|trace_id| format!("{trace_id:032x}")), out)
            }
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
    // Write the response flags and always return true. An empty set of flags is written as `-`, which counts as a value
    // instead of as a missing one.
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
