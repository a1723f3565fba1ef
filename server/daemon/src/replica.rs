//! Opens this server's Raft replica. The replica stores its data in RocksDB in the data directory, and uses mTLS for
//! all connections with the other servers.

use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use trireme_identity::{ReloadableCertificate, TrustStore, certificates};
use trireme_raft::{Replica, ReplicaConfig, Storage, Timing, TlsDial, serve_listener};

use crate::credentials::Credentials;
use crate::directory::Identity;

/// Number of digest bytes in a cluster ID: enough to avoid collisions, and few enough for humans to compare.
const CLUSTER_ID_BYTES: usize = 8;

/// Opens the replica and serves its peers until shutdown.
pub async fn open(
    credentials: &Credentials,
    identity: &Identity,
    timing: Timing,
    listener: TcpListener,
    shutdown: CancellationToken,
) -> Result<(Arc<Replica>, JoinHandle<()>)> {
    let ca_pem = credentials.peer_ca.certificate_pem();
    let dial = trireme_client::live_config(TrustStore::of(ca_pem)?, credentials.peer.clone())?;
    let replica = Replica::open(ReplicaConfig {
        id: identity.id,
        storage: Storage::Directory(credentials.directory.store()),
        dial: Arc::new(TlsDial::new(Arc::new(dial), None)),
        timing,
        free_space: None,
        cluster: Some(cluster(ca_pem)?),
        member: identity.member,
    })
    .await
    .with_context(|| format!("failed to open {}", credentials.directory.store().display()))?;
    let tls = Arc::new(peer_tls(credentials.peer.clone(), ca_pem)?);
    let server = tokio::spawn(serve_listener(
        replica.service(),
        listener,
        Some(tls),
        shutdown,
    ));
    Ok((replica, server))
}

/// Returns the Raft cluster ID, which is a digest of the certificate of the peer CA (the CA for Raft connections
/// between servers).
pub fn cluster(ca_pem: &str) -> Result<String> {
    let digest = trireme_client::certificate_sha256(ca_pem)?;
    Ok(digest[..CLUSTER_ID_BYTES]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect())
}

/// Returns the TLS configuration of the Raft port, which only accepts certificates from the peer CA.
fn peer_tls(
    certificate_resolver: Arc<ReloadableCertificate>,
    ca_pem: &str,
) -> Result<rustls::ServerConfig> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in certificates(ca_pem)? {
        roots.add(certificate)?;
    }
    let verifier = rustls::server::WebPkiClientVerifier::builder(Arc::new(roots)).build()?;
    let mut tls = rustls::ServerConfig::builder()
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate_resolver);
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Ok(tls)
}
