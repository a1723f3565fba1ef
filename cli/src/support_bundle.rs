//! `trireme support-bundle`: collects diagnostics from all machines into one archive.
//!
//! Of each object, only the fields in [`OBJECTS`] are included, because specs and annotations can contain secrets.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use flate2::write::GzEncoder;
use futures_util::{StreamExt, stream};
use regex::Regex;
use serde_json::Value;
use trireme_client::{Client, ListOptions};
use trireme_model::kinds::{self, Kind};

use crate::connect::ClusterFlags;
use crate::machines::{CONCURRENCY, Machine};
use crate::status::collect_status;

const OBJECTS: [(&str, &Kind, &str); 5] = [
    ("nodes", kinds::NODE, "metadata/labels spec status"),
    ("pods", kinds::POD, "spec/nodeName status"),
    ("services", kinds::SERVICE, "spec status"),
    ("claims", kinds::PERSISTENT_VOLUME_CLAIM, "spec status"),
    (
        "events",
        kinds::EVENT,
        "type reason count lastTimestamp involvedObject",
    ),
];

/// Matches join tokens, JWTs, HTTP credentials, and the user information and the query of URLs.
const SECRETS: &str = r#"tr1\.[\w.:-]+|eyJ[\w-]+\.[\w.-]+|(Bearer |Basic )[\w.+/=~-]{8,}|(://)[^/\s"@]+@|(\?)[\w-]+=[^\s"\\]*"#;

#[derive(Args, Debug)]
pub struct Options {
    /// Archive to create; it must not already exist
    #[arg(default_value = "trireme-support.tar.gz")]
    file: PathBuf,
    #[command(flatten)]
    cluster: ClusterFlags,
}

struct Bundle {
    archive: tar::Builder<GzEncoder<File>>,
    secrets: Regex,
    failures: usize,
}

impl Bundle {
    /// Adds a file, or the reason why it is missing.
    fn add(&mut self, name: &str, content: Result<String>) -> Result<()> {
        self.failures += usize::from(content.is_err());
        let (suffix, text) = content.map_or_else(
            |error| (".error", format!("{error:#}\n")),
            |text| ("", text),
        );
        let text = self.secrets.replace_all(&text, "${1}${2}${3}(redacted)");
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        Ok(self.archive.append_data(
            &mut header,
            format!("trireme-support/{name}{suffix}"),
            text.as_bytes(),
        )?)
    }
}

/// Removes the fields that can quote a container's command or output.
fn remove_messages(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove("message");
            fields.values_mut().for_each(remove_messages);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_messages),
        _ => {}
    }
}

async fn objects(client: &Client, kind: &Kind, fields: &str) -> Result<String> {
    let mut lines = String::new();
    for mut object in client.list(kind, &ListOptions::default()).await?.items {
        if kind == kinds::POD {
            remove_messages(&mut object);
        }
        let paths = ["metadata/namespace", "metadata/name"]
            .into_iter()
            .chain(fields.split(' '));
        let kept: Value = paths
            .filter_map(|it| {
                Some((
                    it.rsplit('/').next()?,
                    object.pointer_mut(&format!("/{it}"))?.take(),
                ))
            })
            .collect();
        lines += &format!("{kept}\n");
    }
    Ok(lines)
}

pub async fn run(options: Options) -> Result<()> {
    let name = options.file.display();
    ensure!(
        !options.file.exists(),
        "{name} already exists; choose a new file name"
    );

    let connection = options.cluster.connect()?;
    let client = connection.client()?;
    let status = collect_status(&client, None).await?;
    let file = tempfile::NamedTempFile::new_in(options.file.parent().unwrap_or(Path::new(".")))
        .with_context(|| format!("failed to create {name}"))?;
    let mut bundle = Bundle {
        archive: tar::Builder::new(GzEncoder::new(file.reopen()?, Default::default())),
        secrets: Regex::new(SECRETS)?,
        failures: 0,
    };
    bundle.add("status.json", Ok(serde_json::to_string_pretty(&status)?))?;
    for (name, kind, fields) in OBJECTS.iter().filter(|_| status.led) {
        bundle.add(
            &format!("{name}.jsonl"),
            objects(&client, kind, fields).await,
        )?;
    }

    let machines = Machine::all(&status);
    let parts = [
        ("process.json", "/maintenance/status"),
        ("log.txt", "/maintenance/logs"),
        ("metrics.txt", "/metrics"),
    ];
    let mut responses = stream::iter(
        machines
            .iter()
            .flat_map(|machine| parts.map(|part| (machine, part))),
    )
    .map(async |(machine, (file, path))| {
        (
            format!("{machine}/{file}"),
            machine.request(&connection, "GET", path).await,
        )
    })
    .buffer_unordered(CONCURRENCY);
    while let Some((name, response)) = responses.next().await {
        // The log arrives as a JSON string.
        bundle.add(
            &name,
            response.map(|text| serde_json::from_str(&text).unwrap_or(text)),
        )?;
    }

    bundle.archive.into_inner()?.finish()?;
    file.persist_noclobber(&options.file)?;
    println!(
        "{name}: {} servers and {} nodes",
        status.servers.len(),
        status.nodes.len()
    );
    if bundle.failures > 0 {
        println!(
            "{} items could not be collected; the .error files give the reasons",
            bundle.failures
        );
    }
    Ok(())
}
