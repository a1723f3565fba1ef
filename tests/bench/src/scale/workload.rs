//! The phases of the scale benchmark: rollout, idle, rolling update and namespace deletion.
//!
//! Throughout, a [`Bystander`] measures the write latency.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::{StreamExt, TryStreamExt, stream};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::Options;
use super::bystander::Bystander;
use super::client::Client;
use super::nodes::{NodeCounts, Nodes};
use super::objects::{self, Objects, REPLICAS, app_name, namespace_name, namespace_of};
use super::progress::{POLL_INTERVAL, Progress};
use super::propagation::Propagation;
use super::real_agent::{self, AgentReport, ClusterSize};
use super::system::System;
use super::wire::{Event, Object};
use crate::process::Process;

/// Number of concurrent requests that create, update or delete the workload.
const CONCURRENCY: usize = 8;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long a killed leader stays down. Scheduling must resume without it.
const RESTART_DELAY: Duration = Duration::from_secs(15);
const REBALANCE_INTERVAL: Duration = Duration::from_millis(2);
/// A new cluster creates these objects shortly after it starts to serve. Trireme creates the Service after the default roles,
/// one of which kube-proxy's identity needs.
const INITIAL_OBJECTS: [(&str, &str); 2] = [
    ("/api/v1/namespaces", "kube-node-lease"),
    ("/api/v1/namespaces/default/services", "kubernetes"),
];

#[derive(Debug)]
pub struct Phase {
    pub name: &'static str,
    pub wall: Duration,
    /// CPU time of each process.
    pub cpu_nanos: Vec<u64>,
    /// RSS of each process at the end of the phase.
    pub resident_bytes: Vec<u64>,
    /// The largest RSS of each process from its start to the end of the phase.
    pub peak_resident_bytes: Vec<u64>,
    pub bystander_p99: Duration,
    /// See [`Propagation`]. Only the rollout has it, and only with deriving nodes.
    pub propagation_p99: Option<Duration>,
}

pub struct Report {
    pub phases: Vec<Phase>,
    pub elections: Option<u64>,
    /// Number of nodes that were ever tainted as unreachable, other than those that were meant to fail.
    pub lost_nodes: usize,
    /// Number of pods that reached a node beyond those that the rollout and the update need.
    pub extra_pods: u32,
    /// The longest time without a new pod on any node, from the leader's death to the end of the rollout.
    pub scheduling_gap: Option<Duration>,
    /// Set with `--join-agent`.
    pub agent: Option<AgentReport>,
}

struct Workload<'a> {
    system: System,
    processes: RefCell<Vec<Process>>,
    rest_clients: Vec<Arc<Client>>,
    node_counts: NodeCounts,
    objects: Objects,
    options: &'a Options,
    admin: Client,
    bystander: Bystander,
    progress: Arc<Progress>,
}

pub async fn run(mut system: System, options: &Options) -> anyhow::Result<Report> {
    let admin = system.admin(0)?;
    for (collection, name) in INITIAL_OBJECTS {
        let path = format!("{collection}?fieldSelector=metadata.name%3D{name}");
        while admin.list(&path).await?.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    let bystander = Bystander::start(system.admin(1)?).await?;
    let node_counts = NodeCounts::new(options);
    let progress = Arc::new(Progress {
        propagation: Propagation::new(node_counts.deriving(&system, options)),
        ..Progress::default()
    });
    let mut nodes = Nodes::start(&system, options, &progress)?;
    let workload = Workload {
        rest_clients: std::mem::take(&mut nodes.rest_clients),
        node_counts,
        objects: Objects {
            profile: options.profile(),
            apps: options.pods / REPLICAS,
        },
        processes: std::mem::take(&mut system.processes).into(),
        admin,
        bystander,
        progress,
        system,
        options,
    };
    tokio::select! {
        report = workload.run() => report,
        error = nodes.first_error() => Err(error),
    }
}

/// Returns the path of a collection in one of the workload's namespaces.
fn collection_path(api: &str, namespace: u32, resource: &str) -> String {
    format!("{api}/namespaces/{}/{resource}", namespace_name(namespace))
}

fn deployments_path(namespace: u32) -> String {
    collection_path("/apis/apps/v1", namespace, "deployments")
}

/// Returns true if a node has its pod CIDR, and no taint other than that of an unschedulable node.
fn is_node_ready(node: &Value) -> bool {
    let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
    node["spec"]["podCIDR"].is_string()
        && taints.all(|taint| taint["key"] == "node.kubernetes.io/unschedulable")
}

async fn for_each(
    numbers: impl Iterator<Item = u32>,
    action: impl AsyncFn(u32) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let actions = stream::iter(numbers).map(|number| action(number));
    actions.buffer_unordered(CONCURRENCY).try_collect().await
}

impl Workload<'_> {
    async fn run(&self) -> anyhow::Result<Report> {
        self.within_timeout("registration", self.wait_for_nodes())
            .await?;

        let mut lost = BTreeSet::new();
        let watching = self
            .admin
            .watch("/api/v1/nodes?", |event: Event<Object>, json| {
                if String::from_utf8_lossy(json).contains("node.kubernetes.io/unreachable") {
                    lost.insert(event.object.metadata.name);
                }
            });
        let report = tokio::select! {
            report = self.run_phases() => report?,
            Err(error) = watching => return Err(error),
        };

        for name in self.node_counts.failing_names() {
            lost.remove(&name);
        }
        Ok(Report {
            lost_nodes: lost.len(),
            ..report
        })
    }

    /// Waits until all nodes are ready, except those that join during the rollout.
    async fn wait_for_nodes(&self) -> anyhow::Result<()> {
        let initial_nodes = self.node_counts.stable + self.node_counts.failing;
        self.progress.started_nodes.wait_for(initial_nodes).await;
        self.wait_for_list("/api/v1/nodes", |all| all.iter().all(is_node_ready))
            .await
    }

    async fn run_phases(&self) -> anyhow::Result<Report> {
        let first_leader = self.system.leader().await?;
        let (mut rollout, scheduling_gap) =
            tokio::try_join!(self.measure("rollout", self.roll_out()), self.kill_leader())?;
        rollout.propagation_p99 = self.progress.propagation.finish();
        if self.options.kill_leader {
            self.rebalance_nodes().await;
        }

        sleep(Duration::from_secs(self.options.settle_seconds)).await;
        let idle = async {
            sleep(Duration::from_secs(self.options.idle_seconds)).await;
            Ok(())
        };
        let mut phases = vec![rollout, self.measure("idle", idle).await?];
        let agent = self.join_agent().await?;

        let mut needed_pods = self.options.pods;
        if !self.options.rollout_only && !self.options.skip_update {
            phases.push(self.measure("rolling update", self.update()).await?);
            needed_pods *= 2;
        }

        if !self.options.rollout_only {
            phases.push(self.measure("deletion", self.delete(needed_pods)).await?);
        }
        let extra_pods = self.progress.bound_pods.get() - needed_pods;
        let leaders = first_leader.zip(self.system.leader().await?);
        Ok(Report {
            phases,
            elections: leaders.map(|((_, first_term), (_, last_term))| last_term - first_term),
            lost_nodes: 0,
            extra_pods,
            scheduling_gap,
            agent,
        })
    }

    /// Measures a real agent that joins the cluster, if requested, and removes it again.
    async fn join_agent(&self) -> anyhow::Result<Option<AgentReport>> {
        let config = self.system.join.as_ref();
        let Some(config) = config.filter(|_| self.options.join_agent) else {
            return Ok(None);
        };
        let size = ClusterSize {
            nodes: self.node_counts.total(),
            services: self.objects.apps,
        };
        let joining = real_agent::measure(config, size);
        let report = self.within_timeout("agent join", joining).await?;

        let path = format!("/api/v1/nodes/{}", real_agent::NODE_NAME);
        self.admin.delete(&path).await?;
        Ok(Some(report))
    }

    async fn roll_out(&self) -> anyhow::Result<()> {
        let objects = self.objects;
        for_each(objects.namespaces(), async |namespace| {
            self.admin
                .create("/api/v1/namespaces", &objects.namespace(namespace))
                .await?;
            self.create_policy(namespace, objects.namespace_policy(namespace))
                .await
        })
        .await?;
        for_each(0..objects.apps, async |app| {
            let namespace = namespace_of(app);
            self.create_policy(namespace, objects.app_policy(app))
                .await?;
            self.admin
                .create(&deployments_path(namespace), &objects.deployment(app))
                .await?;
            let services = collection_path("/api/v1", namespace, "services");
            self.admin.create(&services, &objects.service(app)).await
        })
        .await?;

        self.wait_for_generation(1).await?;
        self.progress
            .started_nodes
            .wait_for(self.node_counts.total())
            .await;
        self.progress.propagation.wait_until_complete().await;
        Ok(())
    }

    async fn create_policy(&self, namespace: u32, policy: Option<Value>) -> anyhow::Result<()> {
        let Some(policy) = policy else {
            return Ok(());
        };
        let path = collection_path("/apis/networking.k8s.io/v1", namespace, "networkpolicies");
        self.admin.create(&path, &policy).await
    }

    async fn update(&self) -> anyhow::Result<()> {
        let patch = objects::image_update();
        for_each(0..self.objects.apps, async |app| {
            let path = format!("{}/{}", deployments_path(namespace_of(app)), app_name(app));
            self.admin.patch(&path, &patch).await
        })
        .await?;
        self.progress.deleted_pods.wait_for(self.options.pods).await;
        self.wait_for_generation(2).await
    }

    async fn delete(&self, created_pods: u32) -> anyhow::Result<()> {
        for_each(self.objects.namespaces(), async |namespace| {
            let path = format!("/api/v1/namespaces/{}", namespace_name(namespace));
            self.admin.delete(&path).await
        })
        .await?;
        self.progress.deleted_pods.wait_for(created_pods).await;
        self.wait_for_list(
            "/api/v1/namespaces?labelSelector=bench",
            <[Value]>::is_empty,
        )
        .await
    }

    /// Waits until every Deployment has rolled out this generation, and every Service has its ready endpoints.
    async fn wait_for_generation(&self, generation: u32) -> anyhow::Result<()> {
        self.progress
            .started_pods
            .wait_for(generation * self.options.pods)
            .await;
        let is_complete = |deployment: &Value| {
            let status = &deployment["status"];
            let counts = ["replicas", "updatedReplicas", "availableReplicas"];
            status["observedGeneration"] == deployment["metadata"]["generation"]
                && counts.iter().all(|count| status[count] == REPLICAS)
        };
        for namespace in self.objects.namespaces() {
            self.wait_for_list(&deployments_path(namespace), |all| {
                all.iter().all(is_complete)
            })
            .await?;
            let pods = self.objects.apps_in(namespace).len() * REPLICAS as usize;
            let path = collection_path("/apis/discovery.k8s.io/v1", namespace, "endpointslices");
            self.wait_for_list(&path, |slices| {
                let endpoints = slices
                    .iter()
                    .filter_map(|it| it["endpoints"].as_array())
                    .flatten();
                endpoints
                    .filter(|it| it["conditions"]["ready"] == true)
                    .count()
                    == pods
            })
            .await?;
        }
        Ok(())
    }

    async fn wait_for_list(
        &self,
        path: &str,
        condition: impl Fn(&[Value]) -> bool,
    ) -> anyhow::Result<()> {
        while !condition(&self.admin.list(path).await?) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Kills the leader in the middle of the rollout, if requested. Returns [`Report::scheduling_gap`].
    async fn kill_leader(&self) -> anyhow::Result<Option<Duration>> {
        if !self.options.kill_leader {
            return Ok(None);
        }
        self.progress
            .started_pods
            .wait_for(self.options.pods / 2)
            .await;
        let Some((leader, _)) = self.system.leader().await? else {
            return Ok(None);
        };
        kill(
            Pid::from_raw(self.processes.borrow()[leader].id().try_into()?),
            Signal::SIGKILL,
        )?;
        let restart = async {
            sleep(RESTART_DELAY).await;
            self.processes.borrow_mut()[leader].restart()
        };
        let (gap, restarted) = tokio::join!(self.longest_scheduling_gap(), restart);
        restarted.map(|()| Some(gap))
    }

    /// Moves the REST nodes of the restarted server back to it, so that the later phases load all servers alike. Agent
    /// nodes stay where they are, as real agents do.
    async fn rebalance_nodes(&self) {
        for client in &self.rest_clients {
            client.return_to_first_server().await;
            sleep(REBALANCE_INTERVAL).await;
        }
    }

    async fn longest_scheduling_gap(&self) -> Duration {
        let mut gap = Duration::ZERO;
        while let bound = self.progress.bound_pods.get()
            && bound < self.options.pods
        {
            let start = Instant::now();
            self.progress.bound_pods.wait_for(bound + 1).await;
            gap = gap.max(start.elapsed());
        }
        eprintln!(
            "{}: scheduling paused for {gap:.1?} after the leader was killed",
            self.system.name
        );
        gap
    }

    /// Runs `work`, and prints its progress.
    async fn within_timeout<T>(
        &self,
        name: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let timeout = Duration::from_secs(self.options.timeout_seconds);
        let mut work = std::pin::pin!(tokio::time::timeout(timeout, work));
        loop {
            let started = self.progress.started_pods.get();
            let deleted = self.progress.deleted_pods.get();
            eprintln!(
                "{}: {name}: {started} pods started, {deleted} deleted",
                self.system.name
            );
            if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
                return result
                    .with_context(|| format!("{name} did not finish within {timeout:?}"))?;
            }
        }
    }

    async fn measure(
        &self,
        name: &'static str,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Phase> {
        let processes = || self.processes.borrow();
        let cpu = || {
            processes()
                .iter()
                .map(Process::cpu_nanos)
                .collect::<anyhow::Result<Vec<u64>>>()
        };
        let start = Instant::now();
        let cpu_before = cpu()?;
        let work = async {
            self.within_timeout(name, work).await?;
            Ok((start.elapsed(), cpu()?))
        };
        let ((wall, cpu_after), bystander_p99) = self.bystander.during(name, work).await?;
        let cpu_nanos = cpu_after
            .iter()
            .zip(cpu_before)
            .map(|(after, before)| after - before)
            .collect();
        let phase = Phase {
            name,
            wall,
            cpu_nanos,
            // A killed leader has no memory.
            resident_bytes: processes()
                .iter()
                .map(|it| it.resident_bytes().unwrap_or(0))
                .collect(),
            peak_resident_bytes: processes()
                .iter()
                .map(|it| it.peak_resident_bytes().unwrap_or(0))
                .collect(),
            bystander_p99,
            propagation_p99: None,
        };
        eprintln!(
            "{}: {}",
            self.system.name,
            super::table::summary(&phase, self.options.pods)
        );
        Ok(phase)
    }
}
