//! Pod startup latency, from just before the create request until a watch reports the pod as running.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use trireme_client::{Change, Client, DeleteOptions, Informer, InformerOptions};
use trireme_model::{kinds, meta};

use super::with_timeout;
use crate::mesh::percentile;
use crate::metrics::Metric;

pub const NAMESPACE: &str = "default";
/// Image that is preloaded on every node.
pub const IMAGE: &str = "trireme.local/hello:latest";
/// Pause between sequential pod starts, so that the servers and the node are idle when each pod is created.
const PAUSE: Duration = Duration::from_millis(50);
/// `MEDIAN_LIMIT_MS` and `P99_LIMIT_MS` limit the median and p99 latency of sequential pod starts. `AT_ONCE_LIMIT_MS`
/// limits the total time for 100 concurrent pod starts.
const MEDIAN_LIMIT_MS: f64 = 60.0;
const P99_LIMIT_MS: f64 = 300.0;
const AT_ONCE_LIMIT_MS: f64 = 10_000.0;

/// Starts and deletes the benchmark's pods, and tracks their state through a watch on the namespace.
pub struct Pods {
    client: Client,
    changes: mpsc::Receiver<Change>,
    _informer: Informer,
    running: BTreeSet<String>,
}

pub fn pod(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "hello", "image": IMAGE, "imagePullPolicy": "IfNotPresent"}],
        },
    })
}

fn is_running(pod: &Value) -> anyhow::Result<bool> {
    match pod["status"]["phase"].as_str() {
        Some("Running") => Ok(true),
        Some("Failed" | "Succeeded") => {
            bail!("pod {} terminated: {}", meta::name(pod), pod["status"])
        }
        _ => Ok(false),
    }
}

impl Pods {
    pub fn watch(client: &Client) -> Pods {
        let options = InformerOptions {
            namespace: Some(NAMESPACE.to_owned()),
            ..InformerOptions::default()
        };
        let (informer, changes) = Informer::start(client.clone(), kinds::POD, options);
        Pods {
            client: client.clone(),
            changes,
            _informer: informer,
            running: BTreeSet::new(),
        }
    }

    async fn changed(&mut self) -> anyhow::Result<Change> {
        let change = self.changes.recv().await;
        change.context("the pod watch closed")
    }

    /// Starts a pod. Returns three durations: the time until the pod was created, until it was scheduled, and until it
    /// was running.
    async fn start(&mut self, name: &str) -> anyhow::Result<[Duration; 3]> {
        let client = self.client.clone();
        let pod = pod(name);
        let begin = Instant::now();
        let written = async {
            client.create(kinds::POD, NAMESPACE, &pod).await?;
            anyhow::Ok(begin.elapsed())
        };
        let running = async {
            let mut bound = None;
            loop {
                let Change::Upsert(seen) = self.changed().await? else {
                    continue;
                };
                if meta::name(&seen) != name {
                    continue;
                }
                if bound.is_none() && seen["spec"]["nodeName"].is_string() {
                    bound = Some(begin.elapsed());
                }
                if is_running(&seen)? {
                    return anyhow::Ok((bound.unwrap_or_default(), begin.elapsed()));
                }
            }
        };
        let (written, (bound, running)) = tokio::try_join!(written, running)?;
        self.running.insert(name.to_owned());
        Ok([written, bound, running])
    }

    /// Starts pods sequentially, each after the previous one is deleted.
    pub async fn one_by_one(&mut self, count: u32) -> anyhow::Result<Vec<Metric>> {
        let mut times: [Vec<Duration>; 3] = Default::default();
        // The first pod is a warm-up and is not counted, because starting it also creates state that later pods share.
        for number in 0..=count {
            let name = format!("one-{number}");
            let steps = with_timeout("the pod to be running", self.start(&name)).await?;
            if number > 0 {
                for (list, time) in times.iter_mut().zip(steps) {
                    list.push(time);
                }
            }
            self.remove_all().await?;
            tokio::time::sleep(PAUSE).await;
        }

        for list in &mut times {
            list.sort_unstable();
        }
        let [written, bound, running] = times;
        let mut metrics = Vec::new();
        for percent in [10, 25, 50, 75, 90, 95, 99, 100] {
            let label = format!("pod created -> running, p{percent} of {count}, one at a time");
            let metric = Metric::time(label, percentile(&running, percent));
            metrics.push(match percent {
                50 => metric.at_most(MEDIAN_LIMIT_MS),
                99 => metric.at_most(P99_LIMIT_MS),
                _ => metric,
            });
        }

        for (step, list) in [("written", written), ("bound to its node", bound)] {
            let label = format!("pod created -> {step}, p50");
            metrics.push(Metric::time(label, percentile(&list, 50)));
        }
        Ok(metrics)
    }

    /// Creates `count` pods concurrently, and returns the time until all of them are running. The pods are not deleted
    /// afterwards.
    pub async fn at_once(&mut self, count: u32) -> anyhow::Result<Metric> {
        let names: BTreeSet<String> = (0..count).map(|number| format!("many-{number}")).collect();
        let begin = Instant::now();
        let mut creating = JoinSet::new();
        for name in &names {
            let client = self.client.clone();
            let pod = pod(name);
            creating.spawn(async move { client.create(kinds::POD, NAMESPACE, &pod).await });
        }

        let written = async {
            while let Some(created) = creating.join_next().await {
                created??;
            }
            anyhow::Ok(())
        };
        let running = async {
            let mut waiting = names.clone();
            while !waiting.is_empty() {
                if let Change::Upsert(seen) = self.changed().await?
                    && waiting.contains(meta::name(&seen))
                    && is_running(&seen)?
                {
                    waiting.remove(meta::name(&seen));
                }
            }
            anyhow::Ok(begin.elapsed())
        };

        let both = async { tokio::try_join!(written, running) };
        let ((), elapsed) = with_timeout("all pods to be running", both).await?;
        self.running.extend(names);
        let label = format!("{count} pods created at once -> all running");
        Ok(Metric::time(label, elapsed).at_most(AT_ONCE_LIMIT_MS))
    }

    /// Deletes the running pods and waits until they are removed.
    pub async fn remove_all(&mut self) -> anyhow::Result<()> {
        let mut terminating = std::mem::take(&mut self.running);
        for name in &terminating {
            let options = DeleteOptions::default();
            let deleted = self.client.delete(kinds::POD, NAMESPACE, name, &options);
            deleted.await?;
        }
        let deletion = async {
            while !terminating.is_empty() {
                if let Change::Delete(pod) = self.changed().await? {
                    terminating.remove(meta::name(&pod));
                }
            }
            anyhow::Ok(())
        };
        with_timeout("the pods to be deleted", deletion).await
    }
}
