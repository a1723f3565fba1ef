//! `trireme backup`.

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
    /// Write everything that the cluster has stored into a new file: Secrets, too
    Save {
        /// File to write; must not exist
        file: PathBuf,
        /// Leave out the key that opens the Secrets in it, which `trireme secrets key` prints
        #[arg(long)]
        without_key: bool,
        #[command(flatten)]
        place: ClusterFlags,
    },
    /// Read a backup from end to end, and say what it is of
    Verify {
        /// Backup file to check
        file: PathBuf,
    },
    /// Make the first server of a new cluster that begins with a backup's state
    Restore {
        /// Backup file to restore
        file: PathBuf,
        /// The new server's data directory; absent or empty
        #[arg(long, default_value = "/var/lib/trireme/server")]
        data: PathBuf,
        /// Its name; the machine's host name where not given
        #[arg(long)]
        name: Option<String>,
        /// The address that other machines reach it at
        #[arg(long)]
        address: IpAddr,
        /// Port for the Kubernetes and gRPC APIs
        #[arg(long, default_value_t = 6443)]
        api_port: u16,
        /// For Raft between servers
        #[arg(long, default_value_t = 6444)]
        peer_port: u16,
        /// A file with the key of its Secrets, where it was written without
        #[arg(long)]
        secrets_key: Option<PathBuf>,
    },
}

pub async fn run(options: Options) -> Result<()> {
    match options.command {
        Command::Save {
            file,
            without_key,
            place,
        } => save(&file, without_key, &place).await,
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
                "restored {} as the first server of a new cluster: {}\nStart it with `trireme server --data \
                 {data}`. Other servers and nodes join with an empty data directory and the token that `trireme \
                 token --data {data}` prints.",
                data,
                describe(&header)
            );
            Ok(())
        }
    }
}

async fn save(file: &Path, without_key: bool, place: &ClusterFlags) -> Result<()> {
    if file.exists() {
        bail!(
            "{} already exists; choose a new file name for the backup",
            file.display()
        );
    }
    let mut parts = place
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

/// gRPC's number for what a server does not know.
pub const UNIMPLEMENTED: i32 = 12;

/// Reads all of it, and says what it is.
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
