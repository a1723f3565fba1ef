//! The destination of requests, which a scenario writes as `SERVICE[:PORT][/PATH]`.

/// The punctuation that may appear unencoded in a path and its query.
const PATH_PUNCTUATION: &[u8] = b"-._~/?&=%+,:;@";

/// The destination of the requests of a load generator or an application.
#[derive(Clone, Debug)]
pub struct Target {
    /// The ID of the Service, or the URL of the entry point.
    pub service: String,
    /// The host name of the entry point. The other fields then refer to the gateway's Service.
    pub route_host: Option<String>,
    /// The DNS name of the Service, as `NAME.NAMESPACE`.
    pub host: String,
    /// The port of the Service.
    pub port: u16,
    /// The path and query, starting with a slash.
    pub path: String,
}

/// The reason why `SERVICE[:PORT][/PATH]` does not resolve to a [`Target`].
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The manifests contain no such Service.
    #[error("{service:?} is not a Service; expected one of: {:.300}", .known.join(", "))]
    UnknownService {
        /// The requested Service.
        service: String,
        /// The IDs of all Services.
        known: Vec<String>,
    },
    /// No route of the manifests has this host and port.
    #[error("no route has this host and port; expected one of: {:.300}", .known.join(", "))]
    UnknownEntryPoint {
        /// The URLs of all entry points.
        known: Vec<String>,
    },
    /// The path contains a character that must be percent-encoded.
    #[error("the path must be URL-encoded")]
    UnencodedPath,
    /// The Service does not have the requested TCP port, or has none at all.
    #[error("Service {service} has no TCP port {port}")]
    UnknownPort {
        /// The ID of the Service.
        service: String,
        /// The port as it was written, which is empty if it was omitted.
        port: String,
    },
}

pub(crate) fn is_url_encoded(path: &str) -> bool {
    path.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || PATH_PUNCTUATION.contains(&byte))
}
