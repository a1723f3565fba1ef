//! The API server's request limits and configuration errors. They are defined here because every other module of the
//! crate may use them.

use std::time::Duration;

/// An invalid API server configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("the service account key is not a PKCS#8 P-256 private key in PEM: {0}")]
    ServiceAccountKey(String),
    #[error("service CIDR {cidr:?}: {reason}")]
    ServiceCidr { cidr: String, reason: String },
}

/// Per-server limits on client connections and requests.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of concurrent connections. It allows three for each of 5,000 nodes. Each connection uses a
    /// task and about 50 KB of TLS buffers.
    pub max_connections: usize,
    /// Maximum size of a request's headers over HTTP/1.1 and HTTP/2. Go's default is 1 MiB, but the largest header that
    /// API clients send is a bearer token of a few KB.
    pub max_header_bytes: usize,
    /// Maximum size of a request body and of a stored object. Matches etcd's request limit, which existing manifests
    /// assume.
    pub max_object_bytes: usize,
    /// Timeout for the TLS handshake and for reading request headers.
    pub header_timeout: Duration,
    /// Timeout for requests other than watches and streams. The default matches kube-apiserver.
    pub request_timeout: Duration,
    /// The server's total request concurrency, which API Priority and Fairness (APF) divides among its priority levels.
    /// The unit is APF seats. A watch counts only while it initializes. Streaming requests and requests at exempt
    /// priority levels do not count. The default is the sum of kube-apiserver's default in-flight request limits.
    pub max_requests: usize,
    /// Maximum number of concurrent streams per HTTP/2 connection.
    pub max_concurrent_streams: u32,
    /// How long in-flight requests may take to finish during graceful shutdown.
    pub drain_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            max_connections: 16_384,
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
