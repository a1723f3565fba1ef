//! `trireme up --etcd`: enables the etcd API, and prepares a client for it.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result};

use crate::certificates::etcd_client;
use crate::etcd::DEFAULT_PORT;
use crate::local_cluster::kubeconfig::chown_to_sudo_user;
use crate::local_cluster::process::ProcessId;
use crate::local_cluster::state::{ETCD_CLIENT_FILES, State};

/// This user keeps its access after `etcdctl auth enable`.
const USER: &str = "root";

/// Enables the API for the servers that start from now on. Returns a warning if some are already running without it.
pub fn enable(state: &mut State) -> Result<Option<String>> {
    let port = match std::env::var("TRIREME_ETCD_PORT") {
        Ok(port) => port.parse().context("invalid TRIREME_ETCD_PORT")?,
        Err(_) => state.etcd_port.unwrap_or(DEFAULT_PORT),
    };
    let previous = state.etcd_port.replace(port);

    let running: Vec<_> = state
        .servers()
        .filter(|server| server.process.is_some_and(ProcessId::is_alive))
        .map(|server| server.name.as_str())
        .collect();
    if previous == Some(port) || running.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "--etcd does not affect running servers; to apply it, stop {} and run `trireme up` again",
        running.join(", ")
    )))
}

/// Writes a client certificate into the data directory, and returns an `etcdctl` command that uses it.
pub fn prepare_client(data: &Path, state: &State, port: u16) -> Result<String> {
    let files = ETCD_CLIENT_FILES.map(|name| data.join(name));
    let contents = etcd_client::issue(data, USER, etcd_client::DEFAULT_DAYS)?;
    for (file, pem) in files.iter().zip(contents) {
        trireme_atomic_file::replace(file, pem.as_bytes())
            .with_context(|| format!("failed to write {}", file.display()))?;
        chown_to_sudo_user(file)?;
    }

    let endpoints: Vec<_> = state
        .servers()
        .map(|server| format!("https://{}", SocketAddr::new(server.address, port)))
        .collect();
    let endpoints = shell_word(&endpoints.join(","));
    let [ca, certificate, key] = files.map(|file| shell_word(&file.to_string_lossy()));
    Ok(format!(
        "etcdctl --endpoints {endpoints} --cacert {ca} --cert {certificate} --key {key} endpoint health"
    ))
}

/// Quotes `text` if a shell would not read it as one literal word.
fn shell_word(text: &str) -> String {
    let is_literal =
        |character: char| character.is_ascii_alphanumeric() || "/:,._-".contains(character);
    if text.chars().all(is_literal) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
