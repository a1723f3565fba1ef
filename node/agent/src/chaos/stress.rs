//! StressChaos: a child process in the container's cgroup, where the container's limits apply to it.

use std::hint::black_box;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, Command};
use trireme_chaos::{INJECTED, MemorySize, Stress};
use trireme_model::quantity::Quantity;

use super::Injection;
use super::error::InjectionError;

/// A CPU worker is busy for its share of each period.
const PERIOD: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 1 << 20;

/// The line that the child reads from its standard input, once it is in the cgroup.
#[derive(Serialize, Deserialize)]
struct Work {
    cpu_workers: u64,
    busy: Duration,
    memory_bytes: u64,
    duration: Duration,
}

pub(super) async fn run(injection: &Injection, stress: &Stress) -> Result<(), InjectionError> {
    let pod = injection.pod();
    let mut children = Vec::new();
    let first = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .take(stress.containers.is_empty().into());
    let names: std::collections::BTreeSet<_> = first
        .map(|container| &container.name)
        .chain(&stress.containers)
        .collect();
    for name in names {
        children.push(spawn(injection, stress, name).await?);
    }
    injection.set_result(INJECTED);
    let exit = futures_util::future::select_all(
        children.iter_mut().map(|(child, _)| Box::pin(child.wait())),
    );
    match injection.stop.run_until_cancelled(exit).await {
        Some((Ok(status), ..)) if !status.success() => Err(InjectionError::StressFailed(status)),
        _ => Ok(()),
    }
}

async fn spawn(
    injection: &Injection,
    stress: &Stress,
    name: &str,
) -> Result<(Child, ChildStdin), InjectionError> {
    let container = injection.container(name)?;
    let spec = trireme_node_lifecycle::containers(&injection.pod())
        .into_iter()
        .find(|found| found.container.name == name);
    let limit = spec.and_then(|found| {
        Quantity::parse(&found.container.resources?.limits?.get("memory")?.0).ok()
    });
    let available = limit.map_or_else(
        || injection.manager.context.node_memory_bytes(),
        |limit| limit.value(),
    );
    let work = Work {
        cpu_workers: stress.cpu_workers,
        busy: PERIOD * stress.cpu_load_percent.min(100) as u32 / 100,
        memory_bytes: match stress.memory {
            MemorySize::Bytes(bytes) => bytes,
            MemorySize::Percent(percent) => (available as u64 / 100).saturating_mul(percent),
        },
        duration: injection.remaining(),
    };

    let mut child = Command::new("/proc/self/exe")
        .arg0("trireme")
        .arg("stress")
        .stdin(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let (pid, mut stdin) = child
        .id()
        .zip(child.stdin.take())
        .ok_or(InjectionError::StressExited)?;

    // Without a limit, the node can run out of memory, and must then kill this process before those of other pods.
    let oom_score_adj = limit.map_or(1000, |_| stress.oom_score_adj);
    std::fs::write(
        format!("/proc/{pid}/oom_score_adj"),
        oom_score_adj.to_string(),
    )?;
    trireme_container::Cgroup::new(container.cgroup).join(pid)?;
    stdin
        .write_all(format!("{}\n", serde_json::to_string(&work)?).as_bytes())
        .await?;
    Ok((child, stdin))
}

/// The program of `trireme stress`. It ends when its time is up or its standard input closes.
pub fn stress_main() -> std::io::Result<()> {
    let mut lines = std::io::stdin().lines();
    let work: Work = serde_json::from_str(&lines.next().transpose()?.unwrap_or_default())?;
    let thread = std::thread::Builder::new;
    thread().spawn(move || {
        std::thread::sleep(work.duration);
        std::process::exit(0)
    })?;
    thread().spawn(move || {
        for _ in 0..work.memory_bytes.div_ceil(CHUNK_BYTES as u64) {
            black_box(vec![1_u8; CHUNK_BYTES].leak());
        }
    })?;
    for _ in 0..work.cpu_workers {
        thread().spawn(move || {
            loop {
                let start = Instant::now();
                while start.elapsed() < work.busy {}
                std::thread::sleep(PERIOD.saturating_sub(work.busy));
            }
        })?;
    }
    lines.next().transpose().map(drop)
}
