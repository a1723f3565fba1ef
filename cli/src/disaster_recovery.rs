//! Disaster recovery (`trireme recover`): forces a new single-member cluster after a permanent loss of quorum.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use trireme_daemon::{recover, survivor};

#[derive(Args, Debug)]
pub struct Options {
    /// Data directory of a stopped server
    #[arg(long, default_value = "/var/lib/trireme/server")]
    data: PathBuf,
    /// Make this server the only member. Only use this if quorum can never be restored. Without this flag, nothing is
    /// changed
    #[arg(long, alias = "others-are-lost")]
    force_new_cluster: bool,
    /// Use the store even if its write-ahead log is damaged, discarding all writes from the first damaged record
    /// onward. Use this only if the cluster has no intact store and no recent backup
    #[arg(long, requires = "force_new_cluster")]
    accept_data_loss: bool,
}

/// Runs `trireme recover`. Without `--force-new-cluster`, it only reports the server's revision, so that the operator
/// can choose the most up-to-date of the surviving servers.
pub fn run(options: &Options) -> Result<()> {
    let data = options.data.display();
    let (identity, found) = match options.force_new_cluster {
        true => recover(&options.data, options.accept_data_loss)?,
        false => survivor(&options.data)?,
    };
    let members: Vec<&str> = found.members.values().map(|member| &*member.name).collect();
    let unapplied = match found.unapplied {
        0 => String::new(),
        entries => {
            format!(", plus {entries} later log entries that may never have been acknowledged")
        }
    };
    println!(
        "server {} (cluster members: {}) has all data up to revision {}{unapplied}",
        identity.name,
        members.join(", "),
        found.revision,
    );
    if options.force_new_cluster {
        println!(
            "This server is now the only member of its cluster: start it as before. Rejoin the other servers with \
             empty data directories and --join; `trireme token --data {data}` prints the token."
        );
    } else {
        println!(
            "Nothing was changed. If quorum can never be restored, choose the server with the highest revision, \
             back up its data directory, and run: trireme recover --data {data} --force-new-cluster"
        );
    }
    Ok(())
}
