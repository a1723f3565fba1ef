//! Certificate rotation for a server. The server holds the CA keys, and uses them to issue its own certificates and the
//! administrator's certificate. It renews these certificates while it runs.
//!
//! These leaf certificates can always be issued again, so a damaged one is replaced. The CAs and the service account
//! key cannot, so damage to them is an error and their files are left as they are.
//!
//! A server cannot tell whether its clock is right. It keeps its certificates valid for the time that the clock shows,
//! and reissues them when the clock is corrected.

mod files;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_identity::{
    CertificateAuthority, CertificateId, Credential, ReloadableCertificate, Subject, TrustStore,
    Validity,
};

use crate::network::endpoint::{NAMES_FILE, StableEndpoint};
use crate::security::access::revocation_list;
use crate::security::kubeconfig::{ADMIN_USER, with_endpoint};
use crate::security::server_certificates::{peer_subject, server_subject};
use crate::storage::directory::{Directory, Identity};
pub use files::{SERVICE_ACCOUNT_KEY, digest_of, key_digest, required};
use files::{load_ca, load_leaf};

/// Interval between comparisons of the certificates' dates with the clock, which read no file. It bounds the delay
/// after the clock has been corrected.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failed renewal, for example on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const KUBECONFIG: &str = "kubeconfig";

pub struct Credentials {
    pub directory: Directory,
    pub identity: Identity,
    peer_ca: RwLock<Arc<CertificateAuthority>>,
    /// The CAs and the revocations of the Raft port.
    pub peer_trust: Arc<TrustStore>,
    /// The CAs that this server trusts. It uses them to verify its API clients, and to verify other servers when it
    /// calls their APIs.
    pub trust: Arc<TrustStore>,
    ca: RwLock<Arc<CertificateAuthority>>,
    /// Number of changes to the cluster CA and the service account key since startup.
    ca_rotations: watch::Sender<u64>,
    /// The certificate that this server presents to its API clients, and also as a client certificate when it calls the
    /// APIs of other servers.
    pub server: Arc<ReloadableCertificate>,
    /// The certificate that is presented to Raft peers.
    pub peer: Arc<ReloadableCertificate>,
    lifetime: Duration,
    endpoint: StableEndpoint,
    /// The certificate in the kubeconfig, or `None` until the kubeconfig has been written. The lock is
    /// held while any credential is written, so that a renewal cannot interleave with a CA rotation.
    admin: Mutex<Option<String>>,
}

impl Credentials {
    /// Loads the credentials from the data directory. Certificates are reissued first if they are damaged, need renewal
    /// or do not cover the server's address, so a server can start even if its certificates expired while it was down.
    pub fn open(
        directory: &Directory,
        identity: &Identity,
        lifetime: Duration,
        address_changed: bool,
        endpoint: &StableEndpoint,
    ) -> Result<Credentials> {
        let ca = load_ca(directory, "ca")?.with_lifetime(lifetime);
        let trust = TrustStore::of(ca.certificate_pem())?;
        revocation_list::load_file(directory, revocation_list::FILE, &trust);
        let ca = Arc::new(ca.with_epochs_of(trust.clone()));

        let peer_ca = load_ca(directory, "peer-ca")?.with_lifetime(lifetime);
        let peer_trust = TrustStore::of(peer_ca.certificate_pem())?;
        revocation_list::load_file(directory, revocation_list::PEER_FILE, &peer_trust);
        let peer_ca = Arc::new(peer_ca.with_epoch(identity.peer_epoch));

        let names = endpoint.names();
        let names_text = names.join("\n");
        let stored_names = directory.read(NAMES_FILE).map(Option::unwrap_or_default);
        let names_changed = stored_names.ok().as_ref() != Some(&names_text);

        let now = SystemTime::now();
        let open = |leaf: Leaf<'_>| -> Result<Arc<ReloadableCertificate>> {
            let credential = match address_changed || names_changed {
                true => leaf.issue(directory, now)?,
                false => leaf.load_or_issue(directory, lifetime, now)?,
            };
            Ok(ReloadableCertificate::new(&credential)?)
        };
        let server = open(Leaf::server(&ca, identity, &names))?;
        let peer = open(Leaf::peer(&peer_ca, identity))?;
        if names_changed {
            directory.write(NAMES_FILE, &names_text)?;
        }

        Ok(Credentials {
            trust,
            peer_trust,
            ca: RwLock::new(ca),
            ca_rotations: watch::Sender::new(0),
            server,
            peer,
            directory: directory.clone(),
            identity: identity.clone(),
            peer_ca: RwLock::new(peer_ca),
            lifetime,
            endpoint: endpoint.clone(),
            admin: Mutex::new(None),
        })
    }

    /// Returns the current signing CA.
    pub fn ca(&self) -> Arc<CertificateAuthority> {
        trireme_sync::read(&self.ca).clone()
    }

    pub fn peer_ca(&self) -> Arc<CertificateAuthority> {
        trireme_sync::read(&self.peer_ca).clone()
    }

    /// Returns the names and addresses in the serving certificate.
    pub fn serving_names(&self) -> Vec<String> {
        server_subject(&self.identity, &self.endpoint.names()).addresses
    }

    /// Returns the certificate in the kubeconfig, as PEM.
    pub fn admin_certificate(&self) -> Option<String> {
        trireme_sync::lock(&self.admin).clone()
    }

    /// Notifies the receivers of [`ca_rotations`](Self::ca_rotations).
    pub fn announce_rotation(&self) {
        self.ca_rotations.send_modify(|count| *count += 1);
    }

    /// Returns a receiver that is notified when the cluster CA or the service account key changes.
    pub fn ca_rotations(&self) -> watch::Receiver<u64> {
        self.ca_rotations.subscribe()
    }

    /// Switches to a new signing CA, and reissues this server's certificates with it.
    pub fn rotate_ca(&self, ca: &Credential) -> Result<()> {
        let next = CertificateAuthority::from_pem(&ca.certificate_pem, &ca.key_pem)?;
        let next = next.with_lifetime(self.lifetime);
        let next = Arc::new(next.with_epochs_of(self.trust.clone()));
        let mut admin = trireme_sync::lock(&self.admin);
        self.directory.replace_credential("ca", ca)?;
        // Trust the new CA before issuing any certificate from it.
        self.trust.replace(next.certificate_pem())?;
        *trireme_sync::write(&self.ca) = next.clone();

        let now = SystemTime::now();
        let server = Leaf::server(&next, &self.identity, &self.endpoint.names());
        self.server.replace(&server.issue(&self.directory, now)?)?;
        *admin = Some(self.refresh_kubeconfig(now)?);
        self.announce_rotation();
        Ok(())
    }

    /// Switches to a new peer CA, and reissues this server's peer certificate with it.
    pub fn replace_peer_ca(&self, ca: &Credential) -> Result<()> {
        let next = CertificateAuthority::from_pem(&ca.certificate_pem, &ca.key_pem)?;
        let next = next.with_lifetime(self.lifetime);
        let next = Arc::new(next.with_epoch(self.identity.peer_epoch));
        let _writing = trireme_sync::lock(&self.admin);
        self.directory.replace_credential("peer-ca", ca)?;
        self.peer_trust.replace(next.certificate_pem())?;
        *trireme_sync::write(&self.peer_ca) = next.clone();

        let issued = Leaf::peer(&next, &self.identity).issue(&self.directory, SystemTime::now())?;
        Ok(self.peer.replace(&issued)?)
    }

    /// Renews certificates when they are due or the clock has been corrected, until shutdown.
    pub async fn run_renewal(self: Arc<Self>, shutdown: CancellationToken) {
        loop {
            let delay = match self.renew(SystemTime::now()) {
                Ok(()) => CHECK_INTERVAL,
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

    /// Reissues the certificates that need renewal at `now`.
    fn renew(&self, now: SystemTime) -> Result<()> {
        let mut admin = trireme_sync::lock(&self.admin);
        if self.peer.validity().needs_renewal(now) {
            let ca = self.peer_ca();
            let leaf = Leaf::peer(&ca, &self.identity);
            self.peer.replace(&leaf.issue(&self.directory, now)?)?;
        }
        if self.server.validity().needs_renewal(now) || self.server.is_revoked(&self.trust) {
            let ca = self.ca();
            let leaf = Leaf::server(&ca, &self.identity, &self.endpoint.names());
            self.server.replace(&leaf.issue(&self.directory, now)?)?;
        }
        let is_due = |pem: &str| Validity::of(pem).is_ok_and(|period| period.needs_renewal(now));
        if admin
            .as_deref()
            .is_some_and(|pem| is_due(pem) || self.is_revoked(pem))
        {
            *admin = Some(self.refresh_kubeconfig(now)?);
        }
        Ok(())
    }

    /// Writes the administrator's kubeconfig, renewing the administrator's certificate if necessary. Every server
    /// writes a kubeconfig, in case the first server is lost.
    pub fn write_kubeconfig(&self) -> Result<()> {
        let mut admin = trireme_sync::lock(&self.admin);
        *admin = Some(self.refresh_kubeconfig(SystemTime::now())?);
        Ok(())
    }

    /// Brings the kubeconfig up to date, and returns its client certificate.
    fn refresh_kubeconfig(&self, now: SystemTime) -> Result<String> {
        let ca = self.ca();
        let leaf = Leaf::admin(&ca);
        let mut admin = leaf.load_or_issue(&self.directory, self.lifetime, now)?;
        if self.is_revoked(&admin.certificate_pem) {
            admin = leaf.issue(&self.directory, now)?;
        }
        let text = with_endpoint(
            ADMIN_USER,
            &self.identity.api_address,
            &self.endpoint,
            ca.certificate_pem(),
            &admin,
        );
        let stored = self.directory.read(KUBECONFIG).unwrap_or_default();
        if stored.as_ref() != Some(&text) {
            self.directory.write(KUBECONFIG, &text)?;
        }
        Ok(admin.certificate_pem)
    }

    fn is_revoked(&self, pem: &str) -> bool {
        CertificateId::of_pem(pem).is_some_and(|id| self.trust.revocations().contains(&id))
    }
}

/// A certificate that the server issues for itself or for the administrator.
struct Leaf<'a> {
    /// The certificate is stored as `tls/NAME.pem`, and its key as `tls/NAME-key.pem`.
    name: &'static str,
    ca: &'a CertificateAuthority,
    subject: Subject,
}

impl<'a> Leaf<'a> {
    fn server(ca: &'a CertificateAuthority, identity: &Identity, names: &[String]) -> Self {
        Leaf {
            name: "server",
            ca,
            subject: server_subject(identity, names),
        }
    }

    fn peer(ca: &'a CertificateAuthority, identity: &Identity) -> Self {
        Leaf {
            name: "peer",
            ca,
            subject: peer_subject(identity),
        }
    }

    fn admin(ca: &'a CertificateAuthority) -> Self {
        Leaf {
            name: "admin",
            ca,
            subject: Subject {
                common_name: ADMIN_USER.to_owned(),
                organization: Some("system:masters".to_owned()),
                addresses: vec![],
            },
        }
    }

    /// Returns the stored certificate, unless it is unusable, needs renewal, or has more than the configured lifetime.
    fn load_or_issue(
        &self,
        directory: &Directory,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<Credential> {
        match load_leaf(directory, self.name, self.ca, &self.subject) {
            Ok(Some(stored)) => {
                let validity = Validity::of(&stored.certificate_pem)?;
                if !validity.needs_renewal(now) && validity.lifetime() <= lifetime {
                    return Ok(stored);
                }
            }
            Ok(None) => {}
            Err(error) => tracing::info!(
                certificate = self.name,
                reason = format!("{error:#}"),
                "the stored certificate cannot be used"
            ),
        }
        self.issue(directory, now)
    }

    fn issue(&self, directory: &Directory, now: SystemTime) -> Result<Credential> {
        let credential = self.ca.issue_at(&self.subject, now)?;
        directory.write_credential(self.name, &credential)?;
        tracing::info!(certificate = self.name, "issued a new certificate");
        Ok(credential)
    }
}
