//! A test cluster of real processes, managed with `trireme up` and `trireme down`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tempfile::TempDir;

use crate::kubectl::Kubectl;

pub struct Cluster {
    /// The cluster's temporary directory. It must be on a disk-backed file system, because the overlay mounts of
    /// containers are stored in it and require such a file system.
    scratch: TempDir,
    /// Duration of `trireme up`.
    pub up_took: Duration,
    /// Standard output of `trireme up`.
    pub up_printed: String,
    /// Additional environment variables for `trireme up` and the machines that it starts.
    environment: Vec<(String, String)>,
    ended: bool,
}

/// Returns the path of the `trireme` binary under test. The environment variable `TRIREME_BINARY` takes precedence.
pub fn trireme() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("TRIREME_BINARY") {
        return Ok(PathBuf::from(path));
    }
    trireme_testing::built_program("trireme").context(
        "no trireme binary found; build it with make build PROFILE=dev, or set TRIREME_BINARY",
    )
}

impl Cluster {
    /// Starts a cluster. `arguments` are appended to `trireme up --data ...`.
    pub fn up(arguments: &[&str]) -> Result<Self> {
        Self::up_with(arguments, &[])
    }

    /// Starts a cluster with additional environment variables.
    pub fn up_with(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Self> {
        let scratch = tempfile::Builder::new()
            .prefix("trireme-e2e-")
            .tempdir_in(crate::test_directory())?;
        let mut cluster = Self::unstarted(scratch).with_environment(environment);
        cluster.start(arguments)?;
        Ok(cluster)
    }

    /// Starts a cluster in the directory `scratch`, which the test has already populated. The cluster's data directory
    /// is `scratch/cluster`.
    pub fn up_in(scratch: TempDir, arguments: &[&str]) -> Result<Self> {
        let mut cluster = Self::unstarted(scratch);
        cluster.start(arguments)?;
        Ok(cluster)
    }

    /// Returns a handle for a cluster whose files go in the temporary directory `scratch`. The cluster is not started.
    pub fn unstarted(scratch: TempDir) -> Self {
        Self {
            scratch,
            up_took: Duration::ZERO,
            up_printed: String::new(),
            environment: Vec::new(),
            ended: false,
        }
    }

    /// Adds environment variables for `trireme up` and for all server and node processes that it starts.
    #[must_use]
    pub fn with_environment(mut self, environment: &[(&str, &str)]) -> Self {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        self.environment.extend(environment.iter().map(owned));
        self
    }

    pub(crate) fn environment(&self) -> impl Iterator<Item = (&String, &String)> {
        self.environment.iter().map(|(name, value)| (name, value))
    }

    /// Runs `trireme up`, which also restarts a stopped cluster.
    pub fn start(&mut self, arguments: &[&str]) -> Result<()> {
        self.start_with_binary(&trireme()?, arguments)
    }

    /// Runs `trireme up` from the binary at `program`. The cluster's servers and nodes run that same binary.
    pub fn start_with_binary(&mut self, program: &Path, arguments: &[&str]) -> Result<()> {
        let begin = Instant::now();
        let output = Command::new(program)
            .args(["up", "--data"])
            .arg(self.data())
            .args(arguments)
            .envs(self.environment())
            .output()?;
        self.up_took = begin.elapsed();
        self.up_printed = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            bail!(
                "trireme up failed: {}{}{}",
                String::from_utf8_lossy(&output.stderr),
                self.up_printed,
                self.logs()
            );
        }
        Ok(())
    }

    pub fn data(&self) -> PathBuf {
        self.scratch.path().join("cluster")
    }

    /// Returns the path of the named server's or node's log file.
    pub fn log_file(&self, machine: &str) -> PathBuf {
        self.data().join(format!("logs/{machine}.log"))
    }

    pub fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    pub fn kubectl(&self, version: &str) -> Result<Kubectl> {
        Kubectl::new(
            version,
            &self.data().join("kubeconfig"),
            self.scratch.path(),
        )
    }

    /// Returns the output of `trireme status --output json`.
    pub fn status(&self) -> Result<Value> {
        let output = Command::new(trireme()?)
            .args(["status", "--output", "json", "--data"])
            .arg(self.data())
            .output()?;
        ensure!(
            output.status.success(),
            "trireme status failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Returns the state file (`up.json`) that `trireme up` wrote.
    pub fn state(&self) -> Result<Value> {
        let path = self.data().join("up.json");
        let text = std::fs::read(&path).with_context(|| path.display().to_string())?;
        Ok(serde_json::from_slice(&text)?)
    }

    /// Returns the entry of the server or node called `name` from the state file that `trireme up` wrote
    /// ([`Cluster::state`]).
    pub fn machine(&self, name: &str) -> Result<Value> {
        self.state()?["machines"]
            .as_array()
            .and_then(|machines| machines.iter().find(|machine| machine["name"] == name))
            .cloned()
            .with_context(|| format!("machine {name} not found"))
    }

    pub fn pid_of(&self, machine: &str) -> Result<i32> {
        let pid = self.machine(machine)?["process"]["pid"].as_i64();
        Ok(i32::try_from(pid.context("machine has no process")?)?)
    }

    /// Returns the leader's name according to `trireme status`.
    pub fn leader(&self) -> Result<String> {
        let status = self.status()?;
        status["servers"]
            .as_array()
            .and_then(|servers| servers.iter().find(|server| server["role"] == "leader"))
            .and_then(|server| server["name"].as_str())
            .map(str::to_owned)
            .context("no server reports being the leader")
    }

    /// Returns the last 40 lines of each of the cluster's log files, for use in test failure messages.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        let Ok(entries) = std::fs::read_dir(self.data().join("logs")) else {
            return text;
        };
        for entry in entries.flatten() {
            let log = std::fs::read_to_string(entry.path()).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            text.push_str(&format!("\n--- {}\n", entry.path().display()));
            text.push_str(&lines[lines.len().saturating_sub(40)..].join("\n"));
        }
        text
    }

    /// Runs `trireme down` and verifies that it leaves nothing behind.
    pub fn down(mut self) -> Result<()> {
        let state = self.state()?;
        self.ended = true;
        let output = Command::new(trireme()?)
            .args(["down", "--data"])
            .arg(self.data())
            .output()?;
        ensure!(
            output.status.success(),
            "trireme down failed: {}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        let leftovers = self.leftovers(&state)?;
        ensure!(
            leftovers.is_empty(),
            "trireme down left resources behind: {}",
            leftovers.join("; ")
        );
        Ok(())
    }

    /// Returns a description of each host resource of this cluster that still exists, such as a process, mount,
    /// nftables table or cgroup.
    fn leftovers(&self, state: &Value) -> Result<Vec<String>> {
        let mut leftovers = Vec::new();
        let data = self.data().display().to_string();
        for entry in std::fs::read_dir("/proc")?.flatten() {
            let Ok(command) = std::fs::read(entry.path().join("cmdline")) else {
                continue;
            };
            if String::from_utf8_lossy(&command).contains(&data) {
                leftovers.push(format!("process {}", entry.file_name().to_string_lossy()));
            }
        }

        for line in std::fs::read_to_string("/proc/self/mountinfo")?.lines() {
            if line.contains(&data) {
                leftovers.push(format!("mount {line}"));
            }
        }

        let id = state["id"].as_str().context("up.json has no id")?;
        for entry in std::fs::read_dir("/run/netns")?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(&format!("trireme-{id}-")) {
                leftovers.push(format!("namespace {name}"));
            }
        }

        let bridge = state["bridge"].as_str().context("up.json has no bridge")?;
        for entry in std::fs::read_dir("/sys/class/net")?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_veth = state["machines"]
                .as_array()
                .is_some_and(|machines| machines.iter().any(|machine| machine["link"] == name));
            if name == bridge || is_veth {
                leftovers.push(format!("link {name}"));
            }
        }

        let tables = Command::new("nft").args(["list", "tables"]).output()?;
        let tables = String::from_utf8_lossy(&tables.stdout).into_owned();
        if tables
            .lines()
            .any(|table| table.ends_with(&format!("trireme_{id}")))
        {
            leftovers.push(format!("nft tables {tables}"));
        }

        // With cgroup v2, `/sys/fs/cgroup` is the only hierarchy. With cgroup v1, it contains one hierarchy per
        // controller.
        let cgroups = Path::new("/sys/fs/cgroup");
        let hierarchies = std::fs::read_dir(cgroups)?.flatten().map(|h| h.path());
        // Only nodes create cgroups. A cluster in a private network can have the ID of another cluster on the host.
        let mut machines = state["machines"].as_array().into_iter().flatten();
        let has_nodes = machines.any(|machine| machine["name"] == "node-1");
        for hierarchy in hierarchies.chain([cgroups.to_path_buf()]) {
            let Ok(entries) = std::fs::read_dir(hierarchy.join("trireme")) else {
                continue;
            };
            for entry in entries.flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if has_nodes && name.starts_with(&format!("{id}-")) {
                    leftovers.push(format!("cgroup {}", entry.path().display()));
                }
            }
        }

        // Another cluster may already have reused this cluster's ID. Host resources whose names are derived from the ID
        // then belong to the other cluster, so only processes and mounts count as leftovers.
        let record = std::fs::read_to_string(format!("/run/trireme/{id}.json"));
        if record.is_ok_and(|record| !record.contains(&data)) {
            leftovers.retain(|it| it.starts_with("process ") || it.starts_with("mount "));
        }
        if self.data().exists() {
            leftovers.push(format!("directory {data}"));
        }
        Ok(leftovers)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `start_with_binary`")]
    pub fn start_by(&mut self, program: &Path, arguments: &[&str]) -> Result<()> {
        self.start_with_binary(program, arguments)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        if std::thread::panicking() || std::env::var_os("TRIREME_E2E_LOGS").is_some() {
            eprintln!("{}", self.logs());
        }
        let Ok(trireme) = trireme() else { return };
        let down = Command::new(trireme)
            .args(["down", "--data"])
            .arg(self.data())
            .output();
        if let Ok(output) = down
            && !output.status.success()
        {
            eprintln!(
                "trireme down failed: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
    }
}
