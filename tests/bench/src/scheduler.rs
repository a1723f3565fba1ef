//! Scheduler throughput benchmark: pod bindings persisted per second on 5,000 nodes, with the workloads of the
//! Kubernetes `scheduler_perf` suite.
//!
//! The servers are `trireme server` processes with fsync, all objects are created through their API, and each workload
//! gets a new control plane. Nodes have no agent, so pods are bound but never run.
//!
//! The `schedulerName` of the measured pods refers to a scheduler profile that does not exist yet, so the pods stay
//! pending after they are created. Timing starts when a ConfigMap adds the profile, and stops when the API lists no
//! unscheduled pod.
//!
//! The same pods are also scheduled in-process without an API. The difference between the two results shows the I/O
//! cost.

mod cluster;
mod decisions;
mod table;
mod workloads;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, ensure};

use crate::control_plane::ControlPlane;
use crate::{mesh, release, until_interrupted};
use cluster::Cluster;
use table::Line;
use workloads::Workload;

#[derive(clap::Args)]
pub struct Options {
    /// Number of control plane servers.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=3))]
    servers: u16,
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(10..=16_000))]
    nodes: u32,
    /// Comma-separated workloads to run. Defaults to all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Measure only in-process scheduling decisions, without servers.
    #[arg(long)]
    decisions: bool,
    /// Parent directory of the data directories. Choose a directory on the disk that you want to measure.
    #[arg(long, default_value = "/var/tmp")]
    directory: PathBuf,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

pub async fn run(options: Options) -> anyhow::Result<()> {
    let lines = until_interrupted(measure_all(&options)).await?;
    table::print(&lines, options.nodes, options.json);
    Ok(())
}

async fn measure_all(options: &Options) -> anyhow::Result<Vec<Line>> {
    let names = workloads::ALL.map(|workload| workload.name);
    for name in &options.only {
        ensure!(
            names.contains(&name.as_str()),
            "unknown workload {name}; available workloads: {}",
            names.join(", ")
        );
    }

    let mut lines = Vec::new();
    for workload in &workloads::ALL {
        let name = workload.name.to_owned();
        if !options.only.is_empty() && !options.only.contains(&name) {
            continue;
        }
        let mut line = Line {
            workload: workload.name,
            target_per_second: workload.target_per_second(),
            decided_per_second: decisions::per_second(workload, options.nodes)
                .with_context(|| name.clone())?,
            bound: None,
        };
        if !options.decisions {
            let bound = measure(options, workload).await;
            line.bound = Some(bound.with_context(|| name.clone())?);
        }
        eprintln!("bench: {line}");
        lines.push(line);
    }
    Ok(lines)
}

/// Throughput and cost of binding a workload's pods.
pub struct BindResult {
    pub per_second: f64,
    /// CPU time of all servers per pod.
    pub cpu_micros: f64,
    /// Number of high-priority pods that were scheduled by preempting other pods during the measurement.
    pub preemptors: usize,
}

async fn measure(options: &Options, workload: &Workload) -> anyhow::Result<BindResult> {
    let data = tempfile::Builder::new()
        .prefix("bench-scheduler-")
        .tempdir_in(&options.directory)?;
    let mut ports = release::free_ports()?;
    ports.truncate(usize::from(options.servers));

    let program = mesh::sibling_binary("trireme")?;
    let plane = ControlPlane::start(&program, data.path(), Ipv4Addr::LOCALHOST, &ports).await?;
    let cluster = Cluster::new(plane.client.clone(), workload);
    cluster.prepare(options.nodes).await?;
    eprintln!(
        "bench: {}: {} nodes, {} pods already scheduled, {} pending",
        workload.name, options.nodes, workload.before, workload.measured
    );
    plane.settle().await?;

    let begin = Instant::now();
    let spent = plane.cpu_nanos()?;
    cluster.enable_scheduler().await?;
    let preemptor_task = cluster.spawn_preemptors();
    cluster.wait_until_all_bound().await?;

    let seconds = begin.elapsed().as_secs_f64();
    let spent = plane.cpu_nanos()? - spent;
    match preemptor_task.is_finished() {
        true => preemptor_task.await??,
        false => preemptor_task.abort(),
    }

    let pods = workload.measured as f64;
    Ok(BindResult {
        per_second: pods / seconds,
        cpu_micros: spent as f64 / 1e3 / pods,
        preemptors: cluster.check().await?,
    })
}
