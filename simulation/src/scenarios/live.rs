//! Runs a scenario on a live cluster, with the user's own permissions and inside one namespace.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::StreamExt;
use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use http_body_util::BodyExt;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use trireme_model::{ambient, kinds, meta};
use trireme_scenario::{Millis, PlannedFault, Report, Run};

use super::Job;
use super::driver::{Driver, Experiment, LOAD_LABEL, Platform};
use super::recorder::Recorder;
use super::rest::{FIELD_MANAGER, Rest};
use super::seeds::progress;
use crate::cluster::NODE_GRACE_PERIOD;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A run is aborted if an experiment is not in effect after this long, or if the API does not respond for this long.
const INJECTION_TIMEOUT: Duration = Duration::from_secs(10);
const API_TIMEOUT: Duration = Duration::from_secs(15);
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(900);
const MAX_CONCURRENT_SCRAPES: usize = 32;

struct Live {
    rest: Rest,
    driver: Driver,
}

/// Checks that the namespace allows experiments, and removes the faults that would reach beyond it.
pub fn prepare(
    Job {
        manifests,
        scenario,
        ..
    }: &mut Job,
) -> Result<()> {
    let name = &manifests.namespace;

    let is_enabled = manifests
        .find("Namespace", name)
        .is_some_and(|it| trireme_chaos::is_enabled(&it.object));
    ensure!(
        is_enabled,
        "chaos experiments are not enabled in namespace {name}; an administrator can run `trireme chaos enable {name}`"
    );
    if scenario
        .faults
        .extract_if(.., |it| it.fault_type.affects_leader())
        .count()
        > 0
    {
        let note = "The faults of the leader are left out of both runs, because they would affect other namespaces.";
        ensure!(
            !scenario.faults.is_empty(),
            "it has only faults of the leader, which would affect other namespaces"
        );
        eprintln!("{note}");
        manifests.notes.insert(note.into());
    }
    Ok(())
}

/// Runs the faults of the report's simulated seed, and adds the result to the report.
pub async fn run(rest: Rest, job: Job, report: &mut Report) -> Result<()> {
    let job = Rc::new(job);
    let faults = report.simulated.faults.clone();
    let recorder = Rc::new(RefCell::new(Recorder::new(job.clone())));
    let driver = Driver {
        client: rest.access.client(FIELD_MANAGER)?,
        job: job.clone(),
        recorder: recorder.clone(),
        created: RefCell::default(),
    };
    let live = Live { rest, driver };
    let _pods = live
        .driver
        .watch_pods(Some(job.manifests.namespace.clone()));
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    progress("Waiting for the workloads and the load generators");

    let result = tokio::select! {
        result = live.observe(&faults) => result,
        _ = interrupt.recv() => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("terminated")),
    };
    progress("");

    let timeline = std::mem::take(&mut recorder.borrow_mut().timeline);
    let created = live.driver.created.borrow().clone();
    let _ = timeout(
        API_TIMEOUT,
        join_all(
            created
                .iter()
                .map(|(kind, object, _)| live.driver.delete(kind, object)),
        ),
    )
    .await;
    for (kind, object, _) in live.driver.created.borrow().iter() {
        report.notes.push(format!(
            "Failed to delete {} {}. It ends by itself.",
            kind.kind(),
            meta::name(object)
        ));
    }

    if timeline.seconds.is_empty() {
        return result;
    }
    if faults.iter().any(|it| it.fault_type.affects_nodes()) {
        report.notes.push("The live run cut off and stopped this namespace's pods on the lost nodes. The nodes kept running, so those pods were not replaced.".into());
    }

    let run = Run::new(report.simulated.seed, faults, timeline);
    report.add_live(
        &job.manifests,
        &job.scenario,
        run,
        result.err().map(|it| format!("{it:#}")),
    );
    Ok(())
}

impl Live {
    fn pod_path(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}/pods/{rest}", self.rest.namespace)
    }

    async fn observe(&self, faults: &[PlannedFault]) -> Result<()> {
        let pods = self.driver.start_load(None).await?;
        let loads = pods.iter().zip(&self.driver.job.scenario.load);
        // The first scrape sets the baseline of the counters.
        self.sample().await;
        let sampling = async {
            loop {
                tokio::join!(self.sample(), sleep(POLL_INTERVAL));
            }
        };
        tokio::select! {
            result = self.driver.run(self, faults) => result,
            Err(error) = try_join_all(loads.map(|(pod, load)| self.read_results(pod, &load.service))) => Err(error),
            result = self.supervise() => result,
            never = sampling => never,
        }
    }

    /// Records the requests that a load generator logs. Without them, guards cannot work, so their end is an error.
    async fn read_results(&self, pod: &str, target: &str) -> Result<()> {
        let service = self
            .driver
            .job
            .manifests
            .target(target)
            .map_err(anyhow::Error::msg)?
            .service;
        let response = self
            .rest
            .open(&self.pod_path(&format!("{pod}/log?container=load&follow=true&tailLines=1")))
            .await?;
        ensure!(
            response.status().is_success(),
            "failed to read the log of pod {pod}: {}",
            response.status()
        );

        let mut body = response.into_body();
        let mut text = String::new();
        while let Some(Ok(frame)) = body.frame().await {
            text += &String::from_utf8_lossy(&frame.into_data().unwrap_or_default());
            let complete = text.drain(..text.rfind('\n').map_or(0, |it| it + 1));
            for line in complete.as_str().lines() {
                let parsed = line
                    .split_once(' ')
                    .and_then(|(status, micros)| status.parse().ok().zip(micros.parse().ok()));
                let (status, micros) = parsed.with_context(|| {
                    format!("pod {pod} logged {line:?}; its node may run an older release")
                })?;
                self.driver.recorder.borrow_mut().request(
                    &service,
                    status,
                    Duration::from_micros(micros),
                );
            }
        }
        bail!("the log of load generator {pod} has ended")
    }

    /// Records the leader and the sidecars' statistics. Both are optional, because the user may lack the permissions.
    async fn sample(&self) {
        let recorder = &self.driver.recorder;
        let names: Vec<_> = recorder
            .borrow()
            .pods
            .values()
            .map(|it| &it.object)
            .filter(|pod| {
                let mut containers = ["initContainers", "containers"]
                    .into_iter()
                    .filter_map(|it| pod["spec"][it].as_array())
                    .flatten();
                pod["status"]["phase"] == "Running"
                    && containers.any(|it| it["name"] == ambient::PROXY_CONTAINER)
            })
            .map(|it| meta::name(it).to_owned())
            .collect();

        let scrapes = futures_util::stream::iter(names).for_each_concurrent(
            MAX_CONCURRENT_SCRAPES,
            |pod| async move {
                let path = self.pod_path(&format!("{pod}:15090/proxy/stats/prometheus"));
                let Ok(Ok((_, body))) = timeout(SCRAPE_TIMEOUT, self.rest.get(&path)).await else {
                    return;
                };
                for (name, cluster, value) in String::from_utf8_lossy(&body)
                    .lines()
                    .filter_map(cluster_statistic)
                {
                    recorder.borrow_mut().statistic(&pod, cluster, name, value);
                }
            },
        );
        if let ((), Ok(Ok(status))) = tokio::join!(
            scrapes,
            timeout(SCRAPE_TIMEOUT, self.driver.client.cluster_status())
        ) {
            let leader = status
                .servers
                .into_iter()
                .find(|it| it.role.eq_ignore_ascii_case("leader"))
                .and_then(|it| it.server);
            recorder
                .borrow_mut()
                .set_leader(leader.map_or("no leader".into(), |it| it.name));
        }
    }

    /// Returns an error when someone stops the experiments, or when one has no effect.
    async fn supervise(&self) -> Result<()> {
        let client = &self.driver.client;
        let namespace = &self.rest.namespace;
        let mut confirmed = Vec::new();
        loop {
            let object = timeout(API_TIMEOUT, client.get(kinds::NAMESPACE, "", namespace))
                .await
                .context("the API server does not respond")??;
            ensure!(
                trireme_chaos::is_enabled(&object),
                "chaos experiments were stopped in namespace {namespace}"
            );

            let created = self.driver.created.borrow().clone();
            for (kind, object, since) in created.iter().filter(|it| it.0 != kinds::POD) {
                let Ok(current) = client.get(kind, namespace, meta::name(object)).await else {
                    continue;
                };
                let name = format!("{} {}", kind.kind(), meta::name(object));
                let injected = super::recorder::condition(&current, "AllInjected");
                ensure!(
                    meta::annotation(&current, trireme_chaos::PAUSE_ANNOTATION) != Some("true"),
                    "{name} was paused"
                );
                match injected["reason"].as_str() {
                    _ if confirmed.contains(&name) => {}
                    _ if injected["status"] == "True" => confirmed.push(name),
                    Some(reason) => bail!("{name} has no effect: {reason}"),
                    None => ensure!(
                        since.elapsed() < INJECTION_TIMEOUT,
                        "{name} has no effect: a node does not respond"
                    ),
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Parses a line such as `envoy_cluster_NAME{cluster_name="CLUSTER"} VALUE`.
fn cluster_statistic(line: &str) -> Option<(&str, &str, u64)> {
    let (name, rest) = line
        .strip_prefix("envoy_cluster_")?
        .split_once("{cluster_name=\"")?;
    let (cluster, value) = rest.split_once("\"} ")?;
    Some((name, cluster, value.parse().ok()?))
}

impl Platform for Live {
    /// Gives the namespace's pods on the nodes the symptoms of a lost node: they fall silent, and are not ready once the
    /// node's grace period has passed.
    fn fail_machines<'a>(
        &'a self,
        driver: &'a Driver,
        fault: &'a PlannedFault,
    ) -> LocalBoxFuture<'a, Result<()>> {
        let nodes = fault.nodes(&driver.job.manifests);
        let namespace = &self.rest.namespace;
        let pods: Vec<_> = driver
            .recorder
            .borrow()
            .pods
            .values()
            .filter(|pod| {
                pod.is_ready
                    && nodes.iter().any(|it| it == pod.node())
                    && meta::label(&pod.object, LOAD_LABEL).is_none()
            })
            .map(|it| meta::name(&it.object).to_owned())
            .collect();
        Box::pin(async move {
            let hold = async |kind, delay, mut spec: serde_json::Value| {
                let length = fault.length.duration().saturating_sub(delay);
                if pods.is_empty() || length.is_zero() {
                    return Ok(());
                }
                sleep(delay).await;
                (spec["mode"], spec["selector"]) =
                    (json!("all"), json!({"pods": {namespace: pods}}));
                driver
                    .hold(
                        Experiment::new(kind, namespace, Millis(length.as_millis() as u64), spec),
                        length,
                    )
                    .await
            };
            let partition = hold(
                kinds::NETWORK_CHAOS,
                Duration::ZERO,
                json!({"action": "partition", "direction": "both"}),
            );
            let failure = hold(
                kinds::POD_CHAOS,
                NODE_GRACE_PERIOD,
                json!({"action": "pod-failure"}),
            );
            tokio::try_join!(partition, failure).map(drop)
        })
    }

    fn tick(&self) -> Result<()> {
        let (recorder, scenario) = (self.driver.recorder.borrow(), &self.driver.job.scenario);
        let seconds = &recorder.timeline.seconds;
        if seconds.len() % 5 == 1 {
            progress(&format!(
                "Running live: {}s of {}",
                seconds.len(),
                scenario.duration
            ));
        }
        match scenario.expectations.iter().find(|it| it.trips(seconds)) {
            Some(guard) => bail!("\"{guard}\" failed at {}s", seconds.len()),
            None => Ok(()),
        }
    }
}
