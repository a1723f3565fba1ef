//! Servers on the loopback interface of a private network, for the tests that need no node.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::isolation::in_private_network;
use e2e::process::ChildGuard;
use e2e::{Kubectl, eventually};
use serde_json::Value;

use super::{TIMEOUT, command};

pub struct Rig {
    /// The running processes. They must end before the directory is deleted.
    processes: BTreeMap<u16, ChildGuard>,
    scratch: tempfile::TempDir,
}

/// Runs a test, and adds the servers' logs to its error.
pub fn with_rig(test: impl FnOnce(&mut Rig) -> Result<()> + Send) -> Result<()> {
    in_private_network(|| {
        let mut rig = Rig {
            processes: BTreeMap::new(),
            scratch: tempfile::tempdir_in(e2e::test_directory())?,
        };
        test(&mut rig).with_context(|| (1..=4).map(|number| rig.log(number)).collect::<String>())
    })
}

impl Rig {
    pub fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    pub fn data(&self, number: u16) -> PathBuf {
        self.scratch().join(format!("s{number}"))
    }

    pub fn api_port(number: u16) -> u16 {
        7000 + number
    }

    pub fn peer_port(number: u16) -> u16 {
        7100 + number
    }

    fn log_file(&self, number: u16) -> PathBuf {
        self.scratch().join(format!("s{number}.log"))
    }

    pub fn log(&self, number: u16) -> String {
        std::fs::read_to_string(self.log_file(number)).unwrap_or_default()
    }

    /// Starts the server `s<number>`, and does not wait for it.
    pub fn spawn(&mut self, number: u16, flags: &[&str]) -> Result<()> {
        self.kill(number);
        let mut log = File::options();
        let log = log.create(true).append(true).open(self.log_file(number))?;
        let mut server = Command::new(trireme()?);
        server
            .args([
                "server",
                "--address",
                "127.0.0.1",
                "--name",
                &format!("s{number}"),
            ])
            .args(["--api-port", &Rig::api_port(number).to_string()])
            .args(["--peer-port", &Rig::peer_port(number).to_string()])
            .arg("--data")
            .arg(self.data(number))
            .args(flags)
            .stdout(log.try_clone()?)
            .stderr(log);
        self.processes.insert(number, ChildGuard(server.spawn()?));
        Ok(())
    }

    /// Starts a server, and waits until it serves writes.
    pub fn start(&mut self, number: u16, flags: &[&str]) -> Result<()> {
        self.spawn(number, flags)?;
        eventually(&format!("s{number} serves"), TIMEOUT, || {
            self.kubectl(number)?
                .ok(&["get", "serviceaccount", "default"])
        })?;
        Ok(())
    }

    /// Creates a token on the first server, and starts a `server` or a `witness` with it. Returns the token.
    pub fn join(&mut self, number: u16, role: &str) -> Result<String> {
        let token = self.run(1, &["token", "create", "--for", role])?;
        self.spawn_with_token(number, role, token.trim())?;
        eventually(&format!("s{number} is a voter"), TIMEOUT, || {
            let server = self.member(1, number)?;
            ensure!(
                server["healthy"] == true && server["role"] != "learner",
                "{server}"
            );
            Ok(())
        })?;
        if role == "server" {
            eventually("the kubeconfig exists", TIMEOUT, || {
                self.run(number, &["member", "list"])
            })?;
        }
        Ok(token.trim().to_owned())
    }

    pub fn spawn_with_token(&mut self, number: u16, role: &str, token: &str) -> Result<()> {
        let first = format!("127.0.0.1:{}", Rig::api_port(1));
        let mut flags = vec!["--join", &first, "--token", token];
        flags.extend((role == "witness").then_some("--witness"));
        self.spawn(number, &flags)
    }

    pub fn kill(&mut self, number: u16) {
        self.processes.remove(&number);
    }

    /// Waits until a server has exited, and checks that it has logged `reason`.
    pub fn wait_for_exit(&mut self, number: u16, reason: &str) -> Result<()> {
        let mut process = self.processes.remove(&number).context("not running")?;
        eventually(&format!("s{number} exits"), TIMEOUT, || {
            process.0.try_wait()?.context("it is running")
        })?;
        ensure!(
            self.log(number).contains(reason),
            "s{number} has not logged {reason:?}"
        );
        Ok(())
    }

    pub fn run(&self, number: u16, arguments: &[&str]) -> Result<String> {
        command(&self.data(number), arguments)
    }

    pub fn kubectl(&self, number: u16) -> Result<Kubectl> {
        Kubectl::new(
            "1.37",
            &self.data(number).join("kubeconfig"),
            self.scratch(),
        )
    }

    /// Returns what the server `asked` reports about the server `number`.
    pub fn member(&self, asked: u16, number: u16) -> Result<Value> {
        let mut status = Command::new(trireme()?);
        status.args(["status", "--output", "json", "--data"]);
        let status: Value = serde_json::from_slice(&status.arg(self.data(asked)).output()?.stdout)?;
        let mut servers = status["servers"].as_array().into_iter().flatten();
        let found = servers.find(|server| server["name"] == format!("s{number}"));
        found.cloned().with_context(|| status.to_string())
    }
}
