//! The claims of `trireme status` and `trireme check --cluster`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use e2e::eventually;
use e2e::process::ChildGuard;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tempfile::NamedTempFile;

use super::{Claim, Claims};
use crate::api::Server;
use crate::cluster::Machines;

/// Time for an interrupted `trireme check` to delete its pods.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs both commands against all `servers` at once.
pub(super) fn collect(
    machines: &Machines,
    servers: &[&Server],
    timeout: Duration,
    claims: &mut Claims,
) -> Result<()> {
    let mut running = Vec::new();
    for server in servers {
        let kubeconfig = write_kubeconfig(machines, server)?;
        let status = Running::start(&machines.program, &["status"], &kubeconfig)?;
        let check = Running::start(&machines.program, &["check", "--cluster"], &kubeconfig)?;
        running.push((&server.name, status, check));
    }

    let deadline = Instant::now() + timeout;
    for (name, status, check) in running {
        if let Some(status) = status.output(deadline) {
            for claim in of_status(name, &status) {
                claims.add(&format!("status on {name}"), claim);
            }
        }
        if let Some(rows) = check.output(deadline) {
            for claim in of_check(&rows) {
                claims.add(&format!("check on {name}"), claim);
            }
        }
    }
    Ok(())
}

/// Writes a copy of the administrator's kubeconfig that names `server`.
fn write_kubeconfig(machines: &Machines, server: &Server) -> Result<PathBuf> {
    let cluster = &machines.cluster;
    let original = std::fs::read_to_string(cluster.data().join("kubeconfig"))?;
    let (before, rest) = original
        .split_once("https://")
        .context("the kubeconfig has no server")?;
    let after = rest.trim_start_matches(|next: char| !next.is_whitespace() && next != '"');

    let path = cluster
        .scratch()
        .join(format!("{}.kubeconfig", server.name));
    std::fs::write(&path, format!("{before}https://{}{after}", server.address))?;
    Ok(path)
}

struct Running {
    process: ChildGuard,
    output: NamedTempFile,
}

impl Running {
    fn start(program: &Path, arguments: &[&str], kubeconfig: &Path) -> Result<Running> {
        let output = NamedTempFile::new()?;
        let process = Command::new(program)
            .args(arguments)
            .args(["--output", "json", "--kubeconfig"])
            .arg(kubeconfig)
            .stdout(output.reopen()?)
            .stderr(Stdio::null())
            .spawn()?;
        let process = ChildGuard(process);
        Ok(Running { process, output })
    }

    fn output(mut self, deadline: Instant) -> Option<Value> {
        if !self.exits_within(deadline.saturating_duration_since(Instant::now())) {
            kill(Pid::from_raw(self.process.0.id() as i32), Signal::SIGINT).ok()?;
            self.exits_within(CLEANUP_TIMEOUT);
            return None;
        }
        serde_json::from_reader(self.output).ok()
    }

    fn exits_within(&mut self, timeout: Duration) -> bool {
        let poll = || self.process.0.try_wait()?.context("it is running");
        eventually("the command exits", timeout, poll).is_ok()
    }
}

fn items(array: &Value) -> impl Iterator<Item = &Value> + Clone {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn of_status(source: &str, status: &Value) -> Vec<Claim> {
    let mut claims = Vec::new();
    if status["majority"] != true || status["led"] != true {
        claims.push(Claim::RejectsWrites(source.to_owned()));
    } else if items(&status["servers"]).any(|server| server["healthy"] == true) {
        claims.push(Claim::AcceptsWrites);
    }

    for server in items(&status["servers"]) {
        let name = text(&server["name"]);
        if server["healthy"] != true {
            claims.push(Claim::Alarm(format!("{name}: {}", server["message"])));
        } else if server["witness"] != true {
            claims.push(Claim::Healthy(name));
        }
    }
    claims.extend(
        items(&status["nodes"]).map(|node| match node["ready"] == true {
            true => Claim::NodeReady(text(&node["name"])),
            false => Claim::Alarm(format!("{} is not ready", node["name"])),
        }),
    );
    claims.extend(tolerated_losses(status));
    claims
}

/// Returns the losses of single servers and of zones that the status claims to be tolerated.
fn tolerated_losses(status: &Value) -> Vec<Claim> {
    let servers = items(&status["servers"]);
    let mut groups: Vec<Vec<&Value>> = Vec::new();
    if status["failure_tolerance"]["servers"].as_u64() >= Some(1) {
        groups.extend(servers.clone().map(|server| vec![server]));
    }

    let zone_tolerance = &status["zone_tolerance"];
    let is_known = zone_tolerance["servers_without_zone"] == Value::Array(Vec::new());
    if is_known && status["majority"] == true {
        let mut zones: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
        for server in servers {
            zones.entry(text(&server["zone"])).or_default().push(server);
        }
        for critical in items(&zone_tolerance["critical_zones"]) {
            zones.remove(&text(critical));
        }
        groups.extend(zones.into_values());
    }

    let claims = groups.into_iter().map(|group| Claim::ToleratesLoss {
        includes_leader: group.iter().any(|server| server["role"] == "leader"),
        servers: group.iter().map(|server| text(&server["name"])).collect(),
    });
    claims.collect()
}

/// A machine that passes all its checks is claimed to be healthy.
fn of_check(rows: &Value) -> Vec<Claim> {
    let mut claims = Vec::new();
    let mut passed: BTreeSet<String> = items(rows).map(|row| text(&row["check"])).collect();
    for row in items(rows).filter(|row| row["result"] == "failed") {
        passed.remove(&text(&row["check"]));
        claims.push(Claim::Alarm(format!("{}: {}", row["check"], row["detail"])));
    }

    claims.extend(
        passed
            .iter()
            .filter_map(|check| match check.split_once('/')? {
                ("server", name) => Some(Claim::Healthy(name.to_owned())),
                ("node", name) => Some(Claim::NodeReady(name.to_owned())),
                _ => None,
            }),
    );
    claims
}
