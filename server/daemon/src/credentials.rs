//! Certificate rotation for a server. The server holds the CA keys, and uses them to issue its own certificates and the
//! administrator's certificate. It renews these certificates while it runs.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_identity::{
    CertificateAuthority, Credential, ReloadableCertificate, Subject, TrustStore, Validity,
};

use crate::directory::{Directory, Identity};
use crate::endpoint::{NAMES_FILE, StableEndpoint};
use crate::kubeconfig::with_endpoint;
use crate::server_certificates::issue_server_certificates;

/// Maximum interval between checks for certificates that are due for renewal. A longer sleep could miss the renewal
/// time if the machine is suspended or its clock is changed.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Delay after a failed renewal, for example on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub struct Credentials {
    pub directory: Directory,
    pub identity: Identity,
    pub peer_ca: Arc<CertificateAuthority>,
    /// The CAs that this server trusts. It uses them to verify its API clients, and to verify other servers when it
    /// calls their APIs.
    pub trust: Arc<TrustStore>,
    ca: RwLock<Arc<CertificateAuthority>>,
    /// Number of CA rotations since startup.
    ca_rotations: watch::Sender<u64>,
    /// The certificate that this server presents to its API clients, and also as a client certificate when it calls the
    /// APIs of other servers.
    pub server: Arc<ReloadableCertificate>,
    /// The certificate that is presented to Raft peers.
    pub peer: Arc<ReloadableCertificate>,
    lifetime: Duration,
    endpoint: StableEndpoint,
}

impl Credentials {
    /// Loads the credentials from the data directory. Certificates are reissued first if they are due for renewal or
    /// the server's address has changed, so a server can start even if its certificates expired while it was down.
    pub fn open(
        directory: &Directory,
        identity: &Identity,
        lifetime: Duration,
        address_changed: bool,
        endpoint: &StableEndpoint,
    ) -> Result<Credentials> {
        let load_ca = |name: &str| -> Result<Arc<CertificateAuthority>> {
            let credential = required(directory, name)?;
            let ca =
                CertificateAuthority::from_pem(&credential.certificate_pem, &credential.key_pem)?;
            Ok(Arc::new(ca.with_lifetime(lifetime)))
        };
        let ca = load_ca("ca")?;
        let peer_ca = load_ca("peer-ca")?;

        let now = SystemTime::now();
        let due = |name| is_due(directory, name, lifetime, now);
        let names = endpoint.names().join("\n");
        let names_changed = directory.read(NAMES_FILE)?.unwrap_or_default() != names;
        if names_changed {
            directory.write(NAMES_FILE, &names)?;
        }

        if address_changed || names_changed || due("server")? || due("peer")? {
            tracing::info!("renewing this server's certificates");
            issue_server_certificates(directory, identity, &ca, &peer_ca)?;
        }
        Ok(Credentials {
            trust: TrustStore::of(ca.certificate_pem())?,
            ca: RwLock::new(ca),
            ca_rotations: watch::Sender::new(0),
            server: load_reloadable(directory, "server")?,
            peer: load_reloadable(directory, "peer")?,
            directory: directory.clone(),
            identity: identity.clone(),
            peer_ca,
            lifetime,
            endpoint: endpoint.clone(),
        })
    }

    /// Returns the current signing CA.
    pub fn ca(&self) -> Arc<CertificateAuthority> {
        let ca = self.ca.read();
        ca.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a receiver that is notified of each CA rotation.
    pub fn ca_rotations(&self) -> watch::Receiver<u64> {
        self.ca_rotations.subscribe()
    }

    /// Switches to a new signing CA, and reissues this server's certificates with it.
    pub fn rotate_ca(&self, ca: &Credential) -> Result<()> {
        let next = CertificateAuthority::from_pem(&ca.certificate_pem, &ca.key_pem)?;
        let next = Arc::new(next.with_lifetime(self.lifetime));
        self.directory.write_credential("ca", ca)?;
        // Trust the new CA before issuing any certificate from it.
        self.trust.replace(next.certificate_pem())?;
        *self.ca.write().unwrap_or_else(PoisonError::into_inner) = next.clone();
        issue_server_certificates(&self.directory, &self.identity, &next, &self.peer_ca)?;
        self.server.replace(&required(&self.directory, "server")?)?;
        self.directory
            .write_credential("admin", &issue_admin(&next)?)?;
        self.write_kubeconfig()?;
        self.ca_rotations.send_modify(|count| *count += 1);
        tracing::info!("rotated the cluster CA");
        Ok(())
    }

    /// Renews certificates when they are due, until shutdown.
    pub async fn run_renewal(self: Arc<Self>, shutdown: CancellationToken) {
        loop {
            let delay = match self.renew() {
                Ok(next) => next,
                Err(error) => {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "failed to renew certificates; retrying"
                    );
                    RETRY_INTERVAL
                }
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = shutdown.cancelled() => return,
            }
        }
    }

    /// Renews the certificates that are due, and returns the delay until the next check.
    fn renew(&self) -> Result<Duration> {
        let now = SystemTime::now();
        let due = |name| is_due(&self.directory, name, self.lifetime, now);
        if due("server")? || due("peer")? {
            let Credentials {
                directory,
                identity,
                peer_ca,
                ..
            } = self;
            issue_server_certificates(directory, identity, &self.ca(), peer_ca)?;
            for (name, live) in [("server", &self.server), ("peer", &self.peer)] {
                live.replace(&required(directory, name)?)?;
            }
            tracing::info!("renewed this server's certificates");
        }
        self.write_kubeconfig()?;
        let admin = load_reloadable(&self.directory, "admin")?;
        let next = [&self.server, &self.peer, &admin].map(|live| live.validity().renewal_time());
        let next = next.into_iter().min().unwrap_or(now);
        let delay = next.duration_since(now).unwrap_or_default();
        Ok(delay.clamp(Duration::from_secs(1), MAX_CHECK_INTERVAL))
    }

    /// Writes the administrator's kubeconfig, renewing the administrator's certificate if it is due. Every server
    /// writes a kubeconfig, in case the first server is lost.
    pub fn write_kubeconfig(&self) -> Result<()> {
        let now = SystemTime::now();
        let stored = self.directory.credential("admin")?;
        let admin = match stored {
            Some(admin) if !is_due(&self.directory, "admin", self.lifetime, now)? => admin,
            _ => {
                let admin = issue_admin(&self.ca())?;
                self.directory.write_credential("admin", &admin)?;
                admin
            }
        };
        let ca = self.ca();
        let text = with_endpoint(
            &self.identity.api_address,
            &self.endpoint,
            ca.certificate_pem(),
            &admin,
        );
        if self.directory.read("kubeconfig")?.as_ref() != Some(&text) {
            self.directory.write("kubeconfig", &text)?;
        }
        Ok(())
    }
}

fn issue_admin(ca: &CertificateAuthority) -> Result<Credential> {
    Ok(ca.issue(&Subject {
        common_name: "kubernetes-admin".to_owned(),
        organization: Some("system:masters".to_owned()),
        addresses: vec![],
    })?)
}

/// Loads a credential that every server must have.
pub fn required(directory: &Directory, name: &str) -> Result<Credential> {
    let credential = directory.credential(name)?;
    credential.with_context(|| format!("tls/{name}.pem is missing from the data directory"))
}

fn load_reloadable(directory: &Directory, name: &str) -> Result<Arc<ReloadableCertificate>> {
    Ok(ReloadableCertificate::new(&required(directory, name)?)?)
}

/// Returns true if a certificate is missing, is past two thirds of its lifetime, or expires later than the configured
/// lifetime allows.
fn is_due(directory: &Directory, name: &str, lifetime: Duration, now: SystemTime) -> Result<bool> {
    let Some(credential) = directory.credential(name)? else {
        return Ok(true);
    };
    let validity = Validity::of(&credential.certificate_pem)?;
    Ok(validity.is_due(now) || validity.ends > now + lifetime)
}
