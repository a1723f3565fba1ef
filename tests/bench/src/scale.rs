//! The whole control plane under a large cluster's load, compared with stock Kubernetes on etcd.
//!
//! Both systems run the same [`workload`] through the Kubernetes API, one after the other. By default, the
//! [hollow nodes](hollow_node) of each system watch what its real nodes do; see [`NodesWatch`].

mod agent_node;
mod bystander;
mod client;
mod hollow_node;
mod kubernetes;
mod nodes;
mod objects;
mod pod_status;
mod pods;
mod progress;
mod propagation;
mod real_agent;
mod rest_node;
mod system;
mod table;
mod thread;
mod wire;
mod workload;

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};

use crate::mesh::sibling_binary;
use nodes::NodeCounts;
use objects::{Profile, REPLICAS};
use system::System;
use workload::Report;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum NodesWatch {
    /// The watches of real nodes: those of Trireme's agent, or of the kubelet and kube-proxy.
    Agent,
    /// Their own pods and all Services and EndpointSlices, over REST as JSON.
    Rest,
    /// Only their own pods, over REST as JSON. Also uses minimal pods, and no NetworkPolicies, mesh or node churn.
    OwnPods,
}

#[derive(Args)]
pub struct Options {
    /// Number of hollow nodes. 1 % of them join during the rollout, and as many additional nodes fail.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=16_000))]
    nodes: u32,
    /// Number of pods, in Deployments of 10 replicas.
    #[arg(long, default_value_t = 2000)]
    pods: u32,
    /// The watches of the hollow nodes.
    #[arg(long, value_enum, default_value_t = NodesWatch::Agent)]
    nodes_watch: NodesWatch,
    /// Number of nodes that derive rules from Trireme's network feed, with `--nodes-watch agent`. The others discard it.
    #[arg(long, default_value_t = 20)]
    deriving_nodes: u32,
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
    /// After the rollout and the idle phase, measure a real agent that joins the cluster. Needs root.
    #[arg(long, requires = "only_trireme")]
    pub join_agent: bool,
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

impl Options {
    fn profile(&self) -> Profile {
        match self.nodes_watch {
            NodesWatch::Agent | NodesWatch::Rest => Profile::Realistic,
            NodesWatch::OwnPods => Profile::Minimal,
        }
    }

    /// Returns the largest number of sockets that one hollow node has open.
    fn sockets_per_node(&self) -> usize {
        let has_kube_proxy = match self.nodes_watch {
            NodesWatch::Agent => !self.only_trireme,
            NodesWatch::Rest => true,
            NodesWatch::OwnPods => false,
        };
        (1 + usize::from(has_kube_proxy)) * (1 + usize::from(self.kill_leader))
    }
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
    let nodes = NodeCounts::new(&options).total() as usize;
    crate::process::allow_connections(nodes * options.sockets_per_node())?;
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
    if options.join_agent {
        real_agent::require_proxy_binary(&binary)?;
    }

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
