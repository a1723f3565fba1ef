//! The connections between simulated servers.
//!
//! In `simulation machines`, they use mTLS with real certificates, so that a wrong clock and a new peer CA have their real
//! effects. The other suites only wait for as long as a handshake would take.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::ServerName;
use rustls::server::WebPkiClientVerifier;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;
use trireme_identity::{
    CertificateAuthority, ReloadableCertificate, Subject, TrustStore, certificates,
};
use trireme_raft::dial::Dialing;
use trireme_raft::{Dial, Member, PeerService, PeerStream, serve_connection};

use super::plan::{Bug, Plan};
use crate::machine::name;
use crate::server::SimulatedDial;
use crate::sim::{TcpListener, TcpStream};

/// The real server's interval between comparisons of its certificate with the clock.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The keys that the servers of a cluster share.
#[derive(Clone, Default)]
pub struct ClusterKeys {
    /// The CA for Raft connections, if the suite uses mTLS.
    peer_ca: Option<Rc<CertificateAuthority>>,
    /// The ID of the Raft cluster, which changes with the peer CA.
    pub id: String,
    /// The IDs of the Raft clusters that forced recoveries have replaced with this one.
    pub replaced_clusters: Vec<String>,
    /// Stands for the cluster CA. Servers exchange views only if they have the same one.
    pub api_ca: String,
}

impl ClusterKeys {
    /// Returns the keys of a cluster that is created, or restored from a backup.
    pub fn generate() -> anyhow::Result<ClusterKeys> {
        let peer_ca = CertificateAuthority::generate("trireme-peer-ca")?;
        let id = trireme_identity::fingerprint(peer_ca.certificate_pem().as_bytes());
        Ok(ClusterKeys {
            peer_ca: Some(Rc::new(peer_ca)),
            api_ca: id.clone(),
            id,
            replaced_clusters: Vec::new(),
        })
    }

    /// Returns the keys that a forced recovery of this cluster leaves.
    pub fn after_recovery(&self) -> anyhow::Result<ClusterKeys> {
        let mut replaced_clusters = self.replaced_clusters.clone();
        replaced_clusters.push(self.id.clone());
        Ok(ClusterKeys {
            replaced_clusters,
            api_ca: self.api_ca.clone(),
            ..ClusterKeys::generate()?
        })
    }
}

/// Both ends of a server process's peer connections.
#[derive(Clone)]
pub struct Transport {
    pub dial: Arc<dyn Dial>,
    acceptor: Option<TlsAcceptor>,
}

impl Transport {
    /// Issues the server's certificate for the time that its clock shows, and starts renewing it.
    pub fn start(plan: &Plan, keys: &ClusterKeys, machine: u64) -> anyhow::Result<Transport> {
        let Some(ca) = keys.peer_ca.clone() else {
            // TLS 1.3 takes one more round trip than TCP.
            let handshake = plan.rtt;
            return Ok(Transport {
                dial: Arc::new(SimulatedDial { handshake }),
                acceptor: None,
            });
        };

        let subject = Subject {
            common_name: name(machine),
            organization: None,
            addresses: vec![name(machine)],
        };
        let certificate = ReloadableCertificate::new(&ca.issue(&subject)?)?;
        let trust = TrustStore::of(ca.certificate_pem())?;
        let client = trireme_client::live_config(trust, certificate.clone())?;
        let server = server_config(&ca, certificate.clone())?;
        if plan.bug != Some(Bug::ClockCorrectionIgnored) {
            tokio::task::spawn_local(renew(ca, subject, certificate));
        }
        Ok(Transport {
            dial: Arc::new(TlsDial(Arc::new(client).into())),
            acceptor: Some(Arc::new(server).into()),
        })
    }

    pub async fn serve(
        self,
        service: impl PeerService,
        listener: TcpListener,
        stop: CancellationToken,
    ) {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service.clone();
            let stop = stop.clone();
            let Some(acceptor) = self.acceptor.clone() else {
                tokio::task::spawn_local(serve_connection(service, stream, stop));
                continue;
            };
            tokio::task::spawn_local(async move {
                if let Ok(stream) = acceptor.accept(stream).await {
                    serve_connection(service, stream, stop).await;
                }
            });
        }
    }
}

fn server_config(
    ca: &CertificateAuthority,
    certificate: Arc<ReloadableCertificate>,
) -> anyhow::Result<rustls::ServerConfig> {
    let mut roots = rustls::RootCertStore::empty();
    for root in certificates(ca.certificate_pem())? {
        roots.add(root)?;
    }
    let provider = Arc::new(trireme_identity::crypto_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    Ok(rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier.build()?)
        .with_cert_resolver(certificate))
}

async fn renew(
    ca: Rc<CertificateAuthority>,
    subject: Subject,
    certificate: Arc<ReloadableCertificate>,
) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
        if certificate.validity().needs_renewal(SystemTime::now()) {
            certificate.replace(&ca.issue(&subject)?)?;
        }
    }
}

struct TlsDial(TlsConnector);

impl Dial for TlsDial {
    fn dial(&self, _id: u64, member: &Member) -> Dialing {
        let connector = self.0.clone();
        let address = member.peer_address.clone();
        Box::pin(async move {
            let host = address.split(':').next().unwrap_or_default().to_owned();
            let host = ServerName::try_from(host).map_err(io::Error::other)?;
            let stream = TcpStream::connect(address).await?;
            Ok(Box::new(connector.connect(host, stream).await?) as Box<dyn PeerStream>)
        })
    }
}
