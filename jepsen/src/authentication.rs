//! The kubeconfig settings of a [`Server`] that do not fit in its TLS configuration: the request headers and the TLS
//! server name.
//!
//! Other crates construct `Server` with a struct literal, so adding a field would break those crates. The settings are
//! kept in a global side table instead. The table's key is the `Arc` of the TLS configuration, which all clones of a
//! `Server` share.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use trireme_client::kubeconfig::Credentials;

use crate::api::Server;

/// Credentials and TLS server name of each live `Server` that was built from a kubeconfig. The key is a weak reference
/// to the server's TLS configuration.
static REGISTERED: Mutex<Vec<(Weak<ClientConfig>, Authentication)>> = Mutex::new(Vec::new());

#[derive(Clone)]
pub(crate) struct Authentication {
    pub credentials: Arc<Credentials>,
    /// TLS server name. If `None`, the server certificate is verified against the server's IP address.
    pub server_name: Option<ServerName<'static>>,
}

pub(crate) fn register(
    server: &Server,
    credentials: Arc<Credentials>,
    server_name: Option<ServerName<'static>>,
) {
    let authentication = Authentication {
        credentials,
        server_name,
    };
    let mut registered = REGISTERED.lock().unwrap_or_else(PoisonError::into_inner);
    registered.retain(|(tls, _)| tls.strong_count() > 0);
    registered.push((Arc::downgrade(&server.tls), authentication));
}

/// Returns the credentials and TLS server name that were registered for `server`, or `None` if it was not built from a
/// kubeconfig.
pub(crate) fn lookup(server: &Server) -> Option<Authentication> {
    let registered = REGISTERED.lock().unwrap_or_else(PoisonError::into_inner);
    let key = Arc::downgrade(&server.tls);
    let found = registered.iter().find(|(tls, _)| tls.ptr_eq(&key));
    found.map(|(_, authentication)| authentication.clone())
}
