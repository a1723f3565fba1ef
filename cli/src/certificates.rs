//! `trireme certificates`: lists certificates with their renewal and expiry dates.

pub mod etcd_client;
mod rotation;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use trireme_identity::{Validity, subject_common_name};

use crate::local_cluster::state::State;
use crate::output::Format;

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    action: Option<Action>,
    /// Data directory of a server, a node or `trireme up`
    #[arg(long, global = true, default_value = crate::config_file::SERVER_DIRECTORY)]
    data: PathBuf,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Rotate the cluster CA or the other keys of the cluster; run this on a server
    Rotate(rotation::Options),
    /// Issue a client certificate for the etcd API. It gives no access to the Kubernetes API.
    Etcd(etcd_client::Options),
}

const DAY: Duration = Duration::from_secs(24 * 3600);

pub async fn run(options: Options) -> Result<()> {
    match options.action {
        Some(Action::Rotate(rotation)) => return rotation::run(rotation, &options.data).await,
        Some(Action::Etcd(client)) => return etcd_client::run(client, &options.data).await,
        None => {}
    }
    let directories = match State::load(&options.data)? {
        Some(state) => state
            .machines
            .into_iter()
            .map(|machine| machine.data)
            .collect(),
        None => vec![options.data.clone()],
    };
    let mut rows = Vec::new();
    for data in directories {
        rows.extend(certificate_rows(&data)?);
    }
    if rows.is_empty() {
        bail!(
            "no certificates found in {}; set --data to the data directory of a server or node",
            options.data.display()
        );
    }
    let headings = ["CERTIFICATE", "OF", "RENEWED", "ENDS", "DAYS LEFT"];
    print!("{}", options.output.rows(&headings, &rows));
    Ok(())
}

fn certificate_rows(data: &Path) -> Result<Vec<Vec<String>>> {
    let directory = data.join("tls");
    let Ok(entries) = std::fs::read_dir(&directory) else {
        return Ok(Vec::new());
    };
    let mut files: Vec<PathBuf> = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_>>()?;
    files.retain(|file| {
        let name = file.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.ends_with(".pem") && !name.ends_with("-key.pem"))
    });
    files.sort();

    let row = |file: &PathBuf| -> Result<Vec<String>> {
        let pem = std::fs::read_to_string(file)?;
        let validity = Validity::of(&pem)?;
        let remaining = validity
            .ends
            .duration_since(SystemTime::now())
            .unwrap_or_default();
        let is_root = file
            .file_stem()
            .is_some_and(|name| name == "ca" || name == "peer-ca");
        Ok(vec![
            file.display().to_string(),
            subject_common_name(&pem)?,
            // Root certificates are not renewed.
            if is_root {
                "-".to_owned()
            } else {
                date(validity.renewal_time())?
            },
            date(validity.ends)?,
            (remaining.as_secs() / DAY.as_secs()).to_string(),
        ])
    };

    let rows = files
        .iter()
        .map(|file| row(file).with_context(|| file.display().to_string()));
    rows.collect()
}

fn date(at: SystemTime) -> Result<String> {
    Ok(Timestamp::try_from(at)?
        .strftime("%Y-%m-%d %H:%M UTC")
        .to_string())
}
