//! `trireme certificates etcd`: issues a client certificate for the etcd API.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use trireme_daemon::ETCD_USER_PREFIX;
use trireme_identity::{CertificateAuthority, Subject};

use crate::up::state::State;

#[derive(Args, Debug)]
pub struct Options {
    /// The etcd user as whom the client acts once etcd's authentication is enabled.
    user: String,
    /// Directory for ca.pem, USER.pem and USER-key.pem.
    #[arg(long, default_value = ".")]
    directory: PathBuf,
    /// Lifetime of the certificate.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

pub fn run(
    Options {
        user,
        directory,
        days,
    }: Options,
    data: &Path,
) -> Result<()> {
    let is_plain = user.starts_with(char::is_alphanumeric)
        && user
            .chars()
            .all(|it| it.is_alphanumeric() || "-_.@:".contains(it));
    ensure!(
        is_plain && user != "ca" && !user.ends_with("-key"),
        "invalid user {user:?}: use letters, digits and -_.@:, but neither \"ca\" nor the suffix \"-key\""
    );

    let first = State::load(data)?.and_then(|it| it.machines.into_iter().next());
    let tls = first.as_ref().map_or(data, |it| &it.data).join("tls");
    let read = |name| {
        std::fs::read_to_string(tls.join(name)).with_context(|| {
            format!(
                "failed to read {name} in {}; set --data to the data directory of a server",
                tls.display()
            )
        })
    };
    let ca = CertificateAuthority::from_pem(&read("ca.pem")?, &read("ca-key.pem")?)?
        .with_lifetime(super::DAY * days);
    ensure!(
        !directory.join("ca-key.pem").exists(),
        "{} holds a CA; choose another --directory",
        directory.display()
    );

    let issued = ca.issue(&Subject {
        common_name: format!("{ETCD_USER_PREFIX}{user}"),
        ..Subject::default()
    })?;
    for (name, text) in [
        ("ca", ca.certificate_pem()),
        (&user, &issued.certificate_pem),
        (&format!("{user}-key"), &issued.key_pem),
    ] {
        let file = directory.join(format!("{name}.pem"));
        std::fs::create_dir_all(&directory)
            .and_then(|()| trireme_atomic_file::replace(&file, text.as_bytes()))
            .with_context(|| format!("failed to write {}", file.display()))?;
        println!("{}", file.display());
    }
    Ok(())
}
