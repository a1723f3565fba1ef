//! Checks the claims of `trireme status`, `trireme check`, the health metrics and the alerts during a fault, by trying them.

mod commands;
mod monitoring;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use e2e::eventually;
use http::Method;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::api::{Client, Server};
use crate::cluster::Machines;
use crate::workload::Verdict;

pub const NAME: &str = "status";
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time within which a claim must come true. It allows for several elections.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_PATH: &str = "/api/v1/namespaces/default";

/// The state of the cluster while the claims are tried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Situation {
    /// There is no fault, so every alarm is false.
    NoFault,
    /// The losses that are claimed to be tolerated are inflicted in addition to the fault.
    Fault,
    /// A machine event or a damaged file, which is judged by how the cluster responds to it alone.
    IsolatedFault,
}

/// A statement that can be tried. The claims are tried in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// Something is wrong, as the text describes.
    Alarm(String),
    AcceptsWrites,
    Healthy(String),
    RejectsWrites(String),
    NodeReady(String),
    ToleratesLoss {
        /// The leader is lost last, so that its election does not overlap with another loss.
        includes_leader: bool,
        servers: BTreeSet<String>,
    },
}

/// Claims, each with the commands, metrics and alerts that make it.
#[derive(Default)]
struct Claims(BTreeMap<Claim, BTreeSet<String>>);

impl Claims {
    fn add(&mut self, source: &str, claim: Claim) {
        self.0.entry(claim).or_default().insert(source.to_owned());
    }
}

struct Checker<'a> {
    runtime: &'a Runtime,
    machines: &'a Machines,
    servers: &'a [Server],
    situation: Situation,
    timeout: Duration,
}

/// Collects the claims that every server makes within `timeout`, and tries them.
pub fn check(
    runtime: &Runtime,
    machines: &Machines,
    servers: &[Server],
    situation: Situation,
    timeout: Duration,
) -> Verdict {
    let checker = Checker {
        runtime,
        machines,
        servers,
        situation,
        timeout,
    };
    checker
        .run()
        .unwrap_or_else(|error| Verdict::Unknown(format!("{error:#}")))
}

/// A process that is suspended until this value is dropped.
struct Paused(Pid);

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

impl Checker<'_> {
    fn run(&self) -> Result<Verdict> {
        let claims = self.collect()?;
        let mut tried = 0;
        let mut false_claims = Vec::new();
        for (claim, sources) in claims.0.iter().filter(|(claim, _)| self.can_try(claim)) {
            tried += sources.len();
            let Err(error) = self.try_claim(claim) else {
                continue;
            };

            // The inflicted loss itself makes the servers withdraw their claims for a while.
            if matches!(claim, Claim::ToleratesLoss { .. }) {
                std::thread::sleep(CLAIM_TIMEOUT);
            }
            // A claim that is withdrawn in the meantime was only late.
            let repeated = self.collect()?.0.remove(claim).unwrap_or_default();
            if self.try_claim(claim).is_err() {
                let describe = |source| format!("{source} claims {claim:?}, but {error:#}");
                false_claims.extend(repeated.intersection(sources).map(describe));
            }
        }

        Ok(match false_claims.len() {
            0 => Verdict::Valid(format!("{tried} claims are true")),
            count => Verdict::Invalid(format!(
                "{count} of {tried} claims are false: {}",
                false_claims.join("; ")
            )),
        })
    }

    fn collect(&self) -> Result<Claims> {
        let live: Vec<&Server> = self
            .servers
            .iter()
            .filter(|server| self.is_live(server))
            .collect();

        let mut claims = Claims::default();
        commands::collect(self.machines, &live, self.timeout, &mut claims)?;
        monitoring::collect(self.runtime, &live, &mut claims)?;
        Ok(claims)
    }

    fn can_try(&self, claim: &Claim) -> bool {
        match claim {
            Claim::Alarm(_) => self.situation == Situation::NoFault,
            Claim::ToleratesLoss { .. } => self.situation != Situation::IsolatedFault,
            // A machine event can give a server another name.
            Claim::Healthy(name) | Claim::RejectsWrites(name) => self
                .server(name)
                .is_ok_and(|server| !self.is_hidden(server)),
            Claim::AcceptsWrites | Claim::NodeReady(_) => true,
        }
    }

    /// Returns true for a running server that a machine event keeps from the clients.
    fn is_hidden(&self, server: &Server) -> bool {
        self.situation == Situation::IsolatedFault
            && !self.is_live(server)
            && self.machines.is_running(&server.name)
    }

    fn is_live(&self, server: &Server) -> bool {
        self.request(server, Method::GET, "/livez", None).is_ok()
    }

    fn try_claim(&self, claim: &Claim) -> Result<()> {
        let soon =
            |what, probe: &dyn Fn() -> Result<()>| eventually(what, CLAIM_TIMEOUT, probe).map(drop);
        match claim {
            Claim::Alarm(_) => bail!("there is no fault"),
            Claim::AcceptsWrites => soon("a write succeeds", &|| {
                self.on_any_server(&BTreeSet::new(), |server| self.write(server))
            }),
            Claim::Healthy(name) => soon("it accepts a write and is ready", &|| {
                self.write(self.server(name)?)?;
                self.request(self.server(name)?, Method::GET, "/readyz", None)
            }),
            Claim::RejectsWrites(name) => match self.write(self.server(name)?) {
                Ok(()) => bail!("it accepts a write"),
                Err(_) => Ok(()),
            },
            Claim::NodeReady(name) => soon("the node responds", &|| {
                let path = format!("/api/v1/nodes/{name}/proxy/healthz");
                let ask = |server: &Server| self.request(server, Method::GET, &path, None);
                self.on_any_server(&BTreeSet::new(), ask)
            }),
            Claim::ToleratesLoss { servers, .. } => {
                let _paused = self.pause(servers)?;
                soon("a write succeeds without them", &|| {
                    self.on_any_server(servers, |server| self.write(server))
                })
            }
        }
    }

    fn server(&self, name: &str) -> Result<&Server> {
        let server = self.servers.iter().find(|server| server.name == name);
        server.ok_or_else(|| anyhow!("no server is named {name}"))
    }

    /// Suspends those of the servers that are running.
    fn pause(&self, servers: &BTreeSet<String>) -> Result<Vec<Paused>> {
        let mut paused = Vec::new();
        for name in servers {
            if self.machines.arguments(name).is_some() {
                let pid = Pid::from_raw(self.machines.cluster.pid_of(name)?);
                kill(pid, Signal::SIGSTOP)?;
                paused.push(Paused(pid));
            }
        }
        Ok(paused)
    }

    fn on_any_server(
        &self,
        excluded: &BTreeSet<String>,
        request: impl Fn(&Server) -> Result<()>,
    ) -> Result<()> {
        let mut others = self
            .servers
            .iter()
            .filter(|server| !excluded.contains(&server.name));
        ensure!(
            others.any(|server| request(server).is_ok()),
            "the request fails on every server"
        );
        Ok(())
    }

    fn write(&self, server: &Server) -> Result<()> {
        let patch =
            json!({"metadata": {"annotations": {"jepsen": rand::random::<u64>().to_string()}}});
        self.request(server, Method::PATCH, PROBE_PATH, Some(&patch))
    }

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
}
