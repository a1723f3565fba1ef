//! The connection settings of one context: server address, server verification and credentials.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::Uri;
use rustls::RootCertStore;
use rustls::client::Resumption;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};

use super::file::{Cluster, Entry, User};
use super::{Credentials, KubeconfigError};
use crate::config::ClientConfig;
use crate::connect::{Dialer, server_name, tcp_dialer};
use crate::unverified::unverified_config;

const HTTPS_PORT: u16 = 443;
const PROXY_ALTERNATIVE: &str = "connect directly, or through a forwarded port";

/// Everything that is needed to connect to one cluster as one user.
#[derive(Clone)]
pub struct ClusterAccess {
    /// `host:port` of the server URL.
    address: String,
    /// The `host:port` to use for TLS. The host is the kubeconfig's `tls-server-name` if that is set, and otherwise the
    /// host of the server URL.
    tls_address: String,
    server_name: ServerName<'static>,
    namespace: String,
    cluster_file: PathBuf,
    ca_pem: Option<String>,
    verifies_server: bool,
    tls: Arc<rustls::ClientConfig>,
    credentials: Arc<Credentials>,
}

impl ClusterAccess {
    pub(super) fn new(
        entry: &Entry<Cluster>,
        user: &Entry<User>,
        namespace: &str,
    ) -> Result<Self, KubeconfigError> {
        let cluster = &entry.value;
        if !cluster.proxy_url.is_empty() {
            return Err(entry.unsupported("proxy-url", PROXY_ALTERNATIVE));
        }
        let (host, port) = host_and_port(entry)?;
        let tls_address = match cluster.tls_server_name.trim_matches(['[', ']']) {
            "" => format!("{host}:{port}"),
            ipv6 if ipv6.contains(':') => format!("[{ipv6}]:{port}"),
            name => format!("{name}:{port}"),
        };
        let server_name = server_name(&tls_address).map_err(|_| {
            entry.invalid(format!(
                "the server's TLS name in {tls_address:?} is neither a DNS name nor an IP address"
            ))
        })?;
        let ca = entry.pem(
            "certificate-authority",
            &cluster.certificate_authority,
            &cluster.certificate_authority_data,
        )?;
        let ca_pem = ca.map(|ca| ca.read()).transpose();
        let ca_pem = ca_pem.map_err(|error| entry.invalid(error))?;
        let credentials = Arc::new(Credentials::new(user, cluster, ca_pem.as_deref())?);
        let mut tls = server_verification(entry, ca_pem.as_deref())?;
        tls.client_auth_cert_resolver = credentials.clone();

        // Disable TLS session resumption. After the client certificate is replaced, a resumed session would still
        // authenticate with the old certificate.
        tls.resumption = Resumption::disabled();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        Ok(ClusterAccess {
            address: format!("{host}:{port}"),
            tls_address,
            server_name,
            namespace: match namespace {
                "" => "default".to_owned(),
                namespace => namespace.to_owned(),
            },
            cluster_file: entry.file.clone(),
            ca_pem,
            verifies_server: !cluster.insecure_skip_tls_verify,
            tls: Arc::new(tls),
            credentials,
        })
    }

    /// Returns `host:port` of the cluster's `server`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the name that the certificate at [`address`](Self::address) is verified against.
    pub fn server_name(&self) -> &ServerName<'static> {
        &self.server_name
    }

    /// Returns the context's namespace, or `default`.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the path of the kubeconfig file that contains the selected cluster's entry.
    pub fn cluster_file(&self) -> &Path {
        &self.cluster_file
    }

    /// Returns the cluster's CA bundle, if the kubeconfig has one.
    pub fn ca_pem(&self) -> Option<&str> {
        self.ca_pem.as_deref()
    }

    /// Returns the user's credentials. The TLS configuration already presents the client certificate, but the caller
    /// must add the credentials' headers to each request.
    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    /// Returns a client configuration for [`Client::with_credentials`](crate::Client::with_credentials).
    ///
    /// If the kubeconfig sets `tls-server-name`, the configuration uses that name as the server's host, so that TLS
    /// uses it for SNI and certificate verification. The configuration's dialer still connects to the real address.
    pub fn config(&self, field_manager: &str) -> ClientConfig {
        let tls = rustls::ClientConfig::clone(&self.tls);
        ClientConfig {
            dialer: self.dialer(),
            ..ClientConfig::new(vec![self.tls_address.clone()], tls, field_manager)
        }
    }

    fn dialer(&self) -> Dialer {
        let address = self.address.clone();
        let tls_address = self.tls_address.clone();
        let verifies_server = self.verifies_server;
        let tcp = tcp_dialer();
        Arc::new(move |requested: String| {
            let target = match requested == tls_address {
                true => address.clone(),
                false => requested,
            };
            // With `insecure-skip-tls-verify`, connect only to the kubeconfig's server address, and not to the other
            // server addresses that the cluster advertises. From the client's network, those addresses may lead to a
            // different cluster, which only certificate verification would detect.
            if !verifies_server && target != address {
                let error = io::Error::other(format!(
                    "only {address} may be contacted when insecure-skip-tls-verify is set"
                ));
                return Box::pin(async move { Err(error) });
            }
            let dialing = tcp(target.clone());
            Box::pin(async move { dialing.await.map_err(|error| dial_error(&target, &error)) })
        })
    }
}

/// Adds the server's address to a connection error. If `HTTPS_PROXY` is set, also adds a hint that this client, unlike
/// kubectl, does not use the proxy.
fn dial_error(address: &str, error: &io::Error) -> io::Error {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let proxy = ["HTTPS_PROXY", "https_proxy"].into_iter().find(is_set);
    let hint = proxy.map(|name| format!(" ({name} is not supported; {PROXY_ALTERNATIVE})"));
    let hint = hint.unwrap_or_default();
    let message = format!("failed to connect to {address}: {error}{hint}");
    io::Error::new(error.kind(), message)
}

fn host_and_port(entry: &Entry<Cluster>) -> Result<(String, u16), KubeconfigError> {
    let server = &entry.value.server;
    if server.contains('@') {
        let alternative = "put the credentials in the context's user";
        return Err(entry.unsupported("a user name in the server URL", alternative));
    }
    let invalid = || entry.invalid(format!("server {server:?} is not https://HOST[:PORT]"));
    let url = match server.contains("://") {
        true => server.parse::<Uri>(),
        false => format!("https://{server}").parse(),
    };
    let url = url.map_err(|_| invalid())?;
    if url.scheme_str() != Some("https") {
        return Err(invalid());
    }
    let authority = url.authority().ok_or_else(invalid)?;

    // Reject a server URL that has a path. A gateway in front of several clusters uses such a path to select a cluster,
    // but this client cannot add a path prefix to its requests.
    if !url.path().trim_matches('/').is_empty() {
        let alternative = "use the address of a server or of a TCP load balancer";
        return Err(entry.unsupported("a path in the server URL", alternative));
    }
    let host = authority.host();
    let port = match authority.port_u16() {
        Some(port) => port,
        None if authority.as_str() == host => HTTPS_PORT,
        None => return Err(invalid()),
    };
    Ok((host.to_owned(), port))
}

/// Returns TLS settings that trust the CA bundle, or the system's trust roots if there is no bundle.
fn server_verification(
    entry: &Entry<Cluster>,
    ca_pem: Option<&str>,
) -> Result<rustls::ClientConfig, KubeconfigError> {
    let (certificates, if_empty) = match (ca_pem, entry.value.insecure_skip_tls_verify) {
        (None, true) => return unverified_config().map_err(|error| entry.invalid(error)),
        (Some(_), true) => {
            return Err(entry.invalid(
                "insecure-skip-tls-verify and certificate-authority are both set; remove one of them",
            ));
        }
        (Some(pem), false) => (
            CertificateDer::pem_slice_iter(pem.as_bytes())
                .collect::<Result<Vec<_>, _>>()
                .map_err(|error| entry.invalid(format!("certificate-authority: {error}")))?,
            "certificate-authority contains no certificate",
        ),
        (None, false) => (
            rustls_native_certs::load_native_certs().certs,
            "certificate-authority is not set, and this system has no trusted root certificates",
        ),
    };

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(entry.invalid(if_empty));
    }

    let builder =
        rustls::ClientConfig::builder_with_provider(Arc::new(trireme_identity::crypto_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| entry.invalid(error))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}
