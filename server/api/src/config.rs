//! Request limits and configuration errors, shared by all layers.

use std::time::Duration;

/// Why an API could not be built.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("the service account key is not a PKCS#8 P-256 private key in PEM: {0}")]
    ServiceAccountKey(String),
    #[error("service CIDR {cidr:?}: {reason}")]
    ServiceCidr { cidr: String, reason: String },
}

/// Bounds on what clients may ask of one server.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Connections at once. Each costs a task and TLS buffers of about 50 KB: 4,096 stay near 200 MB.
    pub max_connections: usize,
    /// Bytes of one request's head over HTTP/1.1 and HTTP/2. Go's default is 1 MiB; no client of ours
    /// sends more than a bearer token of a few KB.
    pub max_header_bytes: usize,
    /// Bytes of one request body, and of one stored object: etcd's request limit, which manifests are
    /// written against.
    pub max_object_bytes: usize,
    /// A client must finish its TLS handshake and its request heads in this time.
    pub header_timeout: Duration,
    /// A request that is not a watch or stream is answered within this time, as kube-apiserver's default.
    pub request_timeout: Duration,
    /// Requests worked on at once, or seats that these take: priority levels share them. Watches count until they have begun;
    /// streams, and what exempt levels ask, do not. It is the sum of kube-apiserver's defaults.
    pub max_requests: usize,
    /// Requests at once on one HTTP/2 connection.
    pub max_concurrent_streams: u32,
    /// How long open requests may take to finish once the server is asked to stop.
    pub drain_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            max_connections: 4096,
            max_header_bytes: 64 * 1024,
            max_object_bytes: 3 * 512 * 1024,
            header_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(60),
            max_requests: 600,
            max_concurrent_streams: 1000,
            drain_timeout: Duration::from_secs(3),
        }
    }
}
