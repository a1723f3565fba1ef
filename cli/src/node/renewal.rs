//! A node's certificate, exchanged for the next one by any server while the agent runs.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_client::{KnownServers, client_config, tcp_dialer};
use trireme_identity::{Credential, Live, Proof, Span, Trust};
use trireme_server::Directory;

/// Longest wait for the next look: the machine may have slept, or its clock been set.
const LOOK: Duration = Duration::from_secs(3600);
/// After a server could not be asked, or would not; a third of the certificate's life is left for that.
const RETRY_MAX: Duration = Duration::from_secs(60);

pub struct Renewal {
    directory: Directory,
    configured: Vec<String>,
    known: watch::Receiver<KnownServers>,
    identity: Arc<Live>,
    trust: Arc<Trust>,
}

fn read(directory: &Directory) -> Result<Credential> {
    directory
        .credential("node")?
        .context("tls/node.pem is missing from the data directory")
}

fn authority(directory: &Directory) -> Result<String> {
    directory
        .read("tls/ca.pem")?
        .context("tls/ca.pem is missing from the data directory")
}

impl Renewal {
    pub fn open(
        directory: &Directory,
        configured: &[String],
        known: watch::Receiver<KnownServers>,
    ) -> Result<Renewal> {
        Ok(Renewal {
            identity: Live::new(&read(directory)?)?,
            directory: directory.clone(),
            configured: configured.to_vec(),
            known,
            trust: Trust::of(&authority(directory)?)?,
        })
    }

    fn servers(&self) -> Vec<String> {
        self.known.borrow().candidates(&self.configured)
    }

    pub fn trust(&self) -> Arc<Trust> {
        self.trust.clone()
    }

    pub fn identity(&self) -> Arc<Live> {
        self.identity.clone()
    }

    /// After so long an absence that the certificate has ended: without another, no server would know this node.
    pub async fn come_back(&self, shutdown: &CancellationToken) -> Result<()> {
        while self.identity.span().is_over(SystemTime::now()) {
            tracing::warn!("this node's certificate has ended; asking for another");
            match self.renew(None).await {
                Ok(()) => break,
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => tracing::warn!(error = format!("{error:#}"), "no certificate yet"),
            }
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
                () = shutdown.cancelled() => bail!("stopped before it had a certificate again"),
            }
        }
        Ok(())
    }

    /// For as long as the agent runs.
    pub async fn keep(self, ended: CancellationToken) {
        loop {
            let next = self.next_authority().await.unwrap_or_else(|error| {
                tracing::debug!(error = format!("{error:#}"), "asking for the authority");
                None
            });
            let now = SystemTime::now();
            let span = self.identity.span();
            let mut failed = false;
            if (span.is_due(now) || next.is_some())
                && let Err(error) = self.renew(next.as_deref()).await
            {
                failed = true;
                tracing::error!(
                    error = format!("{error:#}"),
                    "renewing this node's certificate; trying again"
                );
            }
            tokio::select! {
                () = tokio::time::sleep(pause(&span, now, failed)) => {}
                () = ended.cancelled() => return,
            }
        }
    }

    /// The cluster's authority, if this node's certificate is still another's.
    async fn next_authority(&self) -> Result<Option<String>> {
        let known = authority(&self.directory)?;
        let tls = client_config(&known, None)?;
        let ca_pem = trireme_client::authority(self.servers(), tls, tcp_dialer()).await?;
        if ca_pem == known {
            return Ok(None);
        }
        self.trust.replace(&ca_pem)?;
        tracing::info!("the cluster has another authority");
        Ok(Some(ca_pem))
    }

    async fn renew(&self, next: Option<&str>) -> Result<()> {
        let (proof, key_pem) = Proof::make(&read(&self.directory)?)?;
        // The certificate may have ended: the proof says who asks.
        let known = authority(&self.directory)?;
        let tls = client_config(next.unwrap_or(&known), None)?;
        let servers = self.servers();
        let certificate_pem = trireme_client::renew(servers, tls, &proof, tcp_dialer()).await?;
        let credential = Credential {
            certificate_pem,
            key_pem,
        };
        self.directory.write_credential("node", &credential)?;
        self.identity.replace(&credential)?;
        // Last: until this node has the next authority's certificate, each look finds the change again.
        if let Some(ca_pem) = next {
            self.directory.write("tls/ca.pem", ca_pem)?;
        }
        tracing::info!("this node's certificate is renewed");
        Ok(())
    }
}

/// Until the next look.
fn pause(span: &Span, now: SystemTime, failed: bool) -> Duration {
    if failed {
        // Several times before it ends, however short its life.
        let left = span.ends.duration_since(now).unwrap_or_default();
        return (left / 8).clamp(Duration::from_secs(1), RETRY_MAX);
    }
    let due = span.due().duration_since(now).unwrap_or_default();
    due.min(LOOK)
}

/// The cluster will not have it.
fn is_final(error: &anyhow::Error) -> bool {
    let protocol = error.downcast_ref::<trireme_client::Error>();
    matches!(protocol, Some(trireme_client::Error::Protocol { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_failed_is_tried_again_soon_however_far_off_the_end_is() {
        let (second, day) = (Duration::from_secs(1), Duration::from_secs(86_400));
        let begins = SystemTime::now();
        let year = Span {
            begins,
            ends: begins + day * 365,
        };
        // As right after the cluster has another authority: the certificate is not due for months.
        assert_eq!(pause(&year, begins, true), RETRY_MAX);
        assert_eq!(pause(&year, begins, false), LOOK);
        assert_eq!(pause(&year, begins + day * 300, false), Duration::ZERO);
        let short = Span {
            begins,
            ends: begins + second * 80,
        };
        assert_eq!(pause(&short, begins, true), second * 10);
        assert_eq!(pause(&short, begins + second * 100, true), second);
    }
}
