//! This server's own certificates, and the administrator's: issued by the server itself, which has the authorities' keys, and
//! issued again while it runs.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_identity::{Authority, Credential, Live, Span, Subject, Trust};

use crate::bootstrap::issue_own;
use crate::directory::{Directory, Identity};
use crate::kubeconfig::kubeconfig;

/// Longest wait for the next look: the machine may have slept, or its clock been set.
const LOOK: Duration = Duration::from_secs(3600);
/// After a renewal that failed, as for want of disk space.
const RETRY: Duration = Duration::from_secs(60);

pub struct Credentials {
    pub directory: Directory,
    pub identity: Identity,
    pub peer_authority: Arc<Authority>,
    /// Whom this server believes at its API, and others at theirs.
    pub trust: Arc<Trust>,
    authority: RwLock<Arc<Authority>>,
    /// Counts the authorities that this server has had.
    successions: watch::Sender<u64>,
    /// Shown to clients, and to other servers' APIs.
    pub server: Arc<Live>,
    /// Shown to peers.
    pub peer: Arc<Live>,
    lifetime: Duration,
}

impl Credentials {
    /// Those in the directory; what is due is issued first, so that a server starts after any time, and where it has moved.
    pub fn open(
        directory: &Directory,
        identity: &Identity,
        lifetime: Duration,
        moved: bool,
    ) -> Result<Credentials> {
        let authority = |name: &str| -> Result<Arc<Authority>> {
            let credential = required(directory, name)?;
            let authority = Authority::from_pem(&credential.certificate_pem, &credential.key_pem)?;
            Ok(Arc::new(authority.with_lifetime(lifetime)))
        };
        let (authority, peer_authority) = (authority("ca")?, authority("peer-ca")?);
        let now = SystemTime::now();
        let due = |name| is_due(directory, name, lifetime, now);
        if moved || due("server")? || due("peer")? {
            tracing::info!("renewing this server's certificates");
            issue_own(directory, identity, &authority, &peer_authority)?;
        }
        Ok(Credentials {
            trust: Trust::of(authority.certificate_pem())?,
            authority: RwLock::new(authority),
            successions: watch::Sender::new(0),
            server: live(directory, "server")?,
            peer: live(directory, "peer")?,
            directory: directory.clone(),
            identity: identity.clone(),
            peer_authority,
            lifetime,
        })
    }

    /// By which it certifies.
    pub fn authority(&self) -> Arc<Authority> {
        let authority = self.authority.read();
        authority.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Tells of each authority that takes the place of another.
    pub fn successions(&self) -> watch::Receiver<u64> {
        self.successions.subscribe()
    }

    /// Certifies by another authority from now on, itself first.
    pub fn succeed(&self, authority: &Credential) -> Result<()> {
        let next = Authority::from_pem(&authority.certificate_pem, &authority.key_pem)?;
        let next = Arc::new(next.with_lifetime(self.lifetime));
        self.directory.write_credential("ca", authority)?;
        // It believes those whom it is about to certify before it does.
        self.trust.replace(next.certificate_pem())?;
        *self
            .authority
            .write()
            .unwrap_or_else(PoisonError::into_inner) = next.clone();
        issue_own(&self.directory, &self.identity, &next, &self.peer_authority)?;
        self.server.replace(&required(&self.directory, "server")?)?;
        self.directory
            .write_credential("admin", &administrator(&next)?)?;
        self.write_kubeconfig()?;
        self.successions.send_modify(|count| *count += 1);
        tracing::info!("the cluster has another authority");
        Ok(())
    }

    /// Renews what is due, for as long as the server runs.
    pub async fn keep(self: Arc<Self>, ended: CancellationToken) {
        loop {
            let pause = match self.renew() {
                Ok(next) => next,
                Err(error) => {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "renewing certificates; trying again"
                    );
                    RETRY
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = ended.cancelled() => return,
            }
        }
    }

    /// Answers how long there is nothing more to do.
    fn renew(&self) -> Result<Duration> {
        let now = SystemTime::now();
        let due = |name| is_due(&self.directory, name, self.lifetime, now);
        if due("server")? || due("peer")? {
            let Credentials {
                directory,
                identity,
                peer_authority,
                ..
            } = self;
            issue_own(directory, identity, &self.authority(), peer_authority)?;
            for (name, live) in [("server", &self.server), ("peer", &self.peer)] {
                live.replace(&required(directory, name)?)?;
            }
            tracing::info!("this server's certificates are renewed");
        }
        self.write_kubeconfig()?;
        let admin = live(&self.directory, "admin")?;
        let next = [&self.server, &self.peer, &admin].map(|live| live.span().due());
        let next = next.into_iter().min().unwrap_or(now);
        let pause = next.duration_since(now).unwrap_or_default();
        Ok(pause.clamp(Duration::from_secs(1), LOOK))
    }

    /// The administrator's, on every server: the first may be lost, and with it the only one.
    pub fn write_kubeconfig(&self) -> Result<()> {
        let now = SystemTime::now();
        let known = self.directory.credential("admin")?;
        let admin = match known {
            Some(admin) if !is_due(&self.directory, "admin", self.lifetime, now)? => admin,
            _ => {
                let admin = administrator(&self.authority())?;
                self.directory.write_credential("admin", &admin)?;
                admin
            }
        };
        let authority = self.authority();
        let text = kubeconfig(
            &self.identity.api_address,
            authority.certificate_pem(),
            &admin,
        );
        if self.directory.read("kubeconfig")?.as_ref() != Some(&text) {
            self.directory.write("kubeconfig", &text)?;
        }
        Ok(())
    }
}

fn administrator(authority: &Authority) -> Result<Credential> {
    Ok(authority.issue(&Subject {
        common_name: "kubernetes-admin".to_owned(),
        organization: Some("system:masters".to_owned()),
        addresses: vec![],
    })?)
}

/// One that every server has.
pub fn required(directory: &Directory, name: &str) -> Result<Credential> {
    let credential = directory.credential(name)?;
    credential.with_context(|| format!("tls/{name}.pem is missing from the data directory"))
}

fn live(directory: &Directory, name: &str) -> Result<Arc<Live>> {
    Ok(Live::new(&required(directory, name)?)?)
}

/// At two thirds of its life, or where it would outlive what is asked for now.
fn is_due(directory: &Directory, name: &str, lifetime: Duration, now: SystemTime) -> Result<bool> {
    let Some(credential) = directory.credential(name)? else {
        return Ok(true);
    };
    let span = Span::of(&credential.certificate_pem)?;
    Ok(span.is_due(now) || span.ends > now + lifetime)
}
