//! Memory usage of the node agent and shims while many pods run.
//!
//! The proportional set size (PSS) is the memory that a process adds to the host. RSS is also reported. Unlike PSS, RSS
//! counts shared pages, such as the pages of the shim binary, in full for every process. The memory limit for the agent
//! applies to PSS, and the limit for the shims applies to RSS.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;

use super::cluster::Node;
use super::with_timeout;
use crate::metrics::Metric;
use crate::process;

const AGENT_LIMIT_MB: f64 = 30.0;
const SHIM_LIMIT_MB: f64 = 7.0;
/// Process name of a shim.
const SHIM: &str = "trireme-shim";
/// The node agent counts as idle once its average CPU usage during one `WINDOW` is below this fraction of a core.
const IDLE_THRESHOLD: f64 = 0.05;
const WINDOW: Duration = Duration::from_secs(1);
/// Time to wait for the agent to release the memory that it needed only while starting pods.
const MEMORY_RELEASE_DELAY: Duration = Duration::from_secs(60);

pub async fn measure(node: &Node, pods: u32) -> anyhow::Result<Vec<Metric>> {
    with_timeout("the agent to become idle", wait_until_idle(node.agent)).await?;
    tokio::time::sleep(MEMORY_RELEASE_DELAY).await;
    let shims = shims(&node.data)?;
    ensure!(
        shims.len() >= usize::try_from(pods)?,
        "found only {} shims for {pods} pods",
        shims.len()
    );
    let mut resident = Vec::new();
    let mut proportional = Vec::new();
    for shim in shims {
        resident.push(process::resident_bytes(shim)?);
        proportional.push(process::proportional_bytes(shim)?);
    }
    resident.sort_unstable();
    proportional.sort_unstable();
    let middle = resident.len() / 2;
    let largest = resident.last().copied().unwrap_or_default();
    let agent = node.agent;
    let label = format!("agent with {pods} pods after a minute");
    Ok(vec![
        Metric::memory(format!("{label}, RSS"), process::resident_bytes(agent)?),
        Metric::memory(format!("{label}, PSS"), process::proportional_bytes(agent)?)
            .at_most(AGENT_LIMIT_MB),
        Metric::memory("the largest shim, RSS", largest).at_most(SHIM_LIMIT_MB),
        Metric::memory("a shim, RSS, p50", resident[middle]),
        Metric::memory("a shim, PSS, p50", proportional[middle]),
    ])
}

/// Waits until the agent is idle after starting pods.
async fn wait_until_idle(agent: u32) -> anyhow::Result<()> {
    loop {
        let before = process::cpu_nanos(agent)?;
        tokio::time::sleep(WINDOW).await;
        let used = Duration::from_nanos(process::cpu_nanos(agent)? - before);
        if used < WINDOW.mul_f64(IDLE_THRESHOLD) {
            return Ok(());
        }
    }
}

/// Returns the PIDs of the container shim processes that belong to the node with data directory `data`.
fn shims(data: &Path) -> anyhow::Result<Vec<u32>> {
    let data = data.display().to_string();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let path = entry?.path();
        let id = path
            .file_name()
            .and_then(|name| name.to_str()?.parse().ok());
        // If the process has exited in the meantime, its files in `/proc` are treated as empty, and the process is
        // skipped.
        let read = |file: &str| std::fs::read(path.join(file)).unwrap_or_default();
        if let Some(id) = id
            && read("comm").trim_ascii() == SHIM.as_bytes()
            && String::from_utf8_lossy(&read("cmdline")).contains(&data)
        {
            found.push(id);
        }
    }
    Ok(found)
}
