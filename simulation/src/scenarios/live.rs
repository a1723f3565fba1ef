//! Runs a scenario on a live cluster, with the user's own permissions and inside one namespace.

mod load_log;
mod sampler;
mod supervisor;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use trireme_model::heartbeat;
use trireme_scenario::{FaultType, PlannedFault, Report, Run};

use super::driver::{Driver, Platform};
use super::experiments::Experiment;
use super::job::Job;
use super::load::{self, LOAD_LABEL, LoadGenerator};
use super::output::{clear_progress, show_progress};
use super::pods;
use super::readiness::BEFORE_FAULTS;
use super::recorder::Recorder;
use super::rest::{FIELD_MANAGER, RestClient};
use sampler::Sampler;

/// The time for deleting the load generators and experiments. Those that remain expire by themselves.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);
const PROGRESS_INTERVAL_S: usize = 5;

/// Checks that the namespace allows experiments, and removes the faults that would reach beyond it.
pub fn prepare(job: &mut Job) -> Result<()> {
    let name = &job.manifests.namespace;
    let namespace = job.manifests.find("Namespace", name);
    ensure!(
        namespace.is_some_and(|source| trireme_chaos::is_enabled(&source.object)),
        "chaos experiments are not enabled in namespace {name}; an administrator can run `trireme chaos enable {name}`"
    );

    let faults = &mut job.scenario.faults;
    if faults.iter().any(|fault| !fault.fault_type.can_run_live()) {
        faults.retain(|fault| fault.fault_type.can_run_live());
        ensure!(
            !faults.is_empty(),
            "it has only faults that a live run cannot inject: those of the leader, slowdown and job-hang"
        );

        let note = "The faults of the leader, slowdown and job-hang are left out of both runs, because a live run cannot inject them.";
        eprintln!("{note}");
        job.manifests.notes.insert(note.into());
    }
    Ok(())
}

/// Runs the faults of the report's simulated seed on the live cluster, and adds the result to the report. A run that
/// ends early is reported as aborted; it is an error only if it has not recorded a single second.
pub async fn run(rest: RestClient, job: Job, report: &mut Report) -> Result<()> {
    let job = Rc::new(job);
    let faults = job.scenario.plan(&job.manifests, report.simulated.seed);
    let recorder = Rc::new(RefCell::new(Recorder::new(job.clone())));
    let client = rest.access.client(FIELD_MANAGER)?;
    let cluster = LiveCluster {
        rest,
        driver: Driver::new(client, job.clone(), recorder.clone()),
    };

    let _informers = cluster.driver.watch(Some(job.manifests.namespace.clone()));
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    show_progress("Waiting for the workloads and the load generators");
    let result = tokio::select! {
        result = cluster.run_scenario(&faults) => result,
        _ = interrupt.recv() => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("terminated")),
    };
    clear_progress();

    let timeline = std::mem::take(&mut recorder.borrow_mut().timeline);
    cluster.clean_up(&mut report.notes).await;
    if timeline.seconds.is_empty() {
        return result;
    }

    if faults.iter().any(|fault| fault.fault_type.affects_nodes()) {
        let note = "The live run cut off and stopped this namespace's pods on the lost nodes. The nodes kept running, so those pods were not replaced.";
        report.notes.push(note.into());
    }
    if faults
        .iter()
        .any(|fault| matches!(fault.fault_type, FaultType::Drain | FaultType::NodeUpgrade))
    {
        report.notes.push("The live run evicted this namespace's pods from the drained nodes, but did not cordon them.".into());
    }
    let run = Run::new(report.simulated.seed, faults, timeline);
    let aborted = result.err().map(|error| format!("{error:#}"));
    report.add_live(&job.manifests, &job.scenario, run, aborted);
    report.finish(&job.manifests, &job.scenario);
    Ok(())
}

struct LiveCluster {
    rest: RestClient,
    driver: Driver,
}

impl LiveCluster {
    async fn run_scenario(&self, faults: &[PlannedFault]) -> Result<()> {
        let driver = &self.driver;
        self.require_start(&[]).await?;
        let generators = load::generators(&driver.job, None)?;
        let load_pods = driver.create_load(&generators).await?;
        self.require_start(&load_pods).await?;

        let sampler = Sampler {
            rest: &self.rest,
            client: &driver.client,
            recorder: &driver.recorder,
        };
        // The first sample sets the baseline of the counters.
        sampler.sample().await;

        tokio::select! {
            result = driver.run(self, faults) => result,
            Err(error) = self.record_requests(&load_pods, &generators) => Err(error),
            result = supervisor::supervise(&driver.client, &self.rest.namespace, &driver.created) => result,
            never = sampler.run() => match never {},
        }
    }

    /// Waits until all workloads and the pods named `load_pods` are ready. Fails if that stops making progress.
    async fn require_start(&self, load_pods: &[String]) -> Result<()> {
        let driver = &self.driver;
        match driver.wait_for_start(load_pods).await.first() {
            Some(shortfall) => bail!(
                shortfall
                    .describe(&driver.client, &driver.recorder, BEFORE_FAULTS)
                    .await
            ),
            None => Ok(()),
        }
    }

    /// Records the requests of all load generators. `pods` has the name of each one.
    async fn record_requests(
        &self,
        pods: &[String],
        generators: &[LoadGenerator<'_>],
    ) -> Result<()> {
        let readers = pods.iter().zip(generators).map(|(pod, generator)| {
            let service = &generator.target.service;
            load_log::record_requests(&self.rest, pod, service, &self.driver.recorder)
        });
        try_join_all(readers).await?;
        Ok(())
    }

    /// Deletes the load generators and experiments, and adds a note for each one that remains.
    async fn clean_up(&self, notes: &mut Vec<String>) {
        let created = &self.driver.created;
        let objects = created.remaining();
        let deletions = join_all(objects.iter().map(|object| created.delete(object)));
        // An object whose deletion fails or times out remains, and gets a note below.
        let _ = timeout(CLEANUP_TIMEOUT, deletions).await;

        for object in created.remaining() {
            notes.push(format!(
                "Failed to delete {} {}. It ends by itself.",
                object.kind.kind(),
                object.name
            ));
        }
    }

    /// Returns the names of the ready pods on the nodes, except for load generators.
    fn application_pods_on(&self, nodes: &[String]) -> Vec<String> {
        let recorder = self.driver.recorder.borrow();
        recorder
            .pods()
            .filter(|pod| pod.is_ready && pod.is_on_any(nodes))
            .filter(|pod| pods::label(&pod.object, LOAD_LABEL).is_none())
            .map(|pod| pod.name().to_owned())
            .collect()
    }

    /// Applies an experiment to the pods, from `delay` after the start of a fault until its end.
    async fn affect_pods(
        &self,
        pods: &[String],
        experiment: Experiment,
        fault: &PlannedFault,
        delay: Duration,
    ) -> Result<()> {
        let length = fault.length.duration().saturating_sub(delay);
        if pods.is_empty() || length.is_zero() {
            return Ok(());
        }

        sleep(delay).await;
        let experiment = experiment.on_pods(&self.rest.namespace, pods, length.into());
        self.driver.run_experiment(experiment, length).await
    }
}

impl Platform for LiveCluster {
    fn is_live(&self) -> bool {
        true
    }

    fn update_idle_state(&self, _: &[PlannedFault]) -> bool {
        false
    }

    /// Gives the namespace's pods on the nodes the symptoms of a lost node: they stop responding at once, and become
    /// unready when the node's grace period has passed.
    fn inject<'a>(&'a self, fault: &'a PlannedFault) -> LocalBoxFuture<'a, Result<()>> {
        let pods = self.application_pods_on(&fault.nodes(&self.driver.job.manifests));
        Box::pin(async move {
            let partition = Experiment::partition();
            let failure = Experiment::pod_failure();
            tokio::try_join!(
                self.affect_pods(&pods, partition, fault, Duration::ZERO),
                self.affect_pods(&pods, failure, fault, heartbeat::GRACE_PERIOD),
            )?;
            Ok(())
        })
    }

    /// Shows the progress, and aborts the run if a guard has failed.
    fn tick(&self) -> Result<()> {
        let scenario = &self.driver.job.scenario;
        let recorder = self.driver.recorder.borrow();
        let seconds = &recorder.timeline.seconds;
        let elapsed_s = seconds.len();
        if elapsed_s % PROGRESS_INTERVAL_S == 1 {
            show_progress(&format!(
                "Running live: {elapsed_s}s of {}",
                scenario.duration
            ));
        }

        let mut expectations = scenario.expectations.iter();
        if let Some(guard) = expectations.find(|expectation| expectation.trips(seconds)) {
            bail!("\"{guard}\" failed at {elapsed_s}s");
        }
        Ok(())
    }
}
