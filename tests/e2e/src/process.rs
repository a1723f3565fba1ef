//! Stops a server or node process of a test cluster, and restarts it with the same data directory. The restart can use
//! a different binary, as in an upgrade.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::json;

use crate::{Cluster, eventually};

/// How long to wait for a stopped process to exit. During shutdown, a server transfers Raft leadership and closes its
/// store, which can be slow on a loaded host.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

impl Cluster {
    /// Stops the named server or node with `signal`, and starts `program` in its place with the same arguments.
    /// Containers, network interfaces and data are preserved. Returns the new PID.
    pub fn replace(&self, machine: &str, program: &Path, signal: Signal) -> Result<i32> {
        let args = self.stop_machine(machine, signal)?;
        self.start_machine(machine, program, &args)
    }

    /// Stops a machine's process and returns its command-line arguments.
    pub fn stop_machine(&self, machine: &str, signal: Signal) -> Result<Vec<String>> {
        let pid = self.pid_of(machine)?;
        let args = process_args(pid, &self.data())?;
        stop_process(pid, signal).with_context(|| format!("failed to stop {machine}"))?;
        Ok(args)
    }

    /// Restarts the named server or node, whose process has stopped, by running `program` with `args`. Returns the new
    /// PID.
    pub fn start_machine(&self, machine: &str, program: &Path, args: &[String]) -> Result<i32> {
        self.start_machine_with(machine, program, args, &[])
    }

    /// Restarts the named server or node by running `program` with `args` and additional environment variables. Returns
    /// the new PID.
    pub fn start_machine_with(
        &self,
        machine: &str,
        program: &Path,
        args: &[String],
        environment: &[(&str, &str)],
    ) -> Result<i32> {
        let entry = self.machine(machine)?;
        let path = |field: &str| -> Result<PathBuf> {
            let text = entry[field].as_str();
            Ok(text
                .with_context(|| format!("machine {machine} has no {field}"))?
                .into())
        };
        let log = File::options().append(true).open(path("log")?)?;
        let mut command = Command::new(program);
        command
            .args(args)
            .envs(self.environment())
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .current_dir("/")
            .process_group(0);
        let child = trireme_network::spawn_in_netns(&mut command, &path("namespace")?)?;
        let pid = i32::try_from(child.id())?;
        self.record_process(machine, pid)?;
        Ok(pid)
    }

    /// Stops all processes and keeps their data, so that `start` can resume the cluster. Use this method only for
    /// clusters without nodes.
    pub fn stop_all(&self) -> Result<()> {
        let state = self.state()?;
        let machines = state["machines"]
            .as_array()
            .context("up.json lists no machines")?;
        let processes = machines.iter().map(|machine| &machine["process"]);
        let pids: Vec<i32> = processes
            .chain([&state["balancer"]])
            .map(|process| {
                Ok(i32::try_from(
                    process["pid"]
                        .as_i64()
                        .context("up.json entry has no PID")?,
                )?)
            })
            .collect::<Result<_>>()?;
        for pid in &pids {
            process_args(*pid, &self.data())
                .or_else(|_| process_args(*pid, Path::new("balance")))?;
            kill(Pid::from_raw(*pid), Signal::SIGTERM)?;
        }
        for pid in pids {
            wait_for_exit(pid)?;
        }
        Ok(())
    }

    /// Records `pid` as the process of the named server or node in the state file `up.json`. The commands `trireme up`,
    /// `trireme down` and `trireme status` look up processes in that file.
    fn record_process(&self, machine: &str, pid: i32) -> Result<()> {
        let mut state = self.state()?;
        let machines = state["machines"]
            .as_array_mut()
            .context("up.json lists no machines")?;
        let entry = machines.iter_mut().find(|entry| entry["name"] == machine);
        let start_ticks: u64 = stat(pid)
            .and_then(|fields| fields.get(START_TICKS)?.parse().ok())
            .with_context(|| format!("{machine} exited immediately"))?;
        entry.context("machine not found in up.json")?["process"] =
            json!({"pid": pid, "start_ticks": start_ticks});
        let path = self.data().join("up.json");
        Ok(std::fs::write(path, serde_json::to_vec_pretty(&state)?)?)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `stop_machine`")]
    pub fn end(&self, machine: &str, signal: Signal) -> Result<Vec<String>> {
        self.stop_machine(machine, signal)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `start_machine`")]
    pub fn go_on(&self, machine: &str, program: &Path, args: &[String]) -> Result<i32> {
        self.start_machine(machine, program, args)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `start_machine_with`")]
    pub fn go_on_with(
        &self,
        machine: &str,
        program: &Path,
        args: &[String],
        environment: &[(&str, &str)],
    ) -> Result<i32> {
        self.start_machine_with(machine, program, args, environment)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `stop_all`")]
    pub fn end_all(&self) -> Result<()> {
        self.stop_all()
    }
}

/// Returns the arguments of a process, without the binary. Fails if no argument refers to the directory `data`, because
/// the PID may then have been reused by an unrelated process.
fn process_args(pid: i32, data: &Path) -> Result<Vec<String>> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline"))?;
    let line = String::from_utf8(line)?;
    let args: Vec<String> = line
        .split_terminator('\0')
        .skip(1)
        .map(str::to_owned)
        .collect();
    let is_in_data_dir = |arg: &String| Path::new(arg).starts_with(data);
    ensure!(
        args.iter().any(is_in_data_dir),
        "process {pid} does not belong to this cluster: {args:?}"
    );
    Ok(args)
}

fn stop_process(pid: i32, signal: Signal) -> Result<()> {
    kill(Pid::from_raw(pid), signal)?;
    wait_for_exit(pid)
}

fn wait_for_exit(pid: i32) -> Result<()> {
    let check = || {
        // Reap the process if it is a child of the test process. Otherwise, its own parent reaps it.
        let _ = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG));
        match stat(pid) {
            // The process has fully exited only when its main thread is a zombie and no other thread remains. The main
            // thread becomes a zombie immediately, but the server's store stays locked until any thread that is blocked
            // on disk I/O has exited too.
            Some(fields) if fields[0] != "Z" || fields[THREADS] != "1" => {
                bail!("process {pid} is still running")
            }
            _ => Ok(()),
        }
    };
    eventually("the process exits", STOP_TIMEOUT, check)?;
    Ok(())
}

/// Indexes of `num_threads` (field 20 in proc(5)) and `starttime` (field 22) in the result of [`stat`], which starts at
/// field 3.
const THREADS: usize = 20 - 3;
const START_TICKS: usize = 22 - 3;

/// Returns the fields of `/proc/PID/stat`, starting with the state (field 3).
fn stat(pid: i32) -> Option<Vec<String>> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = text.rsplit_once(") ")?.1.split_whitespace();
    Some(fields.map(str::to_owned).collect())
}

/// A child process that is killed when the guard is dropped.
pub struct ChildGuard(pub std::process::Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
