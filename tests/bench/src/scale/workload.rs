//! The phases of the scale benchmark: rollout, idle, rolling update and namespace deletion.
//!
//! Each Deployment has 10 replicas and a Service, and each namespace has 50 Deployments. Throughout, a [`Bystander`]
//! measures the write latency.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures_util::{StreamExt, TryStreamExt, stream};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Options;
use super::bystander::Bystander;
use super::client::Client;
use super::hollow_node::{self, HollowNode, NAMESPACE_PREFIX, PodCounts};
use super::system::System;
use crate::process::Process;

pub const REPLICAS: u32 = 10;
const DEPLOYMENTS_PER_NAMESPACE: u32 = 50;
/// Number of concurrent requests that create, update or delete the workload.
const CONCURRENCY: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long a killed leader stays down. Scheduling must resume without it.
const RESTART_DELAY: Duration = Duration::from_secs(15);
const REBALANCE_INTERVAL: Duration = Duration::from_millis(2);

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
}

pub struct Report {
    pub phases: Vec<Phase>,
    pub elections: Option<u64>,
    /// Number of nodes that were ever tainted as unreachable.
    pub lost_nodes: usize,
    /// Number of pods that reached a node beyond those that the rollout and the update need.
    pub extra_pods: u32,
    /// The longest time without a new pod on any node, from the leader's death to the end of the rollout.
    pub scheduling_gap: Option<Duration>,
}

struct Workload<'a> {
    system: System,
    processes: RefCell<Vec<Process>>,
    node_clients: Vec<Arc<Client>>,
    options: &'a Options,
    admin: Client,
    bystander: Bystander,
    counts: Arc<PodCounts>,
}

pub async fn run(mut system: System, options: &Options) -> anyhow::Result<Report> {
    let admin = system.admin(0)?;
    for namespace in ["default", "kube-node-lease"] {
        let path = format!("/api/v1/namespaces?fieldSelector=metadata.name%3D{namespace}");
        while admin.list(&path).await?.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    let node_clients = (0..options.nodes).map(|number| {
        let user = format!("system:node:{}", hollow_node::name(number));
        system
            .client(&user, "system:nodes", number as usize)
            .map(Arc::new)
    });
    let workload = Workload {
        node_clients: node_clients.collect::<anyhow::Result<_>>()?,
        processes: std::mem::take(&mut system.processes).into(),
        admin,
        bystander: Bystander::start(system.admin(1)?).await?,
        counts: Arc::default(),
        system,
        options,
    };

    let mut nodes = workload
        .within_timeout("registration", workload.start_nodes())
        .await?;
    let mut lost = BTreeSet::new();
    let watching = workload.admin.watch("/api/v1/nodes?", |event, json| {
        if json.contains("node.kubernetes.io/unreachable") {
            lost.insert(event.object.metadata.name);
        }
    });
    let report = tokio::select! {
        report = workload.run_phases() => report?,
        Err(error) = watching => return Err(error),
        Some(ended) = nodes.join_next() => return Err(anyhow!("a hollow node stopped: {ended:?}")),
    };
    Ok(Report {
        lost_nodes: lost.len(),
        ..report
    })
}

fn namespace_of(deployment: u32) -> String {
    format!(
        "{NAMESPACE_PREFIX}{}",
        deployment / DEPLOYMENTS_PER_NAMESPACE
    )
}

fn deployments_path(deployment: u32) -> String {
    format!(
        "/apis/apps/v1/namespaces/{}/deployments",
        namespace_of(deployment)
    )
}

fn container(version: u32) -> Value {
    json!({
        "name": "app",
        "image": format!("example.com/app:{version}"),
        "ports": [{"containerPort": 8080}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
    })
}

async fn for_each(
    numbers: impl Iterator<Item = u32>,
    action: impl AsyncFn(u32) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let actions = stream::iter(numbers).map(|number| action(number));
    actions.buffer_unordered(CONCURRENCY).try_collect().await
}

async fn wait_for_count(counter: &AtomicU32, count: u32) {
    while counter.load(Ordering::Relaxed) < count {
        sleep(POLL_INTERVAL).await;
    }
}

impl Workload<'_> {
    fn deployments(&self) -> std::ops::Range<u32> {
        0..self.options.pods / REPLICAS
    }

    /// Returns the first Deployment of each namespace.
    fn namespaces(&self) -> impl Iterator<Item = u32> {
        self.deployments()
            .step_by(DEPLOYMENTS_PER_NAMESPACE as usize)
    }

    async fn start_nodes(&self) -> anyhow::Result<JoinSet<anyhow::Result<()>>> {
        let register = async |number| {
            let node = HollowNode {
                number,
                client: self.node_clients[number as usize].clone(),
                counts: self.counts.clone(),
                is_kubelet: self.options.kubelet_leases || self.system.raft.is_none(),
            };
            node.register().await.map(|()| node)
        };
        let mut registered = stream::iter(0..self.options.nodes)
            .map(register)
            .buffer_unordered(CONCURRENCY);
        let mut running = JoinSet::new();
        while let Some(node) = registered.try_next().await? {
            running.spawn(node.run());
        }
        let is_ready =
            |node: &Value| node["spec"]["taints"].is_null() && node["spec"]["podCIDR"].is_string();
        self.wait_for_list("/api/v1/nodes", |all| all.iter().all(is_ready))
            .await?;
        Ok(running)
    }

    async fn run_phases(&self) -> anyhow::Result<Report> {
        let first_leader = self.system.leader().await?;
        let (rollout, scheduling_gap) =
            tokio::try_join!(self.measure("rollout", self.roll_out()), self.kill_leader())?;
        if self.options.kill_leader {
            self.rebalance_nodes().await;
        }

        sleep(Duration::from_secs(self.options.settle_seconds)).await;
        let idle = async {
            sleep(Duration::from_secs(self.options.idle_seconds)).await;
            Ok(())
        };
        let mut phases = vec![rollout, self.measure("idle", idle).await?];
        let mut needed_pods = self.options.pods;
        if !self.options.rollout_only && !self.options.skip_update {
            phases.push(self.measure("rolling update", self.update()).await?);
            needed_pods *= 2;
        }

        if !self.options.rollout_only {
            phases.push(self.measure("deletion", self.delete(needed_pods)).await?);
        }
        let extra_pods = self.counts.bound.load(Ordering::Relaxed) - needed_pods;
        let leaders = first_leader.zip(self.system.leader().await?);
        Ok(Report {
            phases,
            elections: leaders.map(|((_, first_term), (_, last_term))| last_term - first_term),
            lost_nodes: 0,
            extra_pods,
            scheduling_gap,
        })
    }

    async fn roll_out(&self) -> anyhow::Result<()> {
        for_each(self.namespaces(), async |first| {
            let metadata = json!({"name": namespace_of(first), "labels": {"bench": "scale"}});
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
            self.admin.create("/api/v1/namespaces", &namespace).await
        })
        .await?;
        for_each(self.deployments(), async |number| {
            let name = format!("app-{number}");
            let labels = json!({"app": name});
            let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
                "replicas": REPLICAS,
                "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": [container(1)]}},
            }});
            self.admin.create(&deployments_path(number), &deployment).await?;
            let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {
                "selector": labels,
                "ports": [{"name": "http", "port": 80, "targetPort": 8080}],
            }});
            let path = format!("/api/v1/namespaces/{}/services", namespace_of(number));
            self.admin.create(&path, &service).await
        })
        .await?;
        self.wait_for_generation(1).await
    }

    async fn update(&self) -> anyhow::Result<()> {
        let patch = json!({"spec": {"template": {"spec": {"containers": [container(2)]}}}});
        for_each(self.deployments(), async |number| {
            self.admin
                .patch(
                    &format!("{}/app-{number}", deployments_path(number)),
                    &patch,
                )
                .await
        })
        .await?;
        wait_for_count(&self.counts.deleted, self.options.pods).await;
        self.wait_for_generation(2).await
    }

    async fn delete(&self, created_pods: u32) -> anyhow::Result<()> {
        for_each(self.namespaces(), async |first| {
            self.admin
                .delete(&format!("/api/v1/namespaces/{}", namespace_of(first)))
                .await
        })
        .await?;
        wait_for_count(&self.counts.deleted, created_pods).await;
        self.wait_for_list(
            "/api/v1/namespaces?labelSelector=bench",
            <[Value]>::is_empty,
        )
        .await
    }

    /// Waits until every Deployment has rolled out this generation, and every Service has its ready endpoints.
    async fn wait_for_generation(&self, generation: u32) -> anyhow::Result<()> {
        wait_for_count(&self.counts.started, generation * self.options.pods).await;
        let is_complete = |deployment: &Value| {
            let status = &deployment["status"];
            let counts = ["replicas", "updatedReplicas", "availableReplicas"];
            status["observedGeneration"] == deployment["metadata"]["generation"]
                && counts.iter().all(|count| status[count] == REPLICAS)
        };
        for first in self.namespaces() {
            self.wait_for_list(&deployments_path(first), |all| all.iter().all(is_complete))
                .await?;
            let pods = (self.deployments().end - first).min(DEPLOYMENTS_PER_NAMESPACE) * REPLICAS;
            let path = format!(
                "/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices",
                namespace_of(first)
            );
            self.wait_for_list(&path, |slices| {
                let endpoints = slices
                    .iter()
                    .filter_map(|it| it["endpoints"].as_array())
                    .flatten();
                endpoints
                    .filter(|it| it["conditions"]["ready"] == true)
                    .count()
                    == pods as usize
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
        wait_for_count(&self.counts.started, self.options.pods / 2).await;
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

    /// Moves the nodes of the restarted server back to it, so that the later phases load all servers alike.
    async fn rebalance_nodes(&self) {
        for client in &self.node_clients {
            client.return_to_first_server().await;
            sleep(REBALANCE_INTERVAL).await;
        }
    }

    async fn longest_scheduling_gap(&self) -> Duration {
        let mut gap = Duration::ZERO;
        while let bound = self.counts.bound.load(Ordering::Relaxed)
            && bound < self.options.pods
        {
            let start = Instant::now();
            wait_for_count(&self.counts.bound, bound + 1).await;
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
            let [started, deleted] =
                [&self.counts.started, &self.counts.deleted].map(|it| it.load(Ordering::Relaxed));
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
        };
        eprintln!(
            "{}: {}",
            self.system.name,
            super::table::summary(&phase, self.options.pods)
        );
        Ok(phase)
    }
}
