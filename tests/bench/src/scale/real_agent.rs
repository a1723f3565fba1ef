//! A real node agent that joins the cluster after the rollout, to measure its peak memory.
//!
//! The agent shares the benchmark's [private namespaces](crate::isolation) with the servers. The addresses of the hollow
//! nodes are on the loopback interface, so the agent routes their pod CIDRs directly.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use nix::mount::{MntFlags, umount2};
use trireme_container::Cgroup;

use super::objects::{REPLICAS, TARGET_PORT};
use super::progress::POLL_INTERVAL;
use super::system::CLUSTER_CIDR;
use crate::isolation::HOST_ADDRESS;
use crate::process;

pub const NODE_NAME: &str = "real-agent";
/// The workload's pods do not tolerate this taint.
const TAINT: &str = "bench=real-agent:NoSchedule";
/// Interval between samples of the memory of `nft`, which runs for seconds in a large cluster.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The largest checkpoints in the agent's data directory. Writing them is part of joining.
const CHECKPOINTS: [&str; 3] = [
    "network/services.nft",
    "network/dns.json",
    "network/routes.json",
];

/// The files and the server with which an agent joins the cluster.
pub struct JoinConfig {
    pub binary: PathBuf,
    pub server: String,
    pub token_file: PathBuf,
    pub data: PathBuf,
}

/// The size of the cluster that the agent must program the kernel for.
#[derive(Clone, Copy)]
pub struct ClusterSize {
    pub nodes: u32,
    pub services: u32,
}

pub struct AgentReport {
    /// The time from the start of the process until the kernel has all Services and routes.
    pub join_time: Duration,
    /// RSS after joining.
    pub resident_bytes: u64,
    pub peak_resident_bytes: u64,
    /// The largest peak RSS of the agent's `nft` processes. It is sampled, so a short process can be missed.
    pub peak_nft_bytes: u64,
}

/// Starts an agent, waits until it has programmed the kernel, and stops it. The caller must delete its Node.
pub async fn measure(config: &JoinConfig, size: ClusterSize) -> anyhow::Result<AgentReport> {
    let start = Instant::now();
    let mut agent = Agent::start(config)?;
    while !has_routes(size).await? || !has_services(size).await? {
        agent.pause().await?;
    }
    let join_time = start.elapsed();

    // Listing the endpoints is too slow for polling. The agent writes them in one transaction with the Services.
    verify_endpoints(size).await?;
    let has_checkpoint = |name: &&str| config.data.join(name).exists();
    while !CHECKPOINTS.iter().all(has_checkpoint) {
        agent.pause().await?;
    }

    let pid = agent.process.id();
    let report = AgentReport {
        join_time,
        resident_bytes: process::resident_bytes(pid)?,
        peak_resident_bytes: process::peak_resident_bytes(pid)?,
        peak_nft_bytes: agent.peak_nft_bytes,
    };
    drop(agent);

    // The traffic of the later phases must not pass through the agent's rules.
    run("nft", &["flush", "ruleset"]).await?;
    Ok(report)
}

async fn has_routes(size: ClusterSize) -> anyhow::Result<bool> {
    let routes = run("ip", &["-4", "route", "show", "root", CLUSTER_CIDR]).await?;
    Ok(routes.matches(" via ").count() == size.nodes as usize)
}

async fn has_services(size: ClusterSize) -> anyhow::Result<bool> {
    let tables = run("nft", &["list", "tables", "ip"]).await?;
    if !tables.lines().any(|line| line == "table ip trireme") {
        return Ok(false);
    }
    let services = list_map("services").await?;
    let verdict = format!("goto random_{REPLICAS}");
    Ok(services.matches(&verdict).count() == size.services as usize)
}

async fn verify_endpoints(size: ClusterSize) -> anyhow::Result<()> {
    let endpoints = list_map("endpoints").await?;
    let elements = endpoints.split([',', '}']);
    let target = format!(" . {TARGET_PORT}");
    let found = elements
        .filter(|element| element.trim_end().ends_with(&target))
        .count();

    let expected = (size.services * REPLICAS) as usize;
    ensure!(
        found == expected,
        "the kernel has {found} of {expected} endpoints"
    );
    Ok(())
}

async fn list_map(name: &str) -> anyhow::Result<String> {
    run("nft", &["list", "map", "ip", "trireme", name]).await
}

/// Runs a command, and returns its standard output.
async fn run(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::new(program);
    let output = command.args(arguments).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("failed to run {program}"))?;
    ensure!(
        output.status.success(),
        "{program} {} failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// An agent process. Dropping it removes the agent, its standby process, its cgroups and its mount.
struct Agent {
    process: Child,
    peak_nft_bytes: u64,
    cgroup: Cgroup,
    data: PathBuf,
    log: PathBuf,
}

impl Agent {
    fn start(config: &JoinConfig) -> anyhow::Result<Agent> {
        // With this directory, the agent does not use the host's `/var/log`.
        std::fs::create_dir_all(config.data.join(trireme_agent::PRIVATE_LOG_DIR))?;
        let log = config.data.with_extension("log");
        let cgroup_root = format!("/trireme-bench-{}", std::process::id());

        let process = Command::new(&config.binary)
            .arg("node")
            .args(["--name", NODE_NAME, "--taint", TAINT])
            .args(["--address", &HOST_ADDRESS.to_string()])
            .args(["--join", &config.server])
            .args(["--cgroup-root", &cgroup_root])
            .arg("--conntrack-max-per-core=0")
            .arg("--token-file")
            .arg(&config.token_file)
            .arg("--data")
            .arg(&config.data)
            // Ignore the host's configuration file.
            .env("TRIREME_CONFIG_FILE", "/dev/null")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()
            .context("failed to start the agent")?;
        Ok(Agent {
            process,
            peak_nft_bytes: 0,
            cgroup: Cgroup::new(cgroup_root),
            data: config.data.clone(),
            log,
        })
    }

    /// Samples the agent's `nft` processes until the next poll. Fails if the agent has exited.
    async fn pause(&mut self) -> anyhow::Result<()> {
        let start = Instant::now();
        while start.elapsed() < POLL_INTERVAL {
            let peak = peak_nft_bytes(self.process.id()).unwrap_or_default();
            self.peak_nft_bytes = self.peak_nft_bytes.max(peak);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }

        if let Some(status) = self.process.try_wait()? {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            bail!("the agent exited ({status}); its log: {log}");
        }
        Ok(())
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // These calls fail only if the agent has exited.
        let _ = self.process.kill();
        let _ = self.process.wait();

        self.cgroup.kill();
        if let Err(error) = self.cgroup.remove() {
            eprintln!("bench: failed to remove the cgroups of the agent: {error}");
        }
        // The agent makes its data directory a mount point, which cannot be deleted. It may not have got that far.
        let _ = umount2(&self.data, MntFlags::MNT_DETACH);
    }
}

/// Returns the largest peak RSS among the running `nft` children of a process, or `None` if there is none.
///
/// `wait4` cannot provide this figure, because its `ru_maxrss` includes the RSS that a process's parent had at the spawn.
fn peak_nft_bytes(parent: u32) -> Option<u64> {
    let is_nft = |pid: &u32| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm"));
        name.is_ok_and(|name| name.trim_end() == "nft")
    };

    // Threads and children can exit at any time, so unreadable files are skipped.
    let threads = std::fs::read_dir(format!("/proc/{parent}/task")).ok()?;
    let children: String = threads
        .flatten()
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok())
        .collect();
    children
        .split_whitespace()
        .filter_map(|pid| pid.parse::<u32>().ok())
        .filter(is_nft)
        .filter_map(|pid| process::peak_resident_bytes(pid).ok())
        .max()
}

/// Fails unless `trireme-proxy` is next to `binary`. Without it, the agent builds the proxy image from its own, much larger
/// binary, and that would determine its peak memory.
pub fn require_proxy_binary(binary: &Path) -> anyhow::Result<()> {
    let proxy = binary.with_file_name("trireme-proxy");
    ensure!(
        proxy.exists(),
        "--join-agent needs {}; build it first (scripts/build.sh)",
        proxy.display()
    );
    Ok(())
}
