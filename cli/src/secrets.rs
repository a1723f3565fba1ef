//! `trireme secrets`: manages encryption at rest for Secrets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use trireme_client::{Client, Error};
use trireme_daemon::Directory;
use trireme_daemon::security::secrets::root;
use trireme_proto::v1::SecretsReply;

use crate::connect::ClusterFlags;
use crate::output::Format;

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Show the current encryption key and how many Secrets it encrypts
    Status {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Format::Text)]
        output: Format,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Create a new encryption key and re-encrypt all Secrets. If this command is interrupted, the servers finish the
    /// re-encryption in the background
    Rotate {
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Print the encryption key that is needed to restore a backup saved with --without-key; run this on a server
    Key {
        /// Data directory of the server
        #[arg(long, default_value = crate::config_file::SERVER_DIRECTORY)]
        data: PathBuf,
    },
}

/// Interval between polls of the re-encryption progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn run(options: Options) -> Result<()> {
    match options.command {
        Command::Status { output, cluster } => {
            let reply = cluster
                .client()?
                .secrets()
                .await
                .map_err(explain_unimplemented)?;
            match output {
                Format::Text => println!("{}", describe(&reply)),
                Format::Json => println!("{:#}", document(&reply)),
            }
            Ok(())
        }
        Command::Rotate { cluster } => rotate(&cluster.client()?).await,
        Command::Key { data } => key(&data),
    }
}

fn key(data: &Path) -> Result<()> {
    if !data.join("server.json").exists() {
        bail!(
            "{} contains no server: set --data to a server's data directory",
            data.display()
        );
    }
    let roots = root::of(&Directory::open(data)?)?;
    println!("{}", root::lines(&roots));
    Ok(())
}

async fn rotate(client: &Client) -> Result<()> {
    client
        .rotate_secrets()
        .await
        .map_err(explain_unimplemented)?;
    let mut last_printed = String::new();
    loop {
        let reply = client.secrets().await?;
        let now = describe(&reply);
        if now != last_printed {
            println!("{now}");
            last_printed = now;
        }
        if reply.outdated == 0 {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Converts an `UNIMPLEMENTED` error into an error that asks the user to upgrade. Servers that run Trireme's first
/// release return this gRPC status code.
fn explain_unimplemented(error: Error) -> anyhow::Error {
    match error {
        error if error.is_unknown_call() => {
            anyhow!("the server runs a release that does not encrypt Secrets; upgrade it first")
        }
        other => other.into(),
    }
}

fn describe(reply: &SecretsReply) -> String {
    let SecretsReply {
        key,
        made,
        secrets,
        outdated,
        old_keys,
        ..
    } = reply;
    if *key == 0 {
        return format!(
            "{secrets} Secrets, not encrypted: encryption starts once all servers run a release that supports it; \
             see `trireme status`"
        );
    }
    let encrypted = secrets - outdated;
    let mut text =
        format!("{encrypted} of {secrets} Secrets are encrypted by key {key}, created at {made}");
    if !old_keys.is_empty() {
        let old: Vec<String> = old_keys.iter().map(u32::to_string).collect();
        text += &format!(
            "; previous keys still needed for older data: {}",
            old.join(", ")
        );
    }
    text
}

fn document(reply: &SecretsReply) -> serde_json::Value {
    json!({
        "key": reply.key,
        "made": reply.made,
        "secrets": reply.secrets,
        "outdated": reply.outdated,
        "old_keys": reply.old_keys,
        "root": reply.root,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_reencryption_progress() {
        let mut reply = SecretsReply {
            secrets: 7,
            outdated: 7,
            ..SecretsReply::default()
        };
        assert!(describe(&reply).starts_with("7 Secrets, not encrypted"));
        reply.key = 3;
        reply.outdated = 2;
        reply.made = "2026-01-31T12:00:00Z".to_owned();
        let text = "5 of 7 Secrets are encrypted by key 3, created at 2026-01-31T12:00:00Z";
        assert_eq!(describe(&reply), text);
        reply.old_keys = vec![1, 2];
        let text = format!("{text}; previous keys still needed for older data: 1, 2");
        assert_eq!(describe(&reply), text);
    }
}
