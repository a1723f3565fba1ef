//! A `trireme up` cluster that lives for the duration of the benchmark.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use tempfile::TempDir;
use trireme_client::Client;

use crate::control_plane;
use crate::mesh::sibling_binary;

/// API port of every server. Each server has its own network namespace.
const API_PORT: u16 = 6443;

pub struct Cluster {
    pub client: Client,
    /// PID of each server.
    pub servers: Vec<u32>,
    pub nodes: Vec<Node>,
    _up: ClusterGuard,
}

pub struct Node {
    pub name: String,
    /// Address at which the host reaches the node.
    pub address: Ipv4Addr,
    pub data: PathBuf,
    /// PID of the node agent.
    pub agent: u32,
}

/// Guard that runs `trireme down` when dropped.
struct ClusterGuard {
    program: PathBuf,
    data: PathBuf,
    /// The cluster's temporary directory. This field is declared last, so that the directory is removed only after the
    /// other fields are dropped.
    _directory: TempDir,
}

impl Drop for ClusterGuard {
    fn drop(&mut self) {
        let down = trireme(&self.program, "down", &self.data).status();
        if !down.is_ok_and(|status| status.success()) {
            let data = self.data.display();
            eprintln!(
                "bench: failed to stop the cluster; run `trireme down --data {data}` to clean up"
            );
        }
    }
}

fn trireme(program: &Path, command: &str, data: &Path) -> Command {
    let mut trireme = Command::new(program);
    trireme.arg(command).arg("--data").arg(data);
    trireme.stdin(Stdio::null()).stdout(Stdio::null());
    trireme
}

impl Cluster {
    pub async fn up(servers: u8, nodes: u8) -> anyhow::Result<Cluster> {
        let directory = tempfile::Builder::new()
            .prefix("bench-node-")
            .tempdir_in("/var/tmp")?;
        let up = ClusterGuard {
            program: sibling_binary("trireme")?,
            data: directory.path().join("up"),
            _directory: directory,
        };
        let mut command = trireme(&up.program, "up", &up.data);
        command.args(["--no-sample", "--nodes", &nodes.to_string()]);
        command.args(["--servers", &servers.to_string()]);
        let status = tokio::process::Command::from(command).status().await?;
        ensure!(status.success(), "trireme up failed: {status}");

        let file = up.data.join("up.json");
        let state: Value = serde_json::from_slice(&std::fs::read(file)?)?;
        let machines = state["machines"]
            .as_array()
            .context("up.json lists no machines")?;
        let of_role = |role: &'static str| machines.iter().filter(move |it| it["role"] == role);
        let servers =
            of_role("server").map(|it| anyhow::Ok(format!("{}:{API_PORT}", text(it, "address")?)));
        let servers = servers.collect::<anyhow::Result<Vec<String>>>()?;
        let node = |machine: &Value| {
            anyhow::Ok(Node {
                name: text(machine, "name")?.to_owned(),
                address: text(machine, "address")?.parse()?,
                data: text(machine, "data")?.into(),
                agent: pid(machine)?,
            })
        };
        Ok(Cluster {
            client: control_plane::client(&up.data.join("kubeconfig"), servers)?,
            servers: of_role("server").map(pid).collect::<anyhow::Result<_>>()?,
            nodes: of_role("node").map(node).collect::<anyhow::Result<_>>()?,
            _up: up,
        })
    }
}

fn pid(machine: &Value) -> anyhow::Result<u32> {
    let found = machine["process"]["pid"].as_u64();
    Ok(found
        .with_context(|| format!("machine has no PID: {machine}"))?
        .try_into()?)
}

fn text<'a>(machine: &'a Value, field: &str) -> anyhow::Result<&'a str> {
    let found = machine[field].as_str();
    found.with_context(|| format!("machine has no {field} field: {machine}"))
}
