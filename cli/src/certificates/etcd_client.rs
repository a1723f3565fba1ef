//! `trireme certificates etcd`: issues a client certificate for the etcd API.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use trireme_daemon::{Directory, ETCD_USER_PREFIX, revocation_list};
use trireme_identity::{CertificateAuthority, Subject, TrustStore};

use crate::connect::ClusterFlags;
use crate::credentials::explain;
use crate::local_cluster::state::State;

/// The default lifetime of a certificate.
pub const DEFAULT_DAYS: u32 = 365;
/// The command works without a running cluster, so it does not wait long for one.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args, Debug)]
pub struct Options {
    /// The etcd user as whom the client acts once etcd's authentication is enabled.
    user: String,
    /// Directory for ca.pem, USER.pem and USER-key.pem.
    #[arg(long, default_value = ".")]
    directory: PathBuf,
    /// Lifetime of the certificate.
    #[arg(long, default_value_t = DEFAULT_DAYS, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

/// Issues the certificate with the CA in `data`, and prints the paths of the files that it writes.
pub async fn run(options: Options, data: &Path) -> Result<()> {
    let Options {
        user,
        directory,
        days,
    } = options;
    validate_user(&user)?;

    let [ca, certificate, key] = issue(data, &user, days)?;
    ensure!(
        !directory.join("ca-key.pem").exists(),
        "{} holds a CA; choose another --directory",
        directory.display()
    );

    write_pem(&directory, "ca", &ca)?;
    write_pem(&directory, &user, &certificate)?;
    write_pem(&directory, &format!("{user}-key"), &key)?;

    if let Err(error) = record(data, certificate).await {
        eprintln!("warning: `trireme credentials list` will not show the certificate: {error:#}");
    }
    Ok(())
}

async fn record(data: &Path, certificate_pem: String) -> Result<()> {
    let flags = ClusterFlags {
        data: Some(data.to_owned()),
        ..ClusterFlags::default()
    };
    let client = flags.client()?;
    let recording = client.record_certificate(certificate_pem);
    let recorded = tokio::time::timeout(RECORD_TIMEOUT, recording).await;
    recorded.context("no server responds")?.map_err(explain)
}

/// Issues a certificate with the CA in `data`. Returns the CA bundle, the certificate and its key, as PEM.
pub fn issue(data: &Path, user: &str, days: u32) -> Result<[String; 3]> {
    let ca = load_ca(data)?.with_lifetime(super::DAY * days);
    let issued = ca.issue(&Subject {
        common_name: format!("{ETCD_USER_PREFIX}{user}"),
        ..Subject::default()
    })?;
    Ok([
        ca.certificate_pem().to_owned(),
        issued.certificate_pem,
        issued.key_pem,
    ])
}

/// The user becomes part of file names, so it must be safe in a path and must not collide with the other files.
fn validate_user(user: &str) -> Result<()> {
    let is_allowed = |character: char| character.is_alphanumeric() || "-_.@:".contains(character);
    let is_plain = user.starts_with(char::is_alphanumeric) && user.chars().all(is_allowed);
    ensure!(
        is_plain && user != "ca" && !user.ends_with("-key"),
        "invalid user {user:?}: use letters, digits and -_.@:, but neither \"ca\" nor the suffix \"-key\""
    );
    Ok(())
}

/// Loads the cluster CA from the data directory of a server, or from the first server of a `trireme up` cluster.
fn load_ca(data: &Path) -> Result<CertificateAuthority> {
    let first_server = State::load(data)?.and_then(|state| state.machines.into_iter().next());
    let server = first_server.map_or(data.to_owned(), |server| server.data);
    let directory = Directory::at(&server);
    let credential = directory.credential("ca")?.with_context(|| {
        format!(
            "failed to read ca.pem and ca-key.pem in {}; set --data to the data directory of a server",
            directory.path("tls").display()
        )
    })?;

    let trust = TrustStore::of(&credential.certificate_pem)?;
    revocation_list::load_file(&directory, revocation_list::FILE, &trust);
    let ca = CertificateAuthority::from_pem(&credential.certificate_pem, &credential.key_pem)?;
    Ok(ca.with_epochs_of(trust))
}

fn write_pem(directory: &Path, name: &str, pem: &str) -> Result<()> {
    let file = directory.join(format!("{name}.pem"));
    std::fs::create_dir_all(directory)
        .and_then(|()| trireme_atomic_file::replace(&file, pem.as_bytes()))
        .with_context(|| format!("failed to write {}", file.display()))?;
    println!("{}", file.display());
    Ok(())
}
