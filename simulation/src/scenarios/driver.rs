//! Runs a scenario through a cluster's API: starts the load, injects the faults on time, and records each second.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::future::{LocalBoxFuture, try_join_all};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};
use trireme_client::{Client, DeleteOptions, Informer, InformerOptions, ListOptions, PatchType};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_scenario::{FaultType, PlannedFault};

use super::Job;
pub use super::experiments::Experiment;
use super::recorder::Recorder;

/// Marks a load generator. Its value is the index of the pod's entry in the scenario's `load`.
pub const LOAD_LABEL: &str = "chaos.trireme.io/load";
/// The start fails if no further pod becomes ready for this long, in addition to the slowest start-up.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The initial delays of probes extend that timeout by at most this.
const MAX_PROBE_DELAY: Duration = Duration::from_secs(3600);
/// Lets endpoints reach the proxies, and connection pools fill.
const WARM_UP: Duration = Duration::from_secs(2);
/// The time that a pod-kill gets before its experiment is deleted.
const ONE_SHOT_TIME: Duration = Duration::from_secs(3);
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An API request is retried this often while there is no leader.
const MAX_ATTEMPTS: u32 = 30;

/// The operations that differ between the simulated cluster and a live one.
pub trait Platform {
    /// Carries out a fault of nodes or of the leader, and returns at its end.
    fn fail_machines<'a>(
        &'a self,
        driver: &'a Driver,
        fault: &'a PlannedFault,
    ) -> LocalBoxFuture<'a, Result<()>>;

    /// Called at the end of each second. An error ends the run.
    fn tick(&self) -> Result<()>;
}

pub struct Driver {
    pub client: Client,
    pub job: Rc<Job>,
    pub recorder: Rc<RefCell<Recorder>>,
    /// The objects that the driver has created and not yet deleted, each with the time of its creation.
    pub created: RefCell<Vec<(&'static Kind, Value, Instant)>>,
}

pub fn kind_of(object: &Value) -> Result<Kind> {
    Kinds::built_in()
        .find_kind(meta::api_version(object), meta::kind(object))
        .cloned()
        .context("unknown kind")
}

/// Repeats an idempotent request while it fails for a transient reason.
pub async fn retry<T>(
    request: impl AsyncFn() -> Result<T, trireme_client::Error>,
) -> Result<T, trireme_client::Error> {
    for _ in 1..MAX_ATTEMPTS {
        match request().await {
            Err(error) if error.is_retryable() => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
    request().await
}

impl Driver {
    /// Keeps the recorder's pods current.
    pub fn watch_pods(&self, namespace: Option<String>) -> Informer {
        let (informer, mut changes) = Informer::start(
            self.client.clone(),
            kinds::POD,
            InformerOptions {
                namespace,
                ..Default::default()
            },
        );
        let recorder = self.recorder.clone();
        tokio::task::spawn_local(async move {
            while let Some(change) = changes.recv().await {
                recorder.borrow_mut().pod_changed(change);
            }
        });
        informer
    }

    /// Creates an object under a new name, which is recorded first so that the object is deleted whatever the outcome.
    async fn create(&self, kind: &'static Kind, prefix: &str, mut object: Value) -> Result<Value> {
        meta::set_name(
            &mut object,
            &format!("{prefix}-{:08x}", rand::random::<u32>()),
        );
        self.created
            .borrow_mut()
            .push((kind, object.clone(), Instant::now()));
        match retry(async || {
            self.client
                .create(kind, meta::namespace(&object), &object)
                .await
        })
        .await
        {
            Err(error) if !error.is_already_exists() => Err(error.into()),
            _ => Ok(object),
        }
    }

    pub async fn delete(&self, kind: &Kind, object: &Value) -> Result<()> {
        let options = DeleteOptions::default();
        match retry(async || {
            self.client
                .delete(kind, meta::namespace(object), meta::name(object), &options)
                .await
        })
        .await
        {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => self.created.borrow_mut().retain(|it| it.1 != *object),
        }
        Ok(())
    }

    /// Waits for the workloads, then starts a pod for each entry of the load. Returns the names of those pods.
    pub async fn start_load(&self, node: Option<&str>) -> Result<Vec<String>> {
        let Job {
            manifests,
            scenario,
            ..
        } = &*self.job;
        let mut names = Vec::new();
        self.wait_until_ready(&names).await?;
        for (index, load) in scenario.load.iter().enumerate() {
            let target = manifests
                .target(&load.service)
                .map_err(anyhow::Error::msg)?;
            let variables = [
                (
                    "UPSTREAM",
                    format!("{}:{}{}", target.host, target.port, target.path),
                ),
                ("LOAD_RATE", load.rate.to_string()),
                ("LOAD_TIMEOUT_MS", load.timeout.0.to_string()),
            ];
            let container = json!({
                "name": "load", "image": "trireme.local/hello:latest", "imagePullPolicy": "IfNotPresent",
                "env": variables.map(|(name, value)| json!({"name": name, "value": value})),
                "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"cpu": "1", "memory": "512Mi"}},
                "securityContext": {
                    "runAsNonRoot": true, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
                },
            });

            let pod = json!({
                "apiVersion": "v1", "kind": "Pod",
                // In a region of its own, the pod is equally far from all zones.
                "metadata": {"namespace": manifests.namespace, "labels": {LOAD_LABEL: index.to_string(), "istio-locality": "load"}},
                "spec": {
                    "containers": [container], "nodeName": node, "serviceAccountName": load.service_account,
                    "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
                    "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
                    // The load ends even if the driver dies.
                    "activeDeadlineSeconds": (scenario.duration.duration() + self.start_timeout()).as_secs(),
                },
            });

            let pod = self
                .create(kinds::POD, "scenario-load", pod)
                .await
                .context("failed to create a load generator")?;
            names.push(meta::name(&pod).to_owned());
        }
        self.wait_until_ready(&names).await?;
        Ok(names)
    }

    pub fn slowest_startup(&self) -> Duration {
        self.job
            .scenario
            .applications
            .values()
            .map(|it| it.startup)
            .max()
            .unwrap_or_default()
            .duration()
    }

    fn start_timeout(&self) -> Duration {
        START_TIMEOUT + self.slowest_startup()
    }

    /// Returns the names of the workloads and of the `pods` that are not ready, and the number of missing pods.
    fn unready(&self, pods: &[String]) -> Vec<(String, u64)> {
        let recorder = self.recorder.borrow();
        let ready = recorder.ready();
        // A DaemonSet may match no node.
        let has_pods = |id| {
            recorder
                .pods
                .values()
                .any(|it| it.workload.as_ref() == Some(&id) && !it.node().is_empty())
        };
        let expected = self
            .job
            .manifests
            .workloads()
            .filter(|it| !it.is_daemon_set() || has_pods(it.id.clone()));
        let workloads = expected.map(|it| {
            (
                meta::name(it.object).to_owned(),
                it.replicas().saturating_sub(ready[&it.id]),
            )
        });

        let is_ready = |name| {
            recorder
                .pods
                .values()
                .any(|it| it.is_ready && meta::name(&it.object) == name)
        };
        workloads
            .chain(pods.iter().map(|it| (it.clone(), u64::from(!is_ready(it)))))
            .filter(|it| it.1 > 0)
            .collect()
    }

    async fn wait_until_ready(&self, pods: &[String]) -> Result<()> {
        let probe_delay = self
            .job
            .manifests
            .workloads()
            .map(|it| it.probe_delay_seconds())
            .max();
        let timeout = self.start_timeout()
            + Duration::from_secs(probe_delay.unwrap_or(0)).min(MAX_PROBE_DELAY);
        let mut fewest = u64::MAX;
        let mut since = Instant::now();
        loop {
            let unready = self.unready(pods);
            let Some((name, count)) = unready.first() else {
                return Ok(());
            };
            let missing = unready.iter().map(|it| it.1).sum();
            if missing < fewest {
                (fewest, since) = (missing, Instant::now());
            } else if since.elapsed() > timeout {
                let options = ListOptions {
                    field_selector: "type=Warning".into(),
                    ..Default::default()
                };
                let events = self
                    .client
                    .list(kinds::EVENT, &options)
                    .await
                    .unwrap_or_default()
                    .items;
                let event = events.iter().rfind(|it| meta::name(it).starts_with(name));
                let cause = event
                    .and_then(|it| it["message"].as_str())
                    .map(String::from)
                    .or_else(|| self.recorder.borrow().unready_reason(name))
                    .unwrap_or("no warning was recorded".into());
                bail!("{name} lacks {count} ready pod(s) before any fault is injected: {cause}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn run(&self, platform: &dyn Platform, faults: &[PlannedFault]) -> Result<()> {
        sleep(WARM_UP).await;
        platform.tick()?;
        self.recorder.borrow_mut().start();
        let start = Instant::now();
        let injecting = try_join_all(faults.iter().map(|fault| async move {
            sleep_until(start + fault.at.duration()).await;
            self.recorder.borrow_mut().fault(fault);
            self.inject(platform, fault)
                .await
                .with_context(|| format!("failed to inject the {fault}"))
        }));
        let recording = async {
            for second in 1..=self.job.scenario.duration.0.div_ceil(1000) {
                sleep_until(start + Duration::from_secs(second)).await;
                platform.tick()?;
                self.recorder.borrow_mut().finish_second();
            }
            Ok(())
        };
        tokio::select! {
            biased;
            result = recording => result,
            Err(error) = injecting => Err(error),
        }
    }

    async fn inject(&self, platform: &dyn Platform, fault: &PlannedFault) -> Result<()> {
        let manifests = &self.job.manifests;
        match fault.fault_type {
            kind if kind.affects_nodes() || kind.affects_leader() => {
                platform.fail_machines(self, fault).await
            }
            FaultType::Rollout => {
                let object = manifests
                    .workload(&fault.target)
                    .context("unknown workload")?
                    .object;
                let annotations =
                    json!({"kubectl.kubernetes.io/restartedAt": trireme_client::now()});
                let kind = kind_of(object)?;
                let patch =
                    json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
                retry(async || {
                    self.client
                        .patch(
                            &kind,
                            meta::namespace(object),
                            meta::name(object),
                            "",
                            PatchType::Merge,
                            &patch,
                        )
                        .await
                })
                .await?;
                Ok(())
            }
            FaultType::PodKill => {
                self.hold(Experiment::in_pods(fault, manifests)?, ONE_SHOT_TIME)
                    .await
            }
            _ => {
                self.hold(
                    Experiment::in_pods(fault, manifests)?,
                    fault.length.duration(),
                )
                .await
            }
        }
    }

    /// Runs an experiment for this long.
    pub async fn hold(&self, experiment: Experiment, length: Duration) -> Result<()> {
        let object = self
            .create(experiment.kind, "scenario", experiment.object)
            .await?;
        sleep(length).await;
        self.delete(experiment.kind, &object).await
    }
}
