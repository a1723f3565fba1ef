//! Runs a scenario through a cluster's API: starts the load, injects the faults on time, and records each second.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::{LocalBoxFuture, try_join_all};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};
use trireme_client::{Client, Informer, InformerOptions, PatchType};
use trireme_model::{kinds, meta};
use trireme_scenario::{FaultType, PlannedFault};

use super::api::{kind_of, retry};
use super::created::CreatedObjects;
use super::experiments::Experiment;
use super::job::Job;
use super::load::LoadGenerator;
use super::readiness;
use super::recorder::Recorder;

/// The time before the first measured second, in which endpoints reach the proxies and connection pools fill.
const WARM_UP_TIME: Duration = Duration::from_secs(2);
/// The time that a pod-kill gets to take effect before its experiment is deleted.
const POD_KILL_TIME: Duration = Duration::from_secs(3);

/// The operations that differ between the simulated cluster and a live one.
pub trait Platform {
    /// Injects a fault of nodes or of the leader, and returns when the fault has ended.
    fn fail_machines<'a>(&'a self, fault: &'a PlannedFault) -> LocalBoxFuture<'a, Result<()>>;

    /// Runs at the end of the warm-up and of each second. An error ends the run.
    fn tick(&self) -> Result<()>;
}

/// Drives one run of a scenario.
pub struct Driver {
    /// The client of the cluster.
    pub client: Client,
    /// The manifests and the scenario.
    pub job: Rc<Job>,
    /// The recorder of the run's timeline.
    pub recorder: Rc<RefCell<Recorder>>,
    /// The load generators and experiments that the driver has created.
    pub created: CreatedObjects,
}

impl Driver {
    /// Returns a driver that has not sent any request yet.
    pub fn new(client: Client, job: Rc<Job>, recorder: Rc<RefCell<Recorder>>) -> Driver {
        Driver {
            created: CreatedObjects::new(client.clone()),
            client,
            job,
            recorder,
        }
    }

    /// Passes the changes of the pods in one namespace, or in all, to the recorder until the informer is dropped.
    pub fn watch_pods(&self, namespace: Option<String>) -> Informer {
        let options = InformerOptions {
            namespace,
            ..Default::default()
        };
        let (informer, mut changes) = Informer::start(self.client.clone(), kinds::POD, options);

        let recorder = self.recorder.clone();
        tokio::task::spawn_local(async move {
            while let Some(change) = changes.recv().await {
                recorder.borrow_mut().apply_pod_change(change);
            }
        });
        informer
    }

    /// Waits for the workloads, then starts a pod for each entry of the load, on `node` if that is set. Returns the
    /// names of those pods once they are ready.
    pub async fn start_load(&self, node: Option<&str>) -> Result<Vec<String>> {
        let job = &self.job;
        readiness::wait(&self.client, job, &self.recorder, &[]).await?;

        let mut pod_names = Vec::new();
        for (index, load) in job.scenario.load.iter().enumerate() {
            let generator = LoadGenerator {
                index,
                load,
                target: job.manifests.target(&load.service)?,
                namespace: &job.manifests.namespace,
                node,
                deadline: job.scenario.duration.duration() + readiness::start_timeout(job),
            };
            let pod = self
                .created
                .create(kinds::POD, "scenario-load", generator.pod())
                .await
                .context("failed to create a load generator")?;
            pod_names.push(pod.name);
        }

        readiness::wait(&self.client, job, &self.recorder, &pod_names).await?;
        Ok(pod_names)
    }

    /// Injects the faults and records the timeline, until the scenario's duration has passed.
    pub async fn run(&self, platform: &dyn Platform, faults: &[PlannedFault]) -> Result<()> {
        sleep(WARM_UP_TIME).await;
        platform.tick()?;
        self.recorder.borrow_mut().start();

        let start = Instant::now();
        let injections = faults
            .iter()
            .map(|fault| self.inject_on_time(platform, fault, start));
        let injecting = try_join_all(injections);
        tokio::select! {
            biased;
            result = self.record_seconds(platform, start) => result,
            Err(error) = injecting => Err(error),
        }
    }

    /// Creates an experiment, and deletes it after `length`.
    pub async fn run_experiment(&self, experiment: Experiment, length: Duration) -> Result<()> {
        let created = self
            .created
            .create(experiment.kind, "scenario", experiment.object)
            .await?;
        sleep(length).await;
        self.created.delete(&created).await
    }

    async fn record_seconds(&self, platform: &dyn Platform, start: Instant) -> Result<()> {
        let seconds = self.job.scenario.duration.0.div_ceil(1000);
        for second in 1..=seconds {
            sleep_until(start + Duration::from_secs(second)).await;
            platform.tick()?;
            self.recorder.borrow_mut().finish_second();
        }
        Ok(())
    }

    async fn inject_on_time(
        &self,
        platform: &dyn Platform,
        fault: &PlannedFault,
        start: Instant,
    ) -> Result<()> {
        sleep_until(start + fault.at.duration()).await;
        self.recorder.borrow_mut().record_fault(fault);
        self.inject(platform, fault)
            .await
            .with_context(|| format!("failed to inject the {fault}"))
    }

    async fn inject(&self, platform: &dyn Platform, fault: &PlannedFault) -> Result<()> {
        match fault.fault_type {
            FaultType::NodeLoss
            | FaultType::NodePartition
            | FaultType::ZoneLoss
            | FaultType::LeaderLoss
            | FaultType::LeaderPartition => platform.fail_machines(fault).await,
            FaultType::Rollout => self.restart_workload(&fault.target).await,
            FaultType::PodKill | FaultType::PodFailure | FaultType::Latency | FaultType::Errors => {
                let experiment = Experiment::for_workload(fault, &self.job.manifests)?;
                let length = match fault.fault_type {
                    FaultType::PodKill => POD_KILL_TIME,
                    _ => fault.length.duration(),
                };
                self.run_experiment(experiment, length).await
            }
        }
    }

    /// Starts a rollout, as `kubectl rollout restart` does.
    async fn restart_workload(&self, id: &str) -> Result<()> {
        let workload = self
            .job
            .manifests
            .workload(id)
            .context("unknown workload")?;
        let annotations = json!({"kubectl.kubernetes.io/restartedAt": trireme_client::now()});
        let patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});

        let kind = kind_of(workload.object)?;
        let namespace = meta::namespace(workload.object);
        let name = meta::name(workload.object);
        let request = async || {
            self.client
                .patch(&kind, namespace, name, "", PatchType::Merge, &patch)
                .await
        };
        retry(request).await?;
        Ok(())
    }
}
