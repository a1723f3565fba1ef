//! Checks what `trireme status` and the health metrics claim during a fault, by trying it.

use std::io::Read;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use e2e::eventually;
use e2e::process::ChildGuard;
use http::Method;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::api::{Client, Server};
use crate::cluster::Machines;
use crate::workload::Verdict;

pub const NAME: &str = "status";
/// A server that takes longer to respond makes no claim.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time within which a claim must come true. It allows for several elections.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_PATH: &str = "/api/v1/namespaces/default";

struct Checker<'a> {
    runtime: &'a Runtime,
    machines: &'a Machines,
    servers: &'a [Server],
}

/// Asks every server that responds for the cluster's status, and tries each claim. If `may_inflict_loss` is true and a
/// server claims that a failure is tolerated, the leader is paused.
pub fn check(
    runtime: &Runtime,
    machines: &Machines,
    servers: &[Server],
    may_inflict_loss: bool,
) -> Verdict {
    let checker = Checker {
        runtime,
        machines,
        servers,
    };
    let statuses = checker.statuses();
    let mut false_claims = Vec::new();
    let mut tried = 0;
    let mut verify = |claim: &Claim| {
        tried += 1;
        let Err(error) = checker.try_claim(claim) else {
            return;
        };
        // A claim that is withdrawn in the meantime was only late.
        for (source, _) in checker
            .statuses()
            .iter()
            .filter(|(_, status)| Claim::all(status).contains(claim))
        {
            false_claims.push(format!("{source} claims {claim:?}, but {error:#}"));
        }
    };

    let mut claims: Vec<Claim> = statuses
        .iter()
        .flat_map(|(_, status)| Claim::all(status))
        .collect();
    claims.retain(|claim| may_inflict_loss || !matches!(claim, Claim::ToleratesLossOf(_)));
    claims.sort();
    claims.dedup();
    claims.iter().for_each(&mut verify);
    match false_claims.is_empty() {
        true => Verdict::Valid(format!(
            "{tried} claims of {} servers are true",
            statuses.len()
        )),
        false => Verdict::Invalid(format!(
            "{} false claims: {}",
            false_claims.len(),
            false_claims.join("; ")
        )),
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    AcceptsWrites,
    Healthy(String),
    ToleratesLossOf(String),
}

impl Claim {
    fn all(status: &Value) -> Vec<Claim> {
        let servers = status["servers"].as_array().into_iter().flatten();
        let name = |server: &Value| server["name"].as_str().unwrap_or_default().to_owned();
        let healthy =
            servers.filter(|server| server["healthy"] == true && server["witness"] != true);
        let mut claims: Vec<Claim> = healthy.clone().map(name).map(Claim::Healthy).collect();
        if status["majority"] == true && status["led"] == true {
            claims.push(Claim::AcceptsWrites);
        }
        if status["failure_tolerance"]["servers"].as_u64() >= Some(1) {
            claims.extend(
                healthy
                    .filter(|server| server["role"] == "leader")
                    .map(name)
                    .map(Claim::ToleratesLossOf),
            );
        }
        claims
    }
}

/// A process that is suspended until this value is dropped.
struct Paused(Pid);

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

impl Checker<'_> {
    /// Sends a request, and fails unless it succeeds in time.
    fn request(
        &self,
        server: &Server,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<()> {
        let mut client = Client::new(server.clone());
        let sending = client.send(method, path, "application/merge-patch+json", body);
        let response = self
            .runtime
            .block_on(async { tokio::time::timeout(PROBE_TIMEOUT, sending).await })?;
        let response = response.map_err(|error| anyhow!("{error}"))?;
        ensure!(response.is_ok(), "{}", response.error_message());
        Ok(())
    }

    fn write(&self, server: &Server) -> Result<()> {
        let patch =
            json!({"metadata": {"annotations": {"jepsen": rand::random::<u64>().to_string()}}});
        self.request(server, Method::PATCH, PROBE_PATH, Some(&patch))
    }

    /// Returns the JSON status of each server that responds.
    fn statuses(&self) -> Vec<(&str, Value)> {
        let responding = self
            .servers
            .iter()
            .filter(|server| self.request(server, Method::GET, "/livez", None).is_ok());
        let running: Vec<_> = responding
            .filter_map(|server| Some((server, self.start_status(server).ok()?)))
            .collect();
        let deadline = Instant::now() + STATUS_TIMEOUT;
        let outputs = running.into_iter().map(|(server, command)| {
            Some((server.name.as_str(), read_status(command, deadline).ok()?))
        });
        outputs.flatten().collect()
    }

    fn start_status(&self, server: &Server) -> Result<ChildGuard> {
        let cluster = &self.machines.cluster;
        let original = std::fs::read_to_string(cluster.data().join("kubeconfig"))?;
        let (before, rest) = original
            .split_once("https://")
            .context("the kubeconfig has no server")?;
        let after = rest.trim_start_matches(|next: char| !next.is_whitespace() && next != '"');
        let kubeconfig = cluster
            .scratch()
            .join(format!("{}.kubeconfig", server.name));
        std::fs::write(
            &kubeconfig,
            format!("{before}https://{}{after}", server.address),
        )?;

        let mut command = Command::new(&self.machines.program);
        command
            .args(["status", "--output", "json", "--kubeconfig"])
            .arg(kubeconfig);
        Ok(ChildGuard(
            command
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()?,
        ))
    }

    fn try_claim(&self, claim: &Claim) -> Result<()> {
        let named = |name: &str| self.servers.iter().find(|server| server.name == name);
        let write_without = |excluded: &str| {
            let mut others = self.servers.iter().filter(|server| server.name != excluded);
            ensure!(
                others.any(|server| self.write(server).is_ok()),
                "no server accepts a write"
            );
            Ok(())
        };
        match claim {
            Claim::AcceptsWrites => {
                eventually("a write succeeds", CLAIM_TIMEOUT, || write_without("")).map(drop)
            }
            // A machine event can give a server another name or address.
            Claim::Healthy(name) => named(name).map_or(Ok(()), |server| {
                let probe = || {
                    self.write(server)
                        .and_then(|()| self.request(server, Method::GET, "/readyz", None))
                };
                eventually("it accepts a write and is ready", CLAIM_TIMEOUT, probe).map(drop)
            }),
            Claim::ToleratesLossOf(name) => {
                let paused = Paused(Pid::from_raw(self.machines.cluster.pid_of(name)?));
                kill(paused.0, Signal::SIGSTOP)?;
                eventually("a write succeeds without it", CLAIM_TIMEOUT, || {
                    write_without(name)
                })
                .map(drop)
            }
        }
    }
}

fn read_status(mut command: ChildGuard, deadline: Instant) -> Result<Value> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    eventually("`trireme status` exits", timeout, || {
        match command.0.try_wait()? {
            Some(_) => Ok(()),
            None => bail!("it is still running"),
        }
    })?;
    let mut text = String::new();
    command
        .0
        .stdout
        .take()
        .context("no output")?
        .read_to_string(&mut text)?;
    Ok(serde_json::from_str(&text)?)
}
