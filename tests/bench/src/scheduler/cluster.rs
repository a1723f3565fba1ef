//! The objects of a workload, made and looked at through the API.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use serde_json::{Value, json};
use tokio::task::{JoinHandle, JoinSet};
use trireme_client::{Client, ListOptions};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_model::scheduler::{CONFIG_MAP, CONFIG_NAMESPACE};

use super::workloads::{
    BEFORE, CLASS, IMPORTANT, MEASURED, PREEMPTOR_INTERVAL, PRIORITY, SCHEDULER, Workload,
};

/// Objects that are made at a time.
const CREATE_CONCURRENCY: usize = 64;
/// How long anything that has to come may take: twenty thousand pods have to get nodes before the last measurement.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Between looks at one pod: a hundred a second cost the servers next to nothing.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct Cluster<'a> {
    client: Client,
    workload: &'a Workload,
}

impl<'a> Cluster<'a> {
    pub fn new(client: Client, workload: &'a Workload) -> Cluster<'a> {
        Cluster { client, workload }
    }

    /// All that is there when the clock starts.
    pub async fn prepare(&self, nodes: u32) -> anyhow::Result<()> {
        let class = json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
            "metadata": {"name": CLASS}, "value": PRIORITY,
        });
        self.create(kinds::PRIORITY_CLASS, vec![class]).await?;
        for name in [BEFORE, MEASURED, IMPORTANT] {
            let namespace =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            self.create(kinds::NAMESPACE, vec![namespace]).await?;
            self.wait_for(kinds::SERVICE_ACCOUNT, name, "default", |_| true)
                .await?;
        }
        let nodes = (0..nodes).map(|number| self.workload.node(number));
        self.create(kinds::NODE, nodes.collect()).await?;
        self.create(kinds::POD, self.workload.pods_before()).await?;
        self.bound(BEFORE, self.workload.before).await?;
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

    /// Waits until an object is as it should be.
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

    /// Brings the scheduler that the measured pods ask for.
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

    /// Important pods come until the task is ended, where the workload has any.
    pub fn spawn_preemptors(&self) -> JoinHandle<anyhow::Result<()>> {
        let (client, preempts) = (self.client.clone(), self.workload.preempts);
        tokio::spawn(async move {
            if !preempts {
                return Ok(());
            }
            let mut every = tokio::time::interval(PREEMPTOR_INTERVAL);
            let mut number = 0;
            loop {
                every.tick().await;
                let pod = Workload::preemptor_pod(number);
                client.create(kinds::POD, IMPORTANT, &pod).await?;
                number += 1;
            }
        })
    }

    /// Returns when every measured pod has a node.
    pub async fn all_bound(&self) -> anyhow::Result<()> {
        self.bound(MEASURED, self.workload.measured).await
    }

    /// The pod that was made last is looked at until it has a node, then those that have none are listed: one that is cheap,
    /// and one that leaves no doubt.
    async fn bound(&self, namespace: &str, pods: usize) -> anyhow::Result<()> {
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
            let left = self.client.list(kinds::POD, &waiting).await?;
            match left.items.last() {
                None => return Ok(()),
                Some(pod) => last = meta::name(pod).to_owned(),
            }
        }
    }

    /// Looks where the pods went. Answers how many of the important ones have a node.
    pub async fn check(&self) -> anyhow::Result<usize> {
        let measured = self.list(MEASURED).await?;
        ensure!(
            measured.len() == self.workload.measured,
            "unexpected number of measured pods: {}",
            measured.len()
        );
        let before = self.list(BEFORE).await?;
        self.workload.check(&measured, &before)?;
        let important = self.list(IMPORTANT).await?.into_iter();
        let placed = important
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
