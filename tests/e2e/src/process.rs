//! Which program a machine of a cluster runs: ending its process and going on with another program on the same data, as
//! an upgrade does.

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

/// A server hands its leadership over and closes its store; a loaded machine takes its time.
const END_LIMIT: Duration = Duration::from_secs(30);

impl Cluster {
    /// Ends a machine's process and starts `program` in its place, with the same words. Its containers, links and data
    /// stay. Answers the new process's number.
    pub fn replace(&self, machine: &str, program: &Path, signal: Signal) -> Result<i32> {
        let words = self.end(machine, signal)?;
        self.go_on(machine, program, &words)
    }

    /// Ends a machine's process; answers the words that it was started with.
    pub fn end(&self, machine: &str, signal: Signal) -> Result<Vec<String>> {
        let pid = self.pid_of(machine)?;
        let words = words_of(pid, &self.data())?;
        end_process(pid, signal).with_context(|| format!("ending {machine}"))?;
        Ok(words)
    }

    /// Starts `program` on a machine whose process has ended.
    pub fn go_on(&self, machine: &str, program: &Path, words: &[String]) -> Result<i32> {
        self.go_on_with(machine, program, words, &[])
    }

    /// The same with an environment of its own beside that of all machines.
    pub fn go_on_with(
        &self,
        machine: &str,
        program: &Path,
        words: &[String],
        environment: &[(&str, &str)],
    ) -> Result<i32> {
        let entry = self.machine(machine)?;
        let path = |field: &str| -> Result<PathBuf> {
            let text = entry[field].as_str();
            Ok(text.with_context(|| format!("{machine}: {field}"))?.into())
        };
        let log = File::options().append(true).open(path("log")?)?;
        let mut command = Command::new(program);
        command
            .args(words)
            .envs(self.environment())
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .current_dir("/")
            .process_group(0);
        let child = trireme_network::spawn_in_netns(&mut command, &path("namespace")?)?;
        let pid = i32::try_from(child.id())?;
        self.write_down(machine, pid)?;
        Ok(pid)
    }

    /// Ends all processes and leaves what they have stored, so that `start` takes it up again. For clusters without
    /// nodes.
    pub fn end_all(&self) -> Result<()> {
        let state = self.state()?;
        let machines = state["machines"].as_array().context("machines")?;
        let processes = machines.iter().map(|machine| &machine["process"]);
        let pids: Vec<i32> = processes
            .chain([&state["balancer"]])
            .map(|process| {
                Ok(i32::try_from(
                    process["pid"].as_i64().context("a process")?,
                )?)
            })
            .collect::<Result<_>>()?;
        for pid in &pids {
            words_of(*pid, &self.data()).or_else(|_| words_of(*pid, Path::new("balance")))?;
            kill(Pid::from_raw(*pid), Signal::SIGTERM)?;
        }
        for pid in pids {
            gone(pid)?;
        }
        Ok(())
    }

    /// Where `trireme up`, `down` and `status` look for the process.
    fn write_down(&self, machine: &str, pid: i32) -> Result<()> {
        let mut state = self.state()?;
        let machines = state["machines"].as_array_mut().context("machines")?;
        let entry = machines.iter_mut().find(|entry| entry["name"] == machine);
        let start_ticks: u64 = stat(pid)
            .and_then(|fields| fields.get(START_TICKS)?.parse().ok())
            .with_context(|| format!("{machine} has ended at once"))?;
        entry.context("a machine")?["process"] = json!({"pid": pid, "start_ticks": start_ticks});
        let path = self.data().join("up.json");
        Ok(std::fs::write(path, serde_json::to_vec_pretty(&state)?)?)
    }
}

/// What a process was started with, without its program; an error when it has nothing to do with `data`: numbers are
/// used again.
fn words_of(pid: i32, data: &Path) -> Result<Vec<String>> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline"))?;
    let line = String::from_utf8(line)?;
    let words: Vec<String> = line
        .split_terminator('\0')
        .skip(1)
        .map(str::to_owned)
        .collect();
    let of_ours = |word: &String| Path::new(word).starts_with(data);
    ensure!(
        words.iter().any(of_ours),
        "process {pid} is none of this cluster's: {words:?}"
    );
    Ok(words)
}

fn end_process(pid: i32, signal: Signal) -> Result<()> {
    kill(Pid::from_raw(pid), signal)?;
    gone(pid)
}

fn gone(pid: i32) -> Result<()> {
    let look = || {
        // Where it is a child of ours it has to be waited for; others are by who started them.
        let _ = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG));
        match stat(pid) {
            // Its first thread is a zombie at once; one that waits for the disk holds the store's lock until it ends, too.
            Some(fields) if fields[0] != "Z" || fields[THREADS] != "1" => {
                bail!("process {pid} still runs")
            }
            _ => Ok(()),
        }
    };
    eventually("it ends", END_LIMIT, look)?;
    Ok(())
}

/// Of [`stat`]: fields 20 and 22 of proc(5).
const THREADS: usize = 20 - 3;
const START_TICKS: usize = 22 - 3;

/// The fields of /proc/PID/stat from the state on, which is field 3.
fn stat(pid: i32) -> Option<Vec<String>> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = text.rsplit_once(") ")?.1.split_whitespace();
    Some(fields.map(str::to_owned).collect())
}
