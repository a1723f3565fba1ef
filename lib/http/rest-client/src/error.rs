//! The failures of a connection, a request or a response.

use std::io;

/// The reason that a step of a request failed. It displays as its cause, because only the caller knows the server and
/// the request that a message should name.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The TCP connection could not be established.
    #[error(transparent)]
    Connect(io::Error),
    /// The TLS handshake failed.
    #[error(transparent)]
    Tls(io::Error),
    /// The HTTP handshake failed, or the connection failed during a response body.
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The method, the URI or a header of the request is malformed.
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    /// The response body is larger than the caller's limit.
    #[error("length limit exceeded")]
    ResponseTooLarge,
}
