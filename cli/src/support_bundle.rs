//! `trireme support-bundle`: collects diagnostics from all machines into one archive.
//!
//! Of each object, only the fields in [`OBJECT_FILES`] are included, because specs and annotations can contain secrets.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use flate2::write::GzEncoder;
use futures_util::{StreamExt, stream};
use http::Method;
use regex::Regex;
use serde_json::{Map, Value};
use trireme_client::{Client, ListOptions};
use trireme_model::kinds::{self, Kind};

use crate::connect::{ClusterFlags, Connection};
use crate::machines::{CONCURRENCY, Machine};
use crate::status::{Status, collect_status};

/// A file of the bundle that has one line for each object of a kind.
struct ObjectFile {
    name: &'static str,
    kind: &'static Kind,
    /// The fields to include in addition to [`IDENTIFYING_FIELDS`], as JSON pointers.
    fields: &'static [&'static str],
}

const IDENTIFYING_FIELDS: [&str; 2] = ["/metadata/namespace", "/metadata/name"];
const OBJECT_FILES: [ObjectFile; 5] = [
    ObjectFile {
        name: "nodes.jsonl",
        kind: kinds::NODE,
        fields: &["/metadata/labels", "/spec", "/status"],
    },
    ObjectFile {
        name: "pods.jsonl",
        kind: kinds::POD,
        fields: &["/spec/nodeName", "/status"],
    },
    ObjectFile {
        name: "services.jsonl",
        kind: kinds::SERVICE,
        fields: &["/spec", "/status"],
    },
    ObjectFile {
        name: "claims.jsonl",
        kind: kinds::PERSISTENT_VOLUME_CLAIM,
        fields: &["/spec", "/status"],
    },
    ObjectFile {
        name: "events.jsonl",
        kind: kinds::EVENT,
        fields: &[
            "/type",
            "/reason",
            "/count",
            "/lastTimestamp",
            "/involvedObject",
        ],
    },
];

/// A file of the bundle that is fetched from each server and node.
struct MachineFile {
    name: &'static str,
    url_path: &'static str,
}

const MACHINE_FILES: [MachineFile; 3] = [
    MachineFile {
        name: "process.json",
        url_path: "/maintenance/status",
    },
    MachineFile {
        name: "log.txt",
        url_path: "/maintenance/logs",
    },
    MachineFile {
        name: "metrics.txt",
        url_path: "/metrics",
    },
];

/// Matches join tokens, JWTs, HTTP credentials, and the user information and the query of URLs.
const SECRETS: &str = r#"tr1\.[\w.:-]+|eyJ[\w-]+\.[\w.-]+|(Bearer |Basic )[\w.+/=~-]{8,}|(://)[^/\s"@]+@|(\?)[\w-]+=[^\s"\\]*"#;
/// The replacement for a match of [`SECRETS`]. It keeps the captured prefixes, which show what was removed.
const REDACTION: &str = "${1}${2}${3}(redacted)";

#[derive(Args, Debug)]
pub struct Options {
    /// Archive to create; it must not already exist
    #[arg(default_value = "trireme-support.tar.gz")]
    file: PathBuf,
    #[command(flatten)]
    cluster: ClusterFlags,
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

    let directory = options.file.parent().unwrap_or(Path::new("."));
    let file = tempfile::NamedTempFile::new_in(directory)
        .with_context(|| format!("failed to create {name}"))?;
    let mut bundle = Bundle::new(file.reopen()?)?;

    bundle.add_file("status.json", &serde_json::to_string_pretty(&status)?)?;
    // Without a leader, objects cannot be listed.
    if status.led {
        for file in &OBJECT_FILES {
            bundle.add_result(file.name, list_objects(&client, file).await)?;
        }
    }
    add_machine_files(&mut bundle, &connection, &status).await?;

    let failures = bundle.failures;
    bundle.finish()?;
    file.persist_noclobber(&options.file)?;

    println!(
        "{name}: {} servers and {} nodes",
        status.servers.len(),
        status.nodes.len()
    );
    if failures > 0 {
        println!("{failures} items could not be collected; the .error files give the reasons");
    }
    Ok(())
}

/// The archive that is being written. Secrets are redacted from everything that is added.
struct Bundle {
    archive: tar::Builder<GzEncoder<File>>,
    secrets: Regex,
    /// The number of files that could not be collected.
    failures: usize,
}

impl Bundle {
    fn new(file: File) -> Result<Bundle> {
        Ok(Bundle {
            archive: tar::Builder::new(GzEncoder::new(file, Default::default())),
            secrets: Regex::new(SECRETS)?,
            failures: 0,
        })
    }

    /// Adds the file `name`, or the file `NAME.error` with the reason why it is missing.
    fn add_result(&mut self, name: &str, content: Result<String>) -> Result<()> {
        match content {
            Ok(text) => self.add_file(name, &text),
            Err(error) => {
                self.failures += 1;
                self.add_file(&format!("{name}.error"), &format!("{error:#}\n"))
            }
        }
    }

    fn add_file(&mut self, name: &str, text: &str) -> Result<()> {
        let text = self.secrets.replace_all(text, REDACTION);

        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());

        let path = format!("trireme-support/{name}");
        self.archive
            .append_data(&mut header, path, text.as_bytes())?;
        Ok(())
    }

    fn finish(self) -> Result<()> {
        self.archive.into_inner()?.finish()?;
        Ok(())
    }
}

/// Returns the content of an object file.
async fn list_objects(client: &Client, file: &ObjectFile) -> Result<String> {
    let mut lines = String::new();
    for mut object in client.list(file.kind, &ListOptions::default()).await?.items {
        if file.kind == kinds::POD {
            remove_messages(&mut object);
        }
        lines += &format!("{}\n", select_fields(object, file.fields));
    }
    Ok(lines)
}

/// Returns a flat object with the identifying fields and `pointers`, each under the last segment of its pointer.
fn select_fields(mut object: Value, pointers: &[&str]) -> Value {
    let mut selected = Map::new();
    for pointer in IDENTIFYING_FIELDS.iter().chain(pointers) {
        if let Some((_, name)) = pointer.rsplit_once('/')
            && let Some(value) = object.pointer_mut(pointer)
        {
            selected.insert(name.to_owned(), value.take());
        }
    }
    Value::Object(selected)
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

async fn add_machine_files(
    bundle: &mut Bundle,
    connection: &Connection,
    status: &Status,
) -> Result<()> {
    let machines = Machine::all(status);
    let requests = machines
        .iter()
        .flat_map(|machine| MACHINE_FILES.map(|file| (machine, file)));
    let mut responses = stream::iter(requests)
        .map(async |(machine, file)| {
            let name = format!("{machine}/{}", file.name);
            (name, fetch(connection, machine, file.url_path).await)
        })
        .buffer_unordered(CONCURRENCY);

    while let Some((name, content)) = responses.next().await {
        bundle.add_result(&name, content)?;
    }
    Ok(())
}

async fn fetch(connection: &Connection, machine: &Machine, path: &str) -> Result<String> {
    let body = machine.request(connection, Method::GET, path).await?;
    // The log arrives as a JSON string.
    Ok(serde_json::from_str(&body).unwrap_or(body))
}
