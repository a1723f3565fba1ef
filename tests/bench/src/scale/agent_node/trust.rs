//! The agent's long poll for the cluster's CA and revocation list.

use anyhow::Context as _;
use tokio::time::sleep;
use trireme_client::{Client, ClientConfig, NodeClaim, renew_node};
use trireme_identity::{Credential, RenewalProof};

use super::RETRY_DELAY;

/// Keeps a poll open. Returns on a permanent error, or if the server's release does not have the call.
pub async fn poll(
    client: &Client,
    config: &ClientConfig,
    credential: &Credential,
) -> anyhow::Result<()> {
    let mut digest = String::new();
    loop {
        match client.poll_trust(digest.clone()).await {
            Ok(Some(state)) => {
                if state.must_enroll {
                    Box::pin(enroll(config, credential)).await?;
                    sleep(RETRY_DELAY).await;
                }
                digest = state.digest;
            }
            Ok(None) => {}
            Err(error) if error.is_unknown_call() => return Ok(()),
            Err(error) if error.is_retryable() => sleep(RETRY_DELAY).await,
            Err(error) => return Err(error).context("failed to poll the cluster's CA"),
        }
    }
}

/// Enrolls a node password, which a real node does when it joins. Until then, every poll returns immediately, so the caller
/// repeats an enrollment that has failed temporarily. The node keeps its certificate.
async fn enroll(config: &ClientConfig, credential: &Credential) -> anyhow::Result<()> {
    let (proof, _key_pem) = RenewalProof::make(credential)?;
    let claim = NodeClaim {
        password: Some("hollow-node".to_owned()),
        ..NodeClaim::default()
    };
    let tls = rustls::ClientConfig::clone(&config.tls);
    match renew_node(
        config.servers.clone(),
        tls,
        &proof,
        claim,
        config.dialer.clone(),
    )
    .await
    {
        Err(error) if !error.is_retryable() => Err(error).context("failed to enroll a node"),
        _ => Ok(()),
    }
}
