//! `trireme member`: lists and removes Raft members.

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};

use crate::connect::ClusterFlags;
use crate::output::Format;

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the servers with their addresses and Raft roles
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Format::Text)]
        output: Format,
    },
    /// Remove a server from the cluster; its machine can then be wiped
    Remove {
        /// Name or ID of the server
        server: String,
    },
}

pub async fn run(options: Options) -> Result<()> {
    let client = options.cluster.client()?;
    let status = client.cluster_status().await?;
    let members: Vec<_> = status
        .servers
        .iter()
        .filter_map(|status| Some((status, status.server.as_ref()?)))
        .collect();
    match options.command {
        Command::List { output } => {
            let rows: Vec<Vec<String>> = members
                .iter()
                .map(|(status, server)| {
                    vec![
                        server.name.clone(),
                        server.id.to_string(),
                        server.api_address.clone(),
                        server.peer_address.clone(),
                        status.role.clone(),
                    ]
                })
                .collect();
            let headings = ["NAME", "ID", "API", "PEER", "ROLE"];
            print!("{}", output.rows(&headings, &rows));
        }
        Command::Remove { server } => {
            let (_, found) = members
                .iter()
                .find(|(_, member)| member.name == server || member.id.to_string() == server)
                .with_context(|| format!("no server has the name or ID {server:?}; `trireme member list` shows the servers"))?;
            if members.len() == 1 {
                bail!("cannot remove {server}: it is the only server in the cluster");
            }
            client.remove_server(found.id).await?;
            println!("server {} removed", found.name);
        }
    }
    Ok(())
}
