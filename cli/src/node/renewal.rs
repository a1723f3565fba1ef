//! Keeps a running node's certificate, CA bundle and revocation list current.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Code;
use trireme_client::{Client, JoinToken, KnownServers, client_config, tcp_dialer};
use trireme_daemon::{Directory, revocation_list};
use trireme_identity::{
    Credential, ReloadableCertificate, RenewalProof, Revocations, Subject, TrustStore, Validity,
    certificates, check_signed_by,
};
use trireme_proto::raft::TrustState;
use trireme_secret::Secret;

use super::join::Applicant;
use super::local_server;
use crate::join::{is_foreign, read_token};

/// Interval between checks of the certificate while it is not due.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval at which the node asks a server of release 0.3.0 or earlier for the CA bundle.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before the next request for changes after a failure.
const POLL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a node whose certificate is rejected tries to join again. It reads its token file each time.
const REJOIN_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between comparisons of the certificate's dates with the clock. It bounds the delay after the clock has been
/// corrected.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before retrying while the certificate is not valid. Either the node or a server may have a wrong clock, and the
/// node cannot see when a server's clock is corrected.
const INVALID_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum delay before retrying a failed renewal. When a renewal becomes due, a third of the certificate's lifetime
/// remains for retries.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Where a node finds a token to join again.
pub struct TokenSource {
    pub text: Option<Secret>,
    pub file: Option<PathBuf>,
    /// True if the node has no `--join`, and gets its tokens from the server on its machine.
    pub uses_local_server: bool,
}

impl TokenSource {
    fn configured(&self) -> Result<Option<JoinToken>> {
        read_token(self.text.clone(), self.file.clone(), false)
    }

    async fn token(&self) -> Result<JoinToken> {
        let text = match self.uses_local_server {
            true => Some(local_server::create_token().await?.into()),
            false => self.text.clone(),
        };
        read_token(text, self.file.clone(), false)?.context("no join token is configured")
    }
}

/// The reason that the node has no new certificate.
enum Failure {
    /// The cluster will never accept the current certificate again, and the node could not join again.
    Rejected {
        is_deleted: bool,
    },
    Other,
}

/// A change that the node detects by polling the cluster.
enum Change {
    State(TrustState),
    /// A server rejects the certificate.
    Rejected,
    /// No server has been reachable for a while, and this token names a CA that the node does not know.
    Unverifiable(JoinToken),
}

pub struct Renewal {
    applicant: Applicant,
    tokens: TokenSource,
    configured: Vec<String>,
    known: watch::Receiver<KnownServers>,
    identity: Arc<ReloadableCertificate>,
    trust: Arc<TrustStore>,
    /// True if the certificate must be replaced although it is not due.
    is_outdated: bool,
}

fn read(directory: &Directory) -> Result<Credential> {
    directory
        .credential("node")?
        .context("tls/node.pem is missing from the data directory")
}

fn read_ca(directory: &Directory) -> Result<String> {
    directory
        .read("tls/ca.pem")?
        .context("tls/ca.pem is missing from the data directory")
}

impl Renewal {
    pub fn open(
        applicant: Applicant,
        tokens: TokenSource,
        configured: &[String],
        known: watch::Receiver<KnownServers>,
    ) -> Result<Renewal> {
        let directory = &applicant.directory;
        let credential = read(directory)?;
        let trust = TrustStore::of(&read_ca(directory)?)?;
        revocation_list::load_file(directory, revocation_list::FILE, &trust);

        let chain = certificates(&credential.certificate_pem)?;
        let subject = chain.first().and_then(|leaf| Subject::of(leaf));
        let names = subject.unwrap_or_default().addresses;
        let has_moved = names.iter().any(|name| {
            name.parse()
                .is_ok_and(|ip: std::net::IpAddr| ip != applicant.address)
        });
        Ok(Renewal {
            identity: ReloadableCertificate::new(&credential)?,
            applicant,
            tokens,
            configured: configured.to_vec(),
            known,
            trust,
            is_outdated: has_moved,
        })
    }

    fn servers(&self) -> Vec<String> {
        self.known.borrow().candidates(&self.configured)
    }

    pub fn trust(&self) -> Arc<TrustStore> {
        self.trust.clone()
    }

    pub fn identity(&self) -> Arc<ReloadableCertificate> {
        self.identity.clone()
    }

    /// Renews the certificate if it expired while the node was offline, because servers reject an expired client
    /// certificate.
    pub async fn renew_if_expired(&mut self) {
        while self.identity.validity().is_expired(SystemTime::now()) {
            tracing::warn!(
                "the node certificate has expired, or this machine's clock is ahead; requesting a new certificate"
            );
            match self.renew_or_rejoin().await {
                Ok(()) | Err(Failure::Rejected { .. }) => return,
                Err(Failure::Other) => tokio::time::sleep(POLL_RETRY_DELAY).await,
            }
        }
    }

    /// Follows the cluster's changes through the agent's `client`, and renews the certificate when necessary. Returns if
    /// the Node was deleted and the node cannot join again.
    pub async fn run(
        &mut self,
        mut client: watch::Receiver<Option<Client>>,
        token_key_id: watch::Sender<String>,
    ) {
        let mut digest = String::new();
        let mut applying = None;
        loop {
            let is_due = self.identity.validity().needs_renewal(SystemTime::now());
            let renewed = match is_due || self.is_outdated {
                true => self.renew_or_rejoin().await,
                false => Ok(()),
            };
            match renewed {
                // The server that has renewed the certificate may not have switched to the next CA yet.
                Ok(()) if !self.has_current_ca() => tokio::time::sleep(POLL_RETRY_DELAY).await,
                Ok(()) => digest = applying.take().unwrap_or(digest),
                Err(Failure::Rejected { is_deleted: true }) => return,
                Err(Failure::Rejected { .. }) => tokio::time::sleep(REJOIN_INTERVAL).await,
                Err(Failure::Other) => tokio::time::sleep(INVALID_RETRY_DELAY).await,
            }

            let change = tokio::select! {
                change = self.next_change(&mut client, &digest) => change,
                () = self.wait_for_next_check(renewed.is_err()) => continue,
            };
            let state = match change {
                Change::State(state) => state,
                Change::Rejected => {
                    self.is_outdated = true;
                    continue;
                }
                Change::Unverifiable(token) => {
                    if let Err(error) = self.join_with(&token, true).await {
                        tracing::warn!(
                            error = format!("{error:#}"),
                            "failed to return with the join token"
                        );
                    }
                    continue;
                }
            };
            token_key_id.send_replace(state.token_key_id.clone());
            match self.apply(&state) {
                Ok(()) => applying = Some(state.digest),
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::error!(error, "failed to save the cluster's CA or revocation list");
                    tokio::time::sleep(INVALID_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Tries to join again until that succeeds.
    pub async fn wait_until_rejoined(&mut self) {
        while self.rejoin().await.is_err() {
            tokio::time::sleep(REJOIN_INTERVAL).await;
        }
    }

    /// Waits for a state that differs from `digest`, or for a reason to replace the certificate.
    async fn next_change(
        &self,
        client: &mut watch::Receiver<Option<Client>>,
        digest: &str,
    ) -> Change {
        let started = client.wait_for(Option::is_some).await;
        let Some(client) = started.ok().and_then(|client| client.clone()) else {
            return std::future::pending().await;
        };
        loop {
            match client.poll_trust(digest.to_owned()).await {
                Ok(Some(state)) => return Change::State(state),
                Ok(None) => {}
                Err(error) if error.is_unknown_call() => match self.fetch_outdated_ca().await {
                    Some(state) => return Change::State(state),
                    None => tokio::time::sleep(LEGACY_POLL_INTERVAL).await,
                },
                Err(error) => {
                    tracing::debug!(%error, "failed to poll the cluster's CA and revocation list");
                    tokio::time::sleep(POLL_RETRY_DELAY).await;
                    if error.status().is_some_and(|status| status.code == 401) {
                        return Change::Rejected;
                    }
                    // After two rotations, the servers' chain no longer leads to a CA that this node trusts.
                    if matches!(error, trireme_client::Error::Unreachable { .. })
                        && let Ok(Some(token)) = self.tokens.configured()
                        && is_foreign(&token, &self.trust.ca_bundle_pem())
                    {
                        return Change::Unverifiable(token);
                    }
                }
            }
        }
    }

    /// Applies a state to the running agent, and then saves it.
    fn apply(&mut self, state: &TrustState) -> Result<()> {
        self.trust
            .revoke(&Revocations::from_text(&state.revocations));
        if *self.trust.ca_bundle_pem() != state.ca_pem {
            self.trust.replace(&state.ca_pem)?;
            tracing::info!("the cluster CA has changed");
        }
        self.is_outdated |= state.must_enroll || !self.has_current_ca();
        self.save_trust()
    }

    fn has_current_ca(&self) -> bool {
        let bundle = self.trust.ca_bundle_pem();
        let credential = read(&self.applicant.directory);
        credential.is_ok_and(|own| check_signed_by(&own.certificate_pem, &bundle).is_ok())
    }

    fn save_trust(&self) -> Result<()> {
        let directory = &self.applicant.directory;
        // A server that shares the data directory maintains the same files.
        if directory.path("server.json").exists() {
            return Ok(());
        }
        let bundle = self.trust.ca_bundle_pem();
        if read_ca(directory).ok().as_deref() != Some(&*bundle) {
            directory.write("tls/ca.pem", &bundle)?;
        }
        Ok(revocation_list::save_file(
            directory,
            revocation_list::FILE,
            &self.trust,
        )?)
    }

    /// Waits until the next check is due. The delay is recomputed regularly, because the clock may be changed.
    async fn wait_for_next_check(&self, failed: bool) {
        let validity = self.identity.validity();
        let started = Instant::now();
        loop {
            let delay = next_check_delay(&validity, SystemTime::now(), failed);
            let remaining = delay.saturating_sub(started.elapsed());
            if remaining.is_zero() {
                return;
            }
            tokio::time::sleep(remaining.min(CLOCK_CHECK_INTERVAL)).await;
        }
    }

    /// Returns the CA bundle of a server, if the node's bundle or certificate is outdated. The call needs no credential.
    async fn fetch_outdated_ca(&self) -> Option<TrustState> {
        let current = self.trust.ca_bundle_pem();
        let tls = client_config(&current, None).ok()?;
        let fetched = trireme_client::ca_bundle(self.servers(), tls, tcp_dialer()).await;
        let ca_pem = fetched
            .ok()
            .filter(|ca_pem| **ca_pem != *current || !self.has_current_ca())?;
        Some(TrustState {
            ca_pem,
            ..TrustState::default()
        })
    }

    async fn renew_or_rejoin(&mut self) -> Result<(), Failure> {
        let Err(error) = self.renew().await else {
            return Ok(());
        };
        let code = match error.downcast_ref() {
            Some(trireme_client::Error::Protocol { code, .. }) => *code,
            _ => Code::Unknown,
        };
        let error = format!("{error:#}");
        trireme_agent::count_renewal_errors(1);
        if !matches!(code, Code::Unauthenticated | Code::PermissionDenied) {
            tracing::error!(error, "failed to renew the node certificate; retrying");
            return Err(Failure::Other);
        }

        tracing::warn!(
            error,
            "the cluster rejects this node's certificate; joining again"
        );
        // The node may have missed a rotation, and its kubelet API must not go on accepting the dropped CA.
        if let Some(state) = self.fetch_outdated_ca().await
            && let Err(error) = self.apply(&state)
        {
            tracing::error!(
                error = format!("{error:#}"),
                "failed to save the cluster CA"
            );
        }
        self.rejoin().await.map_err(|error| {
            tracing::error!(
                error = format!("{error:#}"),
                "failed to join again; create a token with `trireme token create`, and pass it with --token-file"
            );
            Failure::Rejected {
                is_deleted: code == Code::PermissionDenied,
            }
        })
    }

    async fn renew(&mut self) -> Result<()> {
        let (proof, key_pem) = RenewalProof::make(&read(&self.applicant.directory)?)?;
        // Connect without the client certificate, because it may have expired. Instead, the renewal request
        // authenticates the node with a signature made with its current private key.
        let tls = client_config(&self.trust.ca_bundle_pem(), None)?;
        let claim = self.applicant.claim()?;
        let renewing = trireme_client::renew_node(self.servers(), tls, &proof, claim, tcp_dialer());
        let credential = Credential {
            certificate_pem: renewing.await?,
            key_pem,
        };
        self.install(&credential)?;
        self.is_outdated = false;
        tracing::info!("renewed the node certificate");
        Ok(())
    }

    async fn rejoin(&mut self) -> Result<()> {
        let token = self.tokens.token().await?;
        self.join_with(&token, false).await
    }

    async fn join_with(&mut self, token: &JoinToken, is_returning: bool) -> Result<()> {
        let servers = self.servers();
        let (reply, credential) = self
            .applicant
            .request(&servers, token, is_returning)
            .await?;
        self.trust.replace(&reply.ca_pem)?;
        self.save_trust()?;
        self.install(&credential)?;
        self.is_outdated = false;
        tracing::info!("joined the cluster again");
        Ok(())
    }

    fn install(&self, credential: &Credential) -> Result<()> {
        self.applicant
            .directory
            .replace_credential("node", credential)?;
        Ok(self.identity.replace(credential)?)
    }
}

/// Returns the minimum time between the last check and the next one, if the clock shows `now`. `failed` is true if the
/// last renewal attempt failed.
fn next_check_delay(validity: &Validity, now: SystemTime, failed: bool) -> Duration {
    if !validity.contains(now) {
        return INVALID_RETRY_DELAY;
    }
    // A certificate that has just been renewed is due again if this machine's clock is ahead of the server's.
    if failed || validity.is_due(now) {
        // Retry several times before expiry, however short the certificate's lifetime is.
        let remaining = validity.ends.duration_since(now).unwrap_or_default();
        return (remaining / 8).clamp(Duration::from_secs(1), MAX_RETRY_DELAY);
    }
    IDLE_CHECK_INTERVAL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_renewal_is_retried_soon_regardless_of_expiry() {
        let second = Duration::from_secs(1);
        let day = Duration::from_secs(86_400);
        let begins = SystemTime::now();
        let year = Validity {
            begins,
            ends: begins + day * 365,
        };
        // A CA rotation triggers a renewal even if the certificate is valid for many more months. If that renewal
        // fails, it must still be retried soon.
        assert_eq!(next_check_delay(&year, begins, true), MAX_RETRY_DELAY);
        assert_eq!(next_check_delay(&year, begins, false), IDLE_CHECK_INTERVAL);
        let short = Validity {
            begins,
            ends: begins + second * 80,
        };
        assert_eq!(next_check_delay(&short, begins, true), second * 10);
        assert_eq!(next_check_delay(&short, begins + second * 79, true), second);
    }

    #[test]
    fn wrong_clock_causes_neither_a_long_wait_nor_a_busy_loop() {
        let day = Duration::from_secs(86_400);
        let begins = SystemTime::now();
        let year = Validity {
            begins,
            ends: begins + day * 365,
        };
        for now in [begins - day, begins + day * 1000] {
            assert_eq!(next_check_delay(&year, now, false), INVALID_RETRY_DELAY);
        }
        let due = begins + day * 300;
        assert_eq!(next_check_delay(&year, due, false), MAX_RETRY_DELAY);
    }
}
