//! Errors of probes and lifecycle hooks. The messages are those of the kubelet and of Go's standard library.

use crate::network::services::PortError;
use std::io;
use std::time::Duration;
use trireme_container::ContainerError;

/// The reason that a probe or lifecycle hook did not succeed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error("missing probe handler for {container}")]
    MissingProbeHandler { container: String },
    #[error("cannot run handler: unknown type")]
    UnknownHookHandler,
    #[error(transparent)]
    Port(#[from] PortError),
    /// The container runtime failed for a reason that is unrelated to the command.
    #[error(transparent)]
    Runtime(ContainerError),
    #[error(transparent)]
    CommandNotStarted(ContainerError),
    /// The command failed and wrote `output`.
    #[error("{output}")]
    CommandFailed { output: String },
    /// The command failed without any output.
    #[error("command {command:?} exited with {code}")]
    CommandExited { command: String, code: i32 },
    #[error("command timed out: {command:?} timed out after {}s", timeout.as_secs())]
    CommandTimeout { command: String, timeout: Duration },
    #[error(transparent)]
    Dial(DialError),
    #[error("dial tcp {address}: i/o timeout")]
    DialTimeout { address: String },
    #[error("Get \"{url}\": {cause}")]
    HttpGet { url: String, cause: HttpError },
    #[error("HTTP probe failed with statuscode: {0}")]
    HttpStatus(u16),
    #[error(transparent)]
    Grpc(GrpcError),
    #[error(
        "timeout: failed to connect service {address:?} within {}s: context deadline exceeded",
        timeout.as_secs()
    )]
    GrpcTimeout { address: String, timeout: Duration },
}

impl ProbeError {
    /// Returns true if the probe could not be run, so that the error says nothing about the container's health.
    pub fn is_inconclusive(&self) -> bool {
        matches!(
            self,
            ProbeError::MissingProbeHandler { .. }
                | ProbeError::UnknownHookHandler
                | ProbeError::Port(_)
                | ProbeError::Runtime(_)
        )
    }
}

/// A failure to open a TCP connection.
#[derive(Debug, thiserror::Error)]
#[error("dial tcp {address}: connect: {}", go_error_text(cause))]
pub(crate) struct DialError {
    address: String,
    cause: io::Error,
}

impl DialError {
    pub fn new(address: &str, cause: io::Error) -> Self {
        DialError {
            address: address.to_owned(),
            cause,
        }
    }
}

/// Returns Go's text for the common connection errors.
fn go_error_text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::HostUnreachable => "no route to host".to_owned(),
        io::ErrorKind::NetworkUnreachable => "network is unreachable".to_owned(),
        _ => error.to_string(),
    }
}

/// The reason that an HTTP GET request got no final response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    InvalidServerName(#[from] rustls_pki_types::InvalidDnsNameError),
    #[error(transparent)]
    TlsHandshake(io::Error),
    #[error(transparent)]
    Protocol(#[from] hyper::Error),
    /// The server closed the connection before it completed the response headers.
    #[error("EOF")]
    IncompleteResponse,
    #[error("stopped after {0} redirects")]
    TooManyRedirects(usize),
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
}

/// The reason that a gRPC health check failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GrpcError {
    #[error("failed to connect: {0}")]
    Dial(DialError),
    #[error("service name is too long")]
    ServiceNameTooLong,
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    Protocol(#[from] hyper::Error),
    #[error(transparent)]
    ResponseBody(Box<dyn std::error::Error + Send + Sync>),
    /// The server returned an error. `code` is the value of its `grpc-status` header.
    #[error("rpc error: code = {code}")]
    Status { code: String },
    #[error("service unhealthy (responded with \"NOT_SERVING\")")]
    NotServing,
}
