//! The whole control plane under a large cluster's load, compared with stock Kubernetes on etcd.
//!
//! Both systems run the same [`workload`] through the Kubernetes API, one after the other, with the same
//! [hollow nodes](hollow_node).

mod bystander;
mod client;
mod hollow_node;
mod kubernetes;
mod system;
mod table;
mod workload;

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;

use crate::mesh::sibling_binary;
use system::System;
use workload::{REPLICAS, Report};

#[derive(Args)]
pub struct Options {
    /// Number of hollow nodes.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=16_000))]
    nodes: u32,
    /// Number of pods, in Deployments of 10 replicas.
    #[arg(long, default_value_t = 2000)]
    pods: u32,
    /// Number of Trireme servers. Kubernetes always has one of each component.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
    servers: u8,
    /// Directory with kube-apiserver, kube-controller-manager, kube-scheduler and etcd.
    #[arg(long, required_unless_present = "only_trireme")]
    kubernetes: Option<PathBuf>,
    /// Skip the comparison with Kubernetes.
    #[arg(long)]
    only_trireme: bool,
    /// The `trireme` binary [default: the one next to this program].
    #[arg(long)]
    trireme: Option<PathBuf>,
    /// Renew Leases on Trireme as the kubelet does, instead of sending heartbeats as Trireme's agent does.
    #[arg(long)]
    kubelet_leases: bool,
    /// Kill Trireme's leader when half of the pods have started, and restart it 15 s later. Needs three servers.
    #[arg(long)]
    kill_leader: bool,
    /// Skip the rolling update and the deletion.
    #[arg(long)]
    rollout_only: bool,
    /// Skip the rolling update, which is the longest phase.
    #[arg(long, conflicts_with = "rollout_only")]
    skip_update: bool,
    /// Unmeasured time between the rollout and the idle phase. The history of the rollout takes minutes to compact.
    #[arg(long, default_value_t = 0)]
    settle_seconds: u64,
    /// Length of the idle phase.
    #[arg(long, default_value_t = 20)]
    idle_seconds: u64,
    /// Time after which a phase fails.
    #[arg(long, default_value_t = 7200)]
    timeout_seconds: u64,
    /// Directory on the disk that the servers use.
    #[arg(long, default_value = "/var/tmp")]
    directory: PathBuf,
}

pub async fn run(options: Options) -> anyhow::Result<()> {
    ensure!(
        options.pods > 0 && options.pods.is_multiple_of(REPLICAS),
        "--pods must be a positive multiple of {REPLICAS}"
    );
    ensure!(
        options.pods <= options.nodes * hollow_node::MAX_PODS / 2,
        "--pods must be at most {} times --nodes, to leave room for the rolling update",
        hollow_node::MAX_PODS / 2
    );
    ensure!(
        !options.kill_leader || options.servers == 3,
        "--kill-leader needs --servers 3"
    );
    crate::process::allow_connections(
        options.nodes as usize * (1 + usize::from(options.kill_leader)),
    )?;
    let (trireme, kubernetes) = crate::until_interrupted(measure(&options)).await?;
    table::print(&options, &trireme, kubernetes.as_ref());
    Ok(())
}

async fn measure(options: &Options) -> anyhow::Result<(Report, Option<Report>)> {
    let data = tempfile::Builder::new()
        .prefix("bench-scale-")
        .tempdir_in(&options.directory)?;
    let binary = match &options.trireme {
        Some(binary) => binary.clone(),
        None => sibling_binary("trireme")?,
    };
    let system = System::trireme(&binary, data.path(), options.servers.into()).await?;
    let trireme = workload::run(system, options).await.context("Trireme")?;
    let Some(binaries) = options
        .kubernetes
        .as_ref()
        .filter(|_| !options.only_trireme)
    else {
        return Ok((trireme, None));
    };
    let system = kubernetes::start(binaries, data.path()).await?;
    let kubernetes = workload::run(system, options).await.context("Kubernetes")?;
    Ok((trireme, Some(kubernetes)))
}
