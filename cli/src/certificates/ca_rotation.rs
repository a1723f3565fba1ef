//! CA rotation (`trireme certificates rotate`): replaces the cluster CA without downtime.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use trireme_client::{Client, ClientConfig, ca_bundle, certificate_sha256, tcp_dialer};
use trireme_daemon::Directory;
use trireme_identity::{CertificateAuthority, Validity, certificates};

use crate::balance::health;

/// Time allowed for a new CA to reach all nodes, which fetch the CA bundle every hour.
const CA_PROPAGATION_DELAY: Duration = Duration::from_secs(2 * 3600);

#[derive(Args, Debug)]
pub struct Options {
    /// Stop trusting previous CAs. Certificates that they issued become invalid
    #[arg(long)]
    finish: bool,
    /// Finish without waiting for nodes to fetch the new CA. Restart all nodes first
    #[arg(long, requires = "finish")]
    now: bool,
}

pub async fn run(options: Options, data: &Path) -> Result<()> {
    let directory = Directory::open(data)?;
    let current = directory.credential("ca")?;
    let current = current.with_context(|| {
        format!(
            "{} is not the data directory of a server; set --data",
            data.display()
        )
    })?;
    let ca = CertificateAuthority::from_pem(&current.certificate_pem, &current.key_pem)?;
    let now = SystemTime::now();
    let next = if options.finish {
        // Certificates are backdated by an hour to tolerate clock skew.
        let issued_at = Validity::of(&current.certificate_pem)?.begins + Duration::from_secs(3600);
        let wait = (issued_at + CA_PROPAGATION_DELAY)
            .duration_since(now)
            .unwrap_or_default();
        if !wait.is_zero() && !options.now {
            bail!(
                "nodes may not have the new CA yet (they fetch it hourly): try again in {} min, or restart all \
                 nodes and add --now",
                wait.as_secs().div_ceil(60)
            );
        }
        ca.without_predecessors()?
    } else {
        let seconds = now.duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
        ca.rotate(&format!("trireme-cluster-ca-{seconds}"))?
    };

    let admin = directory
        .credential("admin")?
        .context("tls/admin.pem is missing from the server's data directory")?;
    let identity = directory
        .identity()?
        .context("server.json is missing from the server's data directory")?;
    let credentials = (admin.certificate_pem.as_str(), admin.key_pem.as_str());
    // During a CA rotation, a server's certificate can come from the old or the new CA, so the client must trust both.
    let tls = trireme_client::client_config(&current.certificate_pem, Some(credentials))?;
    let client = |servers| Client::new(ClientConfig::new(servers, tls.clone(), "trireme"));
    let status = client(vec![identity.api_address.clone()])?
        .cluster_status()
        .await?;
    let mut addresses = Vec::new();
    for entry in &status.servers {
        let server = entry
            .server
            .as_ref()
            .context("the cluster status contains a server without a name")?;
        if server.api_address == trireme_daemon::Member::WITNESS {
            continue;
        }
        // A degraded server can still receive the CA.
        let is_ready =
            entry.healthy || (entry.pid != 0 && health::is_ready(&server.api_address).await);
        ensure!(
            is_ready,
            "{} is unhealthy ({}), but every server must receive the new CA: try again when it is ready, or remove \
             it with `trireme member remove`",
            server.name,
            entry.message
        );
        addresses.push((server.name.clone(), server.api_address.clone()));
    }
    if options.finish {
        check_same_ca(&addresses, &current.certificate_pem, &tls).await?;
    }

    // Update the local server last. This command derives the new CA from the local server's current CA. If the command
    // fails partway, it can therefore be retried, as long as the local server's CA has not been replaced yet.
    addresses.sort_by_key(|(_, address)| *address == identity.api_address);
    for (name, address) in addresses {
        let server_client = client(vec![address])?;
        server_client
            .set_ca(next.certificate_pem().to_owned(), next.key_pem().to_owned())
            .await
            .with_context(|| {
                format!("failed to update the CA on {name}; try again when it is healthy")
            })?;
        println!(
            "server {name} now issues certificates from the {} CA",
            if options.finish { "current" } else { "new" }
        );
    }
    if options.finish && certificates(&current.certificate_pem)?.len() == 1 {
        println!("no rotation was in progress on this server, so its CA is unchanged");
    } else if options.finish {
        println!(
            "previous CAs are no longer trusted; kubeconfigs copied before the rotation are invalid"
        );
    } else {
        println!(
            "the previous CA stays trusted until you run `trireme certificates rotate --finish`; replace all \
             copies of the kubeconfig before you run that command"
        );
    }
    Ok(())
}

/// Fails unless all `servers`, given by name and address, sign with the first CA of `local_bundle`. A server that has
/// missed a rotation would otherwise finish it by distributing the old CA.
async fn check_same_ca(
    servers: &[(String, String)],
    local_bundle: &str,
    tls: &rustls::ClientConfig,
) -> Result<()> {
    for (name, address) in servers {
        let bundle = ca_bundle(vec![address.clone()], tls.clone(), tcp_dialer()).await;
        let bundle = bundle.with_context(|| format!("failed to fetch the CA of {name}"))?;
        ensure!(
            certificate_sha256(&bundle)? == certificate_sha256(local_bundle)?,
            "server {name} has another CA than this server, because a rotation was interrupted or a server was reverted. \
             Nothing was changed; run `trireme certificates rotate` again before you finish"
        );
    }
    Ok(())
}
