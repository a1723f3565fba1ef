//! Creates and inspects a scheduler workload's objects through the API.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use serde_json::{Value, json};
use tokio::task::{JoinHandle, JoinSet};
use trireme_client::{Client, ListOptions};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_model::scheduler::{CONFIG_MAP, CONFIG_NAMESPACE};

use super::workloads::{
    BEFORE, HIGH_PRIORITY, MEASURED, PREEMPTOR_INTERVAL, PRIORITY, PRIORITY_CLASS_NAME, SCHEDULER,
    Workload,
};

/// Number of concurrent create requests.
const CREATE_CONCURRENCY: usize = 64;
/// Timeout for every wait in this benchmark. It is long because the preemption workload must first schedule 20,000
/// pods.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between reads of the one object that the benchmark is waiting for. The resulting 100 requests per second
/// are a negligible load on the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct Cluster<'a> {
    client: Client,
    workload: &'a Workload,
}

impl<'a> Cluster<'a> {
    pub fn new(client: Client, workload: &'a Workload) -> Cluster<'a> {
        Cluster { client, workload }
    }

    /// Creates all objects that must exist before timing starts.
    pub async fn prepare(&self, nodes: u32) -> anyhow::Result<()> {
        let class = json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
            "metadata": {"name": PRIORITY_CLASS_NAME}, "value": PRIORITY,
        });
        self.create(kinds::PRIORITY_CLASS, vec![class]).await?;
        for name in [BEFORE, MEASURED, HIGH_PRIORITY] {
            let namespace =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            self.create(kinds::NAMESPACE, vec![namespace]).await?;
            self.wait_for(kinds::SERVICE_ACCOUNT, name, "default", |_| true)
                .await?;
        }
        let nodes = (0..nodes).map(|number| self.workload.node(number));
        self.create(kinds::NODE, nodes.collect()).await?;
        self.create(kinds::POD, self.workload.pods_before()).await?;
        self.wait_until_bound(BEFORE, self.workload.before).await?;
        self.create(kinds::POD, self.workload.measured_pods()).await
    }

    async fn create(&self, kind: &'static Kind, objects: Vec<Value>) -> anyhow::Result<()> {
        let mut creating: JoinSet<anyhow::Result<()>> = JoinSet::new();
        for object in objects {
            while creating.len() >= CREATE_CONCURRENCY
                && let Some(done) = creating.join_next().await
            {
                done??;
            }
            let client = self.client.clone();
            creating.spawn(async move {
                let namespace = meta::namespace(&object);
                client.create(kind, namespace, &object).await?;
                Ok(())
            });
        }
        while let Some(done) = creating.join_next().await {
            done??;
        }
        Ok(())
    }

    /// Waits until an object exists and satisfies `predicate`.
    async fn wait_for(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        predicate: fn(&Value) -> bool,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.client.get(kind, namespace, name).await {
                Ok(object) if predicate(&object) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error.into()),
            }
            if Instant::now() > deadline {
                bail!("timed out waiting for {} {namespace}/{name}", kind.kind());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts the scheduling of the measured pods by creating the scheduler profile that their `schedulerName` refers
    /// to. Until then, the pods stay pending.
    pub async fn enable_scheduler(&self) -> anyhow::Result<()> {
        let file = json!({
            "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
            "profiles": [{"schedulerName": SCHEDULER}],
        });
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": CONFIG_MAP, "namespace": CONFIG_NAMESPACE},
            "data": {"config.json": file.to_string()},
        });
        self.create(kinds::CONFIG_MAP, vec![object]).await
    }

    /// Spawns a task that creates high-priority pods until it is aborted, if the workload uses preemption.
    pub fn spawn_preemptors(&self) -> JoinHandle<anyhow::Result<()>> {
        let client = self.client.clone();
        let preempts = self.workload.preempts;
        tokio::spawn(async move {
            if !preempts {
                return Ok(());
            }
            let mut ticks = tokio::time::interval(PREEMPTOR_INTERVAL);
            let mut number = 0;
            loop {
                ticks.tick().await;
                let pod = Workload::preemptor_pod(number);
                client.create(kinds::POD, HIGH_PRIORITY, &pod).await?;
                number += 1;
            }
        })
    }

    /// Waits until every measured pod is bound.
    pub async fn wait_until_all_bound(&self) -> anyhow::Result<()> {
        self.wait_until_bound(MEASURED, self.workload.measured)
            .await
    }

    /// Waits until all pods in a namespace are bound. Polls only the last pod, because reading one pod is cheap. Once
    /// that pod is bound, lists the unbound pods to confirm that none remain.
    async fn wait_until_bound(&self, namespace: &str, pods: usize) -> anyhow::Result<()> {
        let mut last = format!("pod-{:05}", pods.saturating_sub(1));
        let waiting = ListOptions {
            namespace: Some(namespace.to_owned()),
            field_selector: "spec.nodeName=".to_owned(),
            ..ListOptions::default()
        };
        loop {
            let has_node = |pod: &Value| pod["spec"]["nodeName"].is_string();
            self.wait_for(kinds::POD, namespace, &last, has_node)
                .await?;
            let unbound = self.client.list(kinds::POD, &waiting).await?;
            match unbound.items.last() {
                None => return Ok(()),
                Some(pod) => last = meta::name(pod).to_owned(),
            }
        }
    }

    /// Checks that the pods were placed according to the workload's scheduling constraints. Returns the number of
    /// high-priority pods that are bound to a node.
    pub async fn check(&self) -> anyhow::Result<usize> {
        let measured = self.list(MEASURED).await?;
        ensure!(
            measured.len() == self.workload.measured,
            "unexpected number of measured pods: {}",
            measured.len()
        );
        let before = self.list(BEFORE).await?;
        self.workload.check(&measured, &before)?;
        let high_priority = self.list(HIGH_PRIORITY).await?.into_iter();
        let placed = high_priority
            .filter(|pod| pod["spec"]["nodeName"].is_string())
            .count();
        ensure!(
            placed > 0 || !self.workload.preempts,
            "no high-priority pod was scheduled by preemption"
        );
        Ok(placed)
    }

    async fn list(&self, namespace: &str) -> anyhow::Result<Vec<Value>> {
        let options = ListOptions {
            namespace: Some(namespace.to_owned()),
            ..ListOptions::default()
        };
        Ok(self.client.list(kinds::POD, &options).await?.items)
    }
}
