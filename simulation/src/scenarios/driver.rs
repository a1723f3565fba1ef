//! Runs a scenario through a cluster's API: starts the load, injects the faults on time, and records each second.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::{FusedFuture, FutureExt, LocalBoxFuture, try_join_all};
use tokio::time::{Instant, sleep};
use trireme_client::{Change, Client, Informer, InformerOptions};
use trireme_model::{kinds, meta};
use trireme_scenario::{Check, FaultType, Millis, PlannedFault, Second, SymptomKind};

use super::api;
use super::created::CreatedObjects;
use super::experiments::Experiment;
use super::job::Job;
use super::load::LoadGenerator;
use super::maintenance::Maintenance;
use super::readiness::{self, Shortfall};
use super::recorder::{Recorder, sleep_until};
use super::{pods, symptoms};

/// The time before the first measured second, in which endpoints reach the proxies and connection pools fill.
const WARM_UP_TIME: Duration = Duration::from_secs(2);
/// The time that a pod-kill gets to take effect before its experiment is deleted.
const POD_KILL_TIME: Duration = Duration::from_secs(3);
/// An isolated fault is over when no request has failed for this many seconds, which exceeds the default load's timeout.
const QUIET_SECONDS: usize = 3;

/// The operations that differ between the simulated cluster and a live one.
pub trait Platform {
    /// Returns true for a live cluster.
    fn is_live(&self) -> bool;

    /// Starts or stops sampling the load. Returns true if nothing would change until a fault starts, or one of the
    /// `active` ones ends.
    fn update_idle_state(&self, active: &[PlannedFault]) -> bool;

    /// Injects a fault for which the cluster has no API, and returns when the fault has ended.
    fn inject<'a>(&'a self, fault: &'a PlannedFault) -> LocalBoxFuture<'a, Result<()>>;

    /// Runs at the end of the warm-up and of each second. An error ends the run.
    fn tick(&self) -> Result<()>;
}

/// Drives one run of a scenario.
pub struct Driver {
    pub client: Client,
    pub job: Rc<Job>,
    pub recorder: Rc<RefCell<Recorder>>,
    /// The load generators and experiments that the driver has created.
    pub created: CreatedObjects,
    active_faults: RefCell<Vec<PlannedFault>>,
}

impl Driver {
    pub fn new(client: Client, job: Rc<Job>, recorder: Rc<RefCell<Recorder>>) -> Driver {
        Driver {
            created: CreatedObjects::new(client.clone()),
            client,
            job,
            recorder,
            active_faults: RefCell::default(),
        }
    }

    /// Passes the pods and Events of one namespace, or of all, to the recorder until the informers are dropped.
    pub fn watch(&self, namespace: Option<String>) -> Vec<Informer> {
        let start = |kind, field_selector: &str, apply: fn(&mut Recorder, Change)| {
            let options = InformerOptions {
                namespace: namespace.clone(),
                field_selector: field_selector.into(),
                ..Default::default()
            };
            let (informer, mut changes) = Informer::start(self.client.clone(), kind, options);
            let recorder = self.recorder.clone();
            tokio::task::spawn_local(async move {
                while let Some(change) = changes.recv().await {
                    apply(&mut recorder.borrow_mut(), change);
                }
            });
            informer
        };

        let mut informers = vec![start(kinds::POD, "", Recorder::apply_pod_change)];
        informers.extend(
            symptoms::EVENT_SELECTORS
                .map(|selector| start(kinds::EVENT, selector, Recorder::apply_event_change)),
        );
        informers
    }

    /// Creates the pods of load generators, and returns their names.
    pub async fn create_load<'a>(
        &self,
        generators: impl IntoIterator<Item = &'a LoadGenerator<'a>>,
    ) -> Result<Vec<String>> {
        let creations = generators.into_iter().map(|generator| {
            self.created
                .create(kinds::POD, "scenario-load", generator.pod())
        });
        let created = api::concurrently(creations)
            .await
            .context("failed to create a load generator")?;
        Ok(created.into_iter().map(|pod| pod.name).collect())
    }

    /// Waits for the start of all workloads and of the pods named `load_pods`. Returns those that do not start.
    pub async fn wait_for_start(&self, load_pods: &[String]) -> Vec<Shortfall> {
        let timeout = readiness::start_timeout(&self.job);
        readiness::wait(&self.job, &self.recorder, load_pods, timeout).await
    }

    /// Warms the application up, and [measures](Driver::measure) it.
    pub async fn run(&self, platform: &dyn Platform, faults: &[PlannedFault]) -> Result<()> {
        self.warm_up().await;
        self.measure(platform, faults).await
    }

    /// Lets the load run for a while. Call this before [`Driver::measure`].
    pub async fn warm_up(&self) {
        sleep(WARM_UP_TIME).await;
    }

    /// Injects the faults and records the timeline, until the scenario's duration or its time without faults has passed.
    /// Then waits, without recording requests, for what the checks need to know.
    pub async fn measure(&self, platform: &dyn Platform, faults: &[PlannedFault]) -> Result<()> {
        platform.tick()?;
        self.recorder.borrow_mut().start();

        let scenario = &self.job.scenario;
        let end = scenario.mode.steady_time.unwrap_or(scenario.duration);
        let injections = faults
            .iter()
            .map(|fault| self.inject_on_time(platform, fault));
        let mut injecting = try_join_all(injections).fuse();
        tokio::select! {
            biased;
            result = self.record_seconds(platform, faults, Some(end)) => result?,
            Err(error) = &mut injecting => return Err(error),
        }
        self.record_conditions().await;

        // A simulation also reports the findings of the checks that its scenario omits.
        let is_checked =
            scenario.has_check(Check::Completion) || scenario.has_check(Check::Convergence);
        if is_checked || !platform.is_live() && self.job.suite.is_none() {
            if !injecting.is_terminated() {
                injecting.await?;
            }
            self.wait_for_convergence().await;
        }
        Ok(())
    }

    /// Starts a new timeline, injects one fault, and records until the application has settled.
    pub async fn run_isolated(&self, platform: &dyn Platform, fault: &PlannedFault) -> Result<()> {
        platform.tick()?;
        self.recorder.borrow_mut().start();

        let episode = async {
            self.inject_on_time(platform, fault).await?;
            self.wait_for_convergence().await;
            self.wait_for_quiet().await;
            self.record_conditions().await;
            Ok(())
        };
        tokio::select! {
            biased;
            result = self.record_seconds(platform, std::slice::from_ref(fault), None) => result,
            result = episode => result,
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

    /// Finishes each second until `end`, and skips idle time.
    async fn record_seconds(
        &self,
        platform: &dyn Platform,
        faults: &[PlannedFault],
        end: Option<Millis>,
    ) -> Result<()> {
        let recorded = || Millis::from_secs(self.recorder.borrow().timeline.seconds.len() as u64);
        while end.is_none_or(|end| recorded() < end) {
            sleep_until(&self.recorder, recorded() + Millis::from_secs(1)).await;
            platform.tick()?;
            self.recorder.borrow_mut().finish_second();

            if platform.update_idle_state(&self.active_faults.borrow()) {
                let events = faults
                    .iter()
                    .flat_map(|fault| [fault.at, fault.at + fault.length])
                    .chain(end);
                let next_event = events
                    .filter(|time| *time >= recorded())
                    .min()
                    .unwrap_or_default();
                self.recorder
                    .borrow_mut()
                    .skip_to((next_event.duration().as_secs() as usize).saturating_sub(1));
            }
        }
        Ok(())
    }

    async fn inject_on_time(&self, platform: &dyn Platform, fault: &PlannedFault) -> Result<()> {
        sleep_until(&self.recorder, fault.at).await;
        self.recorder.borrow_mut().record_fault(fault);

        self.active_faults.borrow_mut().push(fault.clone());
        let result = self.inject(platform, fault).await;
        self.active_faults
            .borrow_mut()
            .retain(|other| other != fault);
        self.recorder.borrow_mut().record_minor_change();
        result.with_context(|| format!("failed to inject the {fault}"))
    }

    async fn inject(&self, platform: &dyn Platform, fault: &PlannedFault) -> Result<()> {
        let manifests = &self.job.manifests;
        let maintenance = self.maintenance(platform);
        let length = fault.length.duration();
        match fault.fault_type {
            FaultType::NodeLoss
            | FaultType::NodePartition
            | FaultType::ZoneLoss
            | FaultType::LeaderLoss
            | FaultType::LeaderPartition
            | FaultType::Slowdown
            | FaultType::JobHang => platform.inject(fault).await,
            FaultType::Rollout => {
                let workload = manifests.workload(&fault.target);
                maintenance
                    .roll_out(&workload.context("unknown workload")?)
                    .await
            }
            FaultType::Drain => maintenance.drain(&fault.target, length).await,
            FaultType::NodeUpgrade => maintenance.upgrade(&fault.nodes(manifests)).await,
            FaultType::PodKill | FaultType::PodFailure | FaultType::Latency | FaultType::Errors => {
                let experiment = Experiment::for_workload(fault, manifests)?;
                let length = match fault.fault_type {
                    FaultType::PodKill => POD_KILL_TIME,
                    _ => length,
                };
                self.run_experiment(experiment, length).await
            }
        }
    }

    /// Returns the performer of drains and rollouts.
    pub fn maintenance(&self, platform: &dyn Platform) -> Maintenance<'_> {
        Maintenance {
            client: &self.client,
            job: &self.job,
            recorder: &self.recorder,
            active_faults: &self.active_faults,
            may_cordon: !platform.is_live(),
        }
    }

    /// Records the workloads that do not become ready again.
    async fn wait_for_convergence(&self) {
        let timeout = self.job.stall_timeout();
        for shortfall in readiness::wait(&self.job, &self.recorder, &[], timeout).await {
            let message = shortfall
                .describe(&self.client, &self.recorder, "after the faults")
                .await;
            let timeline = &mut self.recorder.borrow_mut().timeline;
            timeline.add_symptom(&shortfall.id, SymptomKind::NotRecovered, &message);
        }
    }

    /// Waits until old pods are gone and requests succeed, or until they should have.
    async fn wait_for_quiet(&self) {
        let deadline = Instant::now() + self.job.scenario.profile.recovery_time().duration() * 2;
        let is_quiet = |second: &Second| second.requests.values().all(|counts| counts.failed == 0);
        let mut quiet_seconds = 0;
        while quiet_seconds < QUIET_SECONDS && Instant::now() < deadline {
            sleep(Duration::from_secs(1)).await;
            let recorder = self.recorder.borrow();
            let is_terminating = recorder.pods().any(|pod| pods::is_terminating(&pod.object));
            if !is_terminating && recorder.timeline.seconds.last().is_some_and(is_quiet) {
                quiet_seconds += 1;
            } else {
                quiet_seconds = 0;
            }
        }
    }

    async fn record_conditions(&self) {
        let manifests = &self.job.manifests;
        for kind in [kinds::HORIZONTAL_POD_AUTOSCALER, kinds::HTTP_ROUTE] {
            for manifest in manifests.of_kind(kind.kind()) {
                let namespace = meta::namespace(manifest);
                if let Ok(object) = self.client.get(kind, namespace, meta::name(manifest)).await {
                    let timeline = &mut self.recorder.borrow_mut().timeline;
                    symptoms::record_conditions(timeline, manifests, &object);
                }
            }
        }
    }
}
