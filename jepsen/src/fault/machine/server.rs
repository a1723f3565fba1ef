//! A server as its operator sees it: a data directory, flags and a process.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use nix::sys::signal::Signal;
use trireme_client::v1;

use super::{STEP_TIMEOUT, disk_copy};
use crate::cluster::Machines;
use crate::invariants;

#[derive(Clone)]
pub struct Server {
    /// The name of the machine, which is also the server's usual name.
    pub machine: String,
    pub data: PathBuf,
    pub arguments: Vec<String>,
}

impl Server {
    /// Returns the server that is running on a machine.
    pub fn running(machines: &Machines, machine: &str) -> Result<Self> {
        let arguments = machines.arguments(machine);
        let mut server = Self {
            machine: machine.to_owned(),
            data: machines.cluster.data().join(machine),
            arguments: arguments.with_context(|| format!("{machine} is not running"))?,
        };

        // `trireme up` passes a token file on the first server's disk, which an event can wipe or hide.
        let token = saved_token(machines);
        if !token.exists() {
            std::fs::copy(original_token(machines), &token)?;
        }
        if server.flag("--token-file").is_some() {
            server = server.with_flag("--token-file", &token.to_string_lossy());
        }
        Ok(server)
    }

    /// Kills the server on a machine, and saves a copy of its disk for a later `revert`.
    pub fn kill(machines: &Machines, machine: &str) -> Result<Self> {
        let server = Self::running(machines, machine)?;
        server.stop(machines)?;
        disk_copy::save(machines, &server)?;
        Ok(server)
    }

    pub fn flag(&self, flag: &str) -> Option<&str> {
        let mut rest = self
            .arguments
            .iter()
            .skip_while(|argument| *argument != flag);
        rest.nth(1).map(String::as_str)
    }

    /// Returns this server without a flag and its value.
    pub fn without_flag(&self, flag: &str) -> Self {
        let mut server = self.clone();
        if let Some(index) = self.arguments.iter().position(|argument| argument == flag) {
            server.arguments.drain(index..index + 2);
        }
        server
    }

    pub fn with_flag(&self, flag: &str, value: &str) -> Self {
        let mut server = self.without_flag(flag);
        server.arguments.extend([flag, value].map(str::to_owned));
        server
    }

    pub fn start(&self, machines: &Machines) -> Result<()> {
        let cluster = &machines.cluster;
        cluster.start_machine(&self.machine, &machines.program, &self.arguments)?;
        Ok(())
    }

    /// Kills the machine's process, unless it has exited.
    pub fn stop(&self, machines: &Machines) -> Result<()> {
        let stopped = machines
            .cluster
            .stop_machine(&self.machine, Signal::SIGKILL);
        match stopped {
            Err(error) if machines.is_running(&self.machine) => Err(error),
            _ => Ok(()),
        }
    }

    pub fn restart(&self, machines: &Machines) -> Result<()> {
        self.stop(machines)?;
        self.start(machines)
    }

    /// Starts the server again if it has exited, as systemd would.
    pub fn start_if_exited(&self, machines: &Machines) -> Result<()> {
        match machines.is_running(&self.machine) {
            true => Ok(()),
            false => self.start(machines),
        }
    }

    /// Starts the stopped server with `--join` and a token, and waits until it is a voter.
    pub fn join(&self, machines: &Machines) -> Result<()> {
        let mut others = machines.targets()?;
        others.retain(|other| other.name != self.machine);
        let others: Vec<String> = others
            .iter()
            .map(|other| other.address.to_string())
            .collect();
        let token = saved_token(machines);
        let mut joining = self
            .with_flag("--join", &others.join(","))
            .with_flag("--token-file", &token.to_string_lossy());
        joining
            .arguments
            .retain(|argument| argument != "--bootstrap");
        joining.start(machines)?;
        joining.wait_until_healthy(machines)?;

        if self.flag("--join").is_none() {
            // Later faults expect the first server to have its flags and its token file.
            std::fs::copy(&token, original_token(machines))?;
            self.restart(machines)?;
        }
        Ok(())
    }

    /// Waits until the machine's process is a healthy voter with the name and the address in this server's flags. Returns
    /// its entry in the membership.
    pub fn wait_until_healthy(&self, machines: &Machines) -> Result<v1::Server> {
        let name = self.flag("--name").unwrap_or(&self.machine);
        let address = self.flag("--address").context("--address is not set")?;
        let address = format!("{address}:6443");
        let pid = u32::try_from(machines.cluster.pid_of(&self.machine)?)?;
        let observer = invariants::Observer::new(machines, std::slice::from_ref(&address))?;

        let description = format!("{name} is a healthy voter at {address}");
        let (member, _) = eventually(&description, STEP_TIMEOUT, || {
            let statuses = observer.statuses();
            let status = statuses.into_iter().find(|status| status.pid == pid);
            let status = status.context("it does not respond")?;
            ensure!(status.healthy, "it is unhealthy: {}", status.message);
            ensure!(status.role != "learner", "it is a learner");
            let member = status.server.unwrap_or_default();
            ensure!(
                member.name == name && member.api_address == address,
                "it is {} at {}",
                member.name,
                member.api_address
            );
            Ok(member)
        })?;
        Ok(member)
    }

    /// Runs `program` on the server's machine, with `arguments` followed by `--data` and the server's data directory.
    pub fn run(&self, machines: &Machines, program: &Path, arguments: &[&str]) -> Result<Output> {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .arg("--data")
            .arg(&self.data)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let namespace = machines.namespace(&self.machine)?;
        let child = trireme_network::spawn_in_netns(&mut command, &namespace)?;
        Ok(child.wait_with_output()?)
    }

    /// Runs `trireme` on the server's data directory, and fails unless it succeeds.
    pub fn run_trireme(&self, machines: &Machines, arguments: &[&str]) -> Result<()> {
        let output = self.run(machines, &machines.program, arguments)?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "`trireme {}` failed: {error}",
            arguments.join(" ")
        );
        Ok(())
    }

    pub fn set_aside(&self, machines: &Machines) -> Result<()> {
        self.run_trireme(machines, &["store", "set-aside"])
    }

    /// Returns an unused address in the cluster's /24 network. Each machine has its own.
    pub fn spare_address(&self, machines: &Machines) -> Result<String> {
        const FIRST_SPARE_HOST: usize = 220;

        let address = machines.address(&self.machine)?;
        let (network, _) = address
            .rsplit_once('.')
            .context("the address is not IPv4")?;
        let index = machines
            .servers
            .iter()
            .position(|name| *name == self.machine);
        let index = index.context("the machine is not a server")?;
        Ok(format!("{network}.{}", FIRST_SPARE_HOST + index))
    }
}

fn original_token(machines: &Machines) -> PathBuf {
    let first = machines.cluster.data().join(&machines.servers[0]);
    first.join("token")
}

fn saved_token(machines: &Machines) -> PathBuf {
    machines.cluster.scratch().join("token")
}
