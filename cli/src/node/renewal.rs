//! Node certificate rotation: renews the node's certificate through any server while the agent runs.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_client::{KnownServers, client_config, tcp_dialer};
use trireme_daemon::Directory;
use trireme_identity::{Credential, ReloadableCertificate, RenewalProof, TrustStore, Validity};

/// Interval between checks whether the cluster CA has been rotated.
const CA_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between comparisons of the certificate's dates with the clock. It bounds the delay after the clock has been
/// corrected.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before retrying while the certificate is not valid. Either the node or a server may have a wrong clock, and the
/// node cannot see when a server's clock is corrected.
const INVALID_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum delay before retrying a failed renewal. When a renewal becomes due, a third of the certificate's lifetime
/// remains for retries.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

pub struct Renewal {
    directory: Directory,
    configured: Vec<String>,
    known: watch::Receiver<KnownServers>,
    identity: Arc<ReloadableCertificate>,
    trust: Arc<TrustStore>,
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
        directory: &Directory,
        configured: &[String],
        stored_ca: watch::Receiver<KnownServers>,
    ) -> Result<Renewal> {
        Ok(Renewal {
            identity: ReloadableCertificate::new(&read(directory)?)?,
            directory: directory.clone(),
            configured: configured.to_vec(),
            known: stored_ca,
            trust: TrustStore::of(&read_ca(directory)?)?,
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
    pub async fn renew_if_expired(&self, shutdown: &CancellationToken) -> Result<()> {
        while self.identity.validity().is_expired(SystemTime::now()) {
            tracing::warn!(
                "the node certificate has expired, or this machine's clock is ahead; requesting a new certificate"
            );
            match self.renew(None).await {
                Ok(()) => break,
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) => tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to renew the expired node certificate; retrying"
                ),
            }
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
                () = shutdown.cancelled() => bail!("the node was stopped before its expired certificate was renewed"),
            }
        }
        Ok(())
    }

    /// Renews the certificate whenever it is due or the CA changes, until shutdown.
    pub async fn run(self, shutdown: CancellationToken) {
        loop {
            let next = self.fetch_changed_ca().await.unwrap_or_else(|error| {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "failed to fetch the cluster CA"
                );
                None
            });
            let needs_renewal = self.identity.validity().needs_renewal(SystemTime::now());
            let mut failed = false;
            if (needs_renewal || next.is_some())
                && let Err(error) = self.renew(next.as_deref()).await
            {
                failed = true;
                trireme_agent::count_renewal_errors(1);
                tracing::error!(
                    error = format!("{error:#}"),
                    "failed to renew the node certificate; retrying"
                );
            }
            tokio::select! {
                () = self.wait_for_next_check(failed) => {}
                () = shutdown.cancelled() => return,
            }
        }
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

    /// Returns the cluster's CA bundle if it differs from the stored one.
    async fn fetch_changed_ca(&self) -> Result<Option<String>> {
        let stored_ca = read_ca(&self.directory)?;
        let tls = client_config(&stored_ca, None)?;
        let ca_pem = trireme_client::ca_bundle(self.servers(), tls, tcp_dialer()).await?;
        if ca_pem == stored_ca {
            return Ok(None);
        }
        self.trust.replace(&ca_pem)?;
        tracing::info!("the cluster CA has changed");
        Ok(Some(ca_pem))
    }

    async fn renew(&self, next: Option<&str>) -> Result<()> {
        let (proof, key_pem) = RenewalProof::make(&read(&self.directory)?)?;
        // Connect without the client certificate, because it may have expired. Instead, the renewal request
        // authenticates the node with a signature made with its current private key.
        let stored_ca = read_ca(&self.directory)?;
        let tls = client_config(next.unwrap_or(&stored_ca), None)?;
        let servers = self.servers();
        let certificate_pem = trireme_client::renew(servers, tls, &proof, tcp_dialer()).await?;
        let credential = Credential {
            certificate_pem,
            key_pem,
        };
        self.directory.write_credential("node", &credential)?;
        self.identity.replace(&credential)?;
        // Store the new CA last. If the renewal fails before the node has a certificate from the new CA, the stored CA
        // still differs from the cluster's CA. The next check sees that difference and retries the renewal.
        if let Some(ca_pem) = next {
            self.directory.write("tls/ca.pem", ca_pem)?;
        }
        tracing::info!("renewed the node certificate");
        Ok(())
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
    CA_CHECK_INTERVAL
}

/// Returns true if the cluster rejected the request, so that retrying is pointless.
fn is_permanent(error: &anyhow::Error) -> bool {
    let protocol = error.downcast_ref::<trireme_client::Error>();
    matches!(protocol, Some(trireme_client::Error::Protocol { .. }))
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
        assert_eq!(next_check_delay(&year, begins, false), CA_CHECK_INTERVAL);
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
