//! Disaster recovery (`trireme recover`): forces a new single-member cluster after a permanent loss of quorum.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use trireme_daemon::{Identity, Survivor, check_quorum_is_lost, recover, survivor};

use crate::store::print_losses;

#[derive(Args, Debug)]
pub struct Options {
    /// Data directory of a stopped server
    #[arg(long, default_value = crate::config_file::SERVER_DIRECTORY)]
    data: PathBuf,
    /// Make this server the only member. Only use this if quorum can never be restored. Without this flag, nothing is
    /// changed
    #[arg(long, alias = "others-are-lost")]
    force_new_cluster: bool,
    /// Keep the readable part of a damaged store, and list what is lost. The damaged store is set aside. Use this only
    /// if the cluster has no intact store and no recent backup
    #[arg(long, requires = "force_new_cluster")]
    accept_data_loss: bool,
}

/// Runs `trireme recover`. Without `--force-new-cluster`, it only reports the server's revision, so that the operator
/// can choose the most up-to-date of the surviving servers.
pub async fn run(options: &Options) -> Result<()> {
    let data = options.data.display();
    if !options.force_new_cluster {
        let (identity, found) = survivor(&options.data)?;
        println!("{}", describe(&identity, &found, "all data", "plus"));
        println!(
            "Nothing was changed. If quorum can never be restored, choose the server with the highest revision, \
             back up its data directory, and run: trireme recover --data {data} --force-new-cluster"
        );
        return Ok(());
    }

    check_quorum_is_lost(&options.data).await?;
    let recovered = recover(&options.data, options.accept_data_loss)?;
    let extent = match recovered.losses.is_empty() {
        true => "all data",
        false => "part of the data",
    };
    println!(
        "{}",
        describe(
            &recovered.identity,
            &recovered.survivor,
            extent,
            "including"
        )
    );
    print_losses(&recovered.losses);
    if let Some(original) = recovered.original {
        println!("The original store is now in {}.", original.path.display());
    }
    println!(
        "This server is now the only member of its cluster: start it as before. To rejoin another server, run \
         `trireme store set-aside` on it, and start it with --join; `trireme token create --for server` prints a token."
    );
    Ok(())
}

/// Describes a server's data. `relation` says whether the revision includes the log entries that were not applied.
fn describe(identity: &Identity, found: &Survivor, extent: &str, relation: &str) -> String {
    let members: Vec<&str> = found.members.values().map(|member| &*member.name).collect();
    let unapplied = match found.unapplied {
        0 => String::new(),
        entries => {
            format!(", {relation} {entries} log entries that may never have been acknowledged")
        }
    };
    format!(
        "server {} (cluster members: {}) has {extent} up to revision {}{unapplied}",
        identity.name,
        members.join(", "),
        found.revision,
    )
}
