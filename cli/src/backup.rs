//! `trireme backup`: saves, verifies and restores backups of the cluster state.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, Subcommand};
use tempfile::NamedTempFile;
use tokio::runtime::Handle;
use trireme_daemon::backup::{Backup, Bucket, Header, Restore, restore};

use crate::connect::ClusterFlags;
use crate::host::host_name;
use crate::output::{Format, format_megabytes};
use crate::s3::S3Flags;

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the backups in an S3 bucket
    List {
        #[command(flatten)]
        s3: S3Flags,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Format::Text)]
        output: Format,
    },
    /// Save the entire cluster state, including Secrets, to a new file
    Save {
        /// File to write the backup to; it must not already exist
        file: PathBuf,
        #[command(flatten)]
        location: Location,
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
        #[command(flatten)]
        location: Location,
    },
    /// Restore a backup as the first server of a new cluster
    Restore {
        /// Backup file to restore
        file: PathBuf,
        #[command(flatten)]
        location: Location,
        /// Data directory of the new server; must be empty or not exist
        #[arg(long, default_value = crate::config_file::SERVER_DIRECTORY)]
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

/// Whether a backup is a local file or an object in a bucket.
#[derive(Args, Debug)]
struct Location {
    /// Treat FILE as the name of an object in the S3 bucket
    #[arg(long = "s3")]
    is_remote: bool,
    #[command(flatten)]
    s3: S3Flags,
}

fn require_bucket(flags: S3Flags) -> Result<Bucket> {
    flags
        .bucket()?
        .context("set --s3-bucket, or s3-bucket in the configuration file")
}

/// A backup that can be read from the local disk.
enum LocalBackup {
    File(PathBuf),
    /// A copy of an object in the bucket, which is deleted when it is dropped.
    Downloaded(NamedTempFile),
}

impl LocalBackup {
    fn path(&self) -> &Path {
        match self {
            LocalBackup::File(path) => path,
            LocalBackup::Downloaded(copy) => copy.path(),
        }
    }
}

impl Location {
    /// Returns the bucket, or `None` if the backup is a local file.
    fn bucket(self) -> Result<Option<Bucket>> {
        if self.is_remote {
            return require_bucket(self.s3).map(Some);
        }
        if let Some(flag) = self.s3.explicit_settings().first() {
            bail!("{flag} has no effect on a local file; add --s3 to use a bucket");
        }
        Ok(None)
    }

    /// Downloads the backup `file` if it is in the bucket.
    async fn fetch(self, file: &Path) -> Result<LocalBackup> {
        let Some(bucket) = self.bucket()? else {
            return Ok(LocalBackup::File(file.to_owned()));
        };

        let name = file.to_string_lossy();
        let copy = NamedTempFile::new()?;
        bucket.download(&name, copy.path()).await?;
        // Later errors would name the temporary file instead of the object.
        Backup::open(copy.path())
            .with_context(|| format!("the download of {name} is not a usable backup"))?;
        Ok(LocalBackup::Downloaded(copy))
    }
}

pub async fn run(options: Options) -> Result<()> {
    match options.command {
        Command::Save {
            file,
            without_key,
            cluster,
            location,
        } => {
            let description = if let Some(bucket) = location.bucket()? {
                save_to_bucket(&bucket, &file.to_string_lossy(), without_key, &cluster).await?
            } else {
                save_to_file(&file, without_key, &cluster).await?
            };
            println!("{}: {description}", file.display());
            Ok(())
        }
        Command::List { s3, output } => list(&require_bucket(s3)?, output).await,
        Command::Verify { file, location } => {
            let backup = location.fetch(&file).await?;
            println!("{} is valid: {}", file.display(), verify(backup.path())?);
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
            location,
        } => {
            let backup = location.fetch(&file).await?;
            let name = name.map_or_else(host_name, Ok)?;
            let header = restore(&Restore {
                file: backup.path().to_owned(),
                data: data.clone(),
                name: name.clone(),
                address,
                api_port,
                peer_port,
                secrets_key,
            })?;

            let data = data.display();
            println!(
                "restored {} as the first server of a new cluster: {}\nStart the server with `trireme server \
                 --data {data} --name {name}`. Other servers and nodes join with an empty data directory and the \
                 token that `trireme token --data {data}` prints.",
                data,
                describe(&header)
            );
            Ok(())
        }
    }
}

async fn list(bucket: &Bucket, output: Format) -> Result<()> {
    let mut rows = Vec::new();
    for object in bucket.list("").await? {
        let size = format_megabytes(object.size_bytes);
        rows.push(vec![object.name, size, object.modified]);
    }
    print!("{}", output.rows(&["NAME", "SIZE", "UPLOADED"], &rows));
    Ok(())
}

/// Saves a backup to a temporary file, uploads it and verifies the upload. Returns its description.
async fn save_to_bucket(
    bucket: &Bucket,
    name: &str,
    without_key: bool,
    cluster: &ClusterFlags,
) -> Result<String> {
    if name
        .split('/')
        .any(|segment| matches!(segment, "" | "." | ".."))
    {
        bail!("{name:?} is not a valid object name; use one such as before-upgrade.backup");
    }
    let with_same_prefix = bucket.list(name).await?;
    if with_same_prefix.iter().any(|object| object.name == name) {
        bail!("{name} already exists; choose a new name for the backup");
    }

    let directory = tempfile::tempdir()?;
    let file = directory.path().join("backup");
    let description = save_to_file(&file, without_key, cluster).await?;
    bucket.upload(&file, name).await?;
    Ok(description)
}

/// Saves and verifies a backup, and returns its description.
async fn save_to_file(file: &Path, without_key: bool, cluster: &ClusterFlags) -> Result<String> {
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
            error if error.is_unknown_call() => {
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
    verify(file).inspect_err(|_| _ = std::fs::remove_file(file))
}

/// Reads the entire backup file to verify it. Returns a one-line summary with the backup's revision, origin, record
/// count and size.
fn verify(file: &Path) -> Result<String> {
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
