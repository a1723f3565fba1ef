//! `trireme certificates rotate`: starts and finishes a key rotation, and waits for its phases.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use clap::builder::PossibleValuesParser;
use tokio::time::Instant;
use trireme_client::Client;
use trireme_daemon::RotatedKey;
use trireme_proto::v1::rotation_status::Phase;
use trireme_proto::v1::{RotationStatus, StartRotationRequest};

use crate::connect::ClusterFlags;
use crate::credentials::explain;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the command waits for servers while nothing changes. It allows for a restart and an election.
const SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for nodes. A connected node responds within a second, or ten if it must move to another server.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of machines that a message names.
const MAX_NAMES: usize = 50;

#[derive(Args, Debug)]
pub struct Options {
    /// Keys to rotate [default: cluster-ca]
    #[arg(long = "key", value_name = "KEY", value_delimiter = ',', value_parser = PossibleValuesParser::new(RotatedKey::ALL.map(RotatedKey::name)))]
    keys: Vec<String>,
    /// Rotate all four keys
    #[arg(long, conflicts_with = "keys")]
    all: bool,
    /// Use this CA as the next cluster CA. For an intermediate CA, its chain follows in the same file
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_certificate: Option<PathBuf>,
    /// Private key of --ca-certificate
    #[arg(long, value_name = "FILE", requires = "ca_certificate")]
    ca_key: Option<PathBuf>,
    /// Replace your own CA by a generated one
    #[arg(long, conflicts_with_all = ["ca_certificate", "finish", "status"])]
    generate_ca: bool,
    /// Drop the previous keys. The certificates and tokens that they signed become invalid
    #[arg(long, conflicts_with_all = ["keys", "all", "ca_certificate"])]
    finish: bool,
    /// Finish without the nodes that are unreachable, and without waiting for pods to read their new tokens
    #[arg(long, requires = "finish")]
    now: bool,
    /// Only show the phase of the rotation, and what it waits for
    #[arg(long, conflicts_with_all = ["keys", "all", "ca_certificate", "finish"])]
    status: bool,
}

pub async fn run(options: Options, data: &Path) -> Result<()> {
    let cluster = Cluster(ClusterFlags {
        data: Some(data.to_owned()),
        ..ClusterFlags::default()
    });
    if options.status {
        println!("{}", describe(&cluster.status().await?));
        return Ok(());
    }
    match options.finish {
        true => finish(&cluster, options.now).await,
        false => start(&cluster, request(options)?).await,
    }
}

fn request(options: Options) -> Result<StartRotationRequest> {
    let read = |file: Option<PathBuf>| -> Result<String> {
        let Some(file) = file else {
            return Ok(String::new());
        };
        let text = std::fs::read_to_string(&file);
        let text = text.with_context(|| format!("failed to read {} as PEM", file.display()))?;
        if text.trim().is_empty() {
            bail!("{} is empty", file.display());
        }
        Ok(text.trim_start_matches('\u{feff}').to_owned())
    };
    let keys = match (options.all, options.keys.is_empty()) {
        (true, _) => RotatedKey::ALL.map(|key| key.to_string()).to_vec(),
        (false, true) => vec![RotatedKey::ClusterCa.to_string()],
        (false, false) => options.keys,
    };
    Ok(StartRotationRequest {
        keys,
        ca_pem: read(options.ca_certificate)?,
        ca_key_pem: read(options.ca_key)?,
        generate_ca: options.generate_ca,
    })
}

async fn start(cluster: &Cluster, request: StartRotationRequest) -> Result<()> {
    let started = cluster.client()?.start_rotation(request).await;
    let status = cluster.wait_until_issued(started.map_err(explain)?).await?;
    if status.phase() != Phase::Issue {
        println!("{}", describe(&status));
        return Ok(());
    }

    println!("all servers use the next {}", status.keys.join(", "));
    if status.keys.contains(&RotatedKey::ClusterCa.to_string()) {
        println!(
            "replace every join token, kubeconfig and etcd client certificate from before the rotation"
        );
    }
    println!("the previous keys stay valid until you run `trireme certificates rotate --finish`");
    Ok(())
}

async fn finish(cluster: &Cluster, now: bool) -> Result<()> {
    let mut status = cluster.status().await?;
    if status.phase() != Phase::None {
        println!("{}", describe(&status));
    } else {
        // This continues a rotation that release 0.3.0 has started.
        status = cluster.finish(now).await?;
    }
    if status.phase() == Phase::None {
        println!("{}", describe(&status));
        return Ok(());
    }

    status = cluster.wait_until_issued(status).await?;
    if status.phase() == Phase::Issue {
        status = cluster.wait_for_nodes(status).await?;
        if !now && !status.pending_nodes.is_empty() {
            bail!(
                "these nodes do not have the next keys: {}. Nothing was dropped. Start them or upgrade them, delete \
                 their Nodes, or add --now, after which a node without a new certificate needs a join token",
                names(&status.pending_nodes)
            );
        }
        if !now && status.pending_seconds > 0 {
            let seconds = status.pending_seconds;
            println!("waiting {seconds} s for pods to read their new service account tokens");
            tokio::time::sleep(Duration::from_secs(seconds + 1)).await;
        }
        status = cluster.finish(now).await?;
    }

    let is_done = |status: &RotationStatus| status.phase() == Phase::None;
    let status = cluster.wait_for_servers(status, is_done).await?;
    let status = cluster.wait_for_nodes(status).await?;
    println!(
        "all servers have dropped the previous {}",
        status.keys.join(", ")
    );
    if !status.removed_servers.is_empty() {
        eprintln!("warning: {}", describe_removed(&status));
    }
    if !status.pending_nodes.is_empty() {
        eprintln!(
            "warning: these nodes were not reached, and may accept the previous keys until they reach a server: {}",
            names(&status.pending_nodes)
        );
    }
    Ok(())
}

fn names(all: &[String]) -> String {
    match all.split_at_checked(MAX_NAMES) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => all.join(", "),
    }
}

fn describe_removed(status: &RotationStatus) -> String {
    format!(
        "these servers were removed after they had received the new keys: {}. Unless their disks are wiped, run `trireme \
         certificates rotate --all` again",
        names(&status.removed_servers)
    )
}

fn describe(status: &RotationStatus) -> String {
    let keys = status.keys.join(", ");
    let mut lines = vec![match status.phase() {
        Phase::None if !status.abandoned_keys.is_empty() => format!(
            "a forced recovery has abandoned a rotation, so the previous {} are still valid; start a new rotation",
            status.abandoned_keys.join(", ")
        ),
        Phase::None => "no rotation is in progress".to_owned(),
        Phase::Accept => format!("phase accept: the servers learn the next {keys}"),
        Phase::Issue => {
            format!("phase issue: the next {keys} are in use, and the previous are still valid")
        }
        Phase::Drop => format!("phase drop: the servers drop the previous {keys}"),
    }];
    if !status.pending_servers.is_empty() {
        lines.push(format!(
            "waiting for servers: {}",
            names(&status.pending_servers)
        ));
    }
    if !status.pending_nodes.is_empty() {
        lines.push(format!(
            "not confirmed by nodes: {}",
            names(&status.pending_nodes)
        ));
    }
    if status.pending_secrets > 0 {
        lines.push(format!("Secrets to re-encrypt: {}", status.pending_secrets));
    }
    if status.pending_seconds > 0 {
        lines.push(format!(
            "pods may need {} s more to read their tokens",
            status.pending_seconds
        ));
    }
    if !status.removed_servers.is_empty() {
        lines.push(describe_removed(status));
    }
    lines.join("\n")
}

struct Cluster(ClusterFlags);

impl Cluster {
    /// Reads the kubeconfig again, because the rotation replaces it.
    fn client(&self) -> Result<Client> {
        self.0.client()
    }

    async fn status(&self) -> Result<RotationStatus> {
        self.client()?.rotation().await.map_err(explain)
    }

    async fn finish(&self, now: bool) -> Result<RotationStatus> {
        self.client()?.finish_rotation(now).await.map_err(explain)
    }

    /// Polls until `is_done`, or until the status has not changed for `timeout`. Returns the last status.
    async fn poll(
        &self,
        mut status: RotationStatus,
        timeout: Duration,
        is_done: impl Fn(&RotationStatus) -> bool,
    ) -> Result<RotationStatus> {
        let mut deadline = Instant::now() + timeout;
        while !is_done(&status) {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_late = Instant::now() >= deadline;
            match self.status().await {
                Ok(next) => {
                    let countdown_only = RotationStatus {
                        pending_seconds: next.pending_seconds,
                        ..status
                    };
                    status = next;
                    if status != countdown_only {
                        deadline = Instant::now() + timeout;
                    } else if is_late {
                        break;
                    }
                }
                Err(error) if is_late => {
                    return Err(error
                        .context("the rotation continues; run this command again to follow it"));
                }
                Err(_) => {}
            }
        }
        Ok(status)
    }

    async fn wait_for_servers(
        &self,
        status: RotationStatus,
        is_done: fn(&RotationStatus) -> bool,
    ) -> Result<RotationStatus> {
        let status = self.poll(status, SERVER_TIMEOUT, is_done).await?;
        if !is_done(&status) {
            bail!(
                "{}\nThe rotation continues by itself when every server responds; check their logs, or remove a lost one \
                 with `trireme member remove`. Then run this command again",
                describe(&status)
            );
        }
        Ok(status)
    }

    async fn wait_until_issued(&self, status: RotationStatus) -> Result<RotationStatus> {
        self.wait_for_servers(status, |status| match status.phase() {
            Phase::Accept => false,
            Phase::Issue => status.pending_servers.is_empty() && status.pending_secrets == 0,
            Phase::Drop | Phase::None => true,
        })
        .await
    }

    async fn wait_for_nodes(&self, status: RotationStatus) -> Result<RotationStatus> {
        let is_done = |status: &RotationStatus| status.pending_nodes.is_empty();
        self.poll(status, NODE_TIMEOUT, is_done).await
    }
}
