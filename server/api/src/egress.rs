//! The API server's outbound connections to node agents, Service endpoints and webhooks.

pub(crate) mod backend;
pub(crate) mod ca_bundle;
pub(crate) mod dial;
pub(crate) mod error;
pub(crate) mod headers;
pub(crate) mod link_rewrite;
pub(crate) mod node_client;
pub(crate) mod webhook;

use std::sync::Arc;

use trireme_client::Dialer;

use crate::storage::store::Store;

/// Resolves nodes and Services to addresses, and holds the credentials for connecting to node agents.
#[derive(Clone)]
pub(crate) struct Egress {
    store: Store,
    /// The mTLS configuration for connections to node agents.
    node_tls: Arc<rustls::ClientConfig>,
    /// True if the common name in the certificate of a node agent must be that of its node.
    checks_node_names: bool,
    node_dialer: Dialer,
}

impl Egress {
    pub fn new(
        store: Store,
        node_tls: Arc<rustls::ClientConfig>,
        node_dialer: Dialer,
        checks_node_names: bool,
    ) -> Egress {
        Egress {
            store,
            node_tls,
            checks_node_names,
            node_dialer,
        }
    }
}
