//! `trireme backup`: saves, verifies and restores backups of the cluster state.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, Subcommand};
use tokio::runtime::Handle;
use trireme_client::Error;
use trireme_server::backup::{Backup, Header, Restore, restore};

use crate::connect::ClusterFlags;
use crate::output::format_megabytes;
use crate::server::host_name;

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Save the entire cluster state, including Secrets, to a new file
    Save {
        /// File to write the backup to; it must not already exist
        file: PathBuf,
        /// Omit the encryption key for Secrets. Restoring then requires the key that `trireme secrets key` prints
        #[arg(long)]
        without_key: bool,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Check the integrity of a backup and print its revision, origin and size
    Verify {
        /// Backup file to check
        file: PathBuf,
    },
    /// Restore a backup as the first server of a new cluster
    Restore {
        /// Backup file to restore
        file: PathBuf,
        /// Data directory of the new server; must be empty or not exist
        #[arg(long, default_value = "/var/lib/trireme/server")]
        data: PathBuf,
        /// Name of the new server [default: the hostname]
        #[arg(long)]
        name: Option<String>,
        /// IP address at which other machines reach the new server
        #[arg(long)]
        address: IpAddr,
        /// Port for the Kubernetes and gRPC APIs
        #[arg(long, default_value_t = 6443)]
        api_port: u16,
        /// Port for Raft traffic between servers
        #[arg(long, default_value_t = 6444)]
        peer_port: u16,
        /// File with the encryption key for Secrets, for a backup saved with --without-key
        #[arg(long)]
        secrets_key: Option<PathBuf>,
    },
}

pub async fn run(options: Options) -> Result<()> {
    match options.command {
        Command::Save {
            file,
            without_key,
            cluster,
        } => save(&file, without_key, &cluster).await,
        Command::Verify { file } => {
            println!("{} is valid: {}", file.display(), read(&file)?);
            Ok(())
        }
        Command::Restore {
            file,
            data,
            name,
            address,
            api_port,
            peer_port,
            secrets_key,
        } => {
            let name = name.map_or_else(host_name, Ok)?;
            let header = restore(&Restore {
                file,
                data: data.clone(),
                name,
                address,
                api_port,
                peer_port,
                secrets_key,
            })?;
            let data = data.display();
            println!(
                "restored {} as the first server of a new cluster: {}\nStart the server with `trireme server \
                 --data {data}`. Other servers and nodes join with an empty data directory and the token that \
                 `trireme token --data {data}` prints.",
                data,
                describe(&header)
            );
            Ok(())
        }
    }
}

async fn save(file: &Path, without_key: bool, cluster: &ClusterFlags) -> Result<()> {
    if file.exists() {
        bail!(
            "{} already exists; choose a new file name for the backup",
            file.display()
        );
    }
    let mut parts = cluster
        .client()?
        .backup(without_key)
        .await
        .map_err(|error| match error {
            Error::Protocol { code, .. } if code as i32 == UNIMPLEMENTED => {
                anyhow!("the server runs a release that does not support backups; upgrade it first")
            }
            other => other.into(),
        })?;
    let runtime = Handle::current();
    let path = file.to_owned();
    let writing = tokio::task::spawn_blocking(move || {
        trireme_atomic_file::replace_with(&path, |out| {
            while let Some(part) = runtime.block_on(parts.next()).map_err(io::Error::other)? {
                out.write_all(&part)?;
            }
            Ok(())
        })
    });
    let written = writing.await?;
    written.with_context(|| format!("failed to write {}", file.display()))?;
    match read(file) {
        Ok(description) => {
            println!("{}: {description}", file.display());
            Ok(())
        }
        Err(error) => {
            std::fs::remove_file(file).ok();
            Err(error)
        }
    }
}

/// The gRPC status code `UNIMPLEMENTED`.
pub const UNIMPLEMENTED: i32 = 12;

/// Reads the entire backup file to verify it. Returns a one-line summary with the backup's revision, origin, record
/// count and size.
fn read(file: &Path) -> Result<String> {
    let read = || -> io::Result<String> {
        let backup = Backup::open(file)?;
        let description = describe(&backup.header);
        let size = format_megabytes(backup.file_bytes);
        let mut records = 0;
        for pair in backup.pairs()? {
            pair?;
            records += 1;
        }
        Ok(format!("{description}; {records} records in {size}"))
    };
    read().with_context(|| format!("failed to read {}", file.display()))
}

fn describe(header: &Header) -> String {
    let Header {
        revision,
        taken,
        server,
        ..
    } = header;
    format!("revision {revision}, written by {server} at {taken}")
}
