//! `trireme simulate --measure`: learns the models of the applications from one run of each workload's pod.
//!
//! The pod is a copy that no Service selects and that has none of the workload's volumes. It is observed only through
//! the API server's proxy to pods, so its image needs no tools, and the cluster can be Trireme or Kubernetes.

mod copy;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::future::join_all;
use http::{Method, StatusCode};
use k8s_openapi::api::core::v1::{ContainerState, Pod as PodObject};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};
use trireme_model::json::items;
use trireme_model::quantity::Quantity;
use trireme_model::typed::Typed;
use trireme_scenario::{Bytes, Millis, Workload};
use trireme_simulation_flags::Common;

use super::api::is_ready;
use super::output::{check_path, clear_progress, show_progress, warn, write_file};
use super::rest::RestClient;
use super::{input, pods, snapshot};
use copy::{MAX_RUN_TIME, PodCopy};

/// The resolution of the measured times.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A port that neither refuses a connection nor responds within this time is open, and does not serve HTTP.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time after its start in which an application may open further ports.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The time in which a default liveness probe kills a container.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Covers two scrapes of metrics-server.
const METRICS_TIMEOUT: Duration = Duration::from_secs(40);
/// The time from the deletion of a pod until its containers get SIGTERM, on a cluster that is not busy.
const SIGNAL_DELAY: Duration = Duration::from_millis(300);
/// No application listens on this port, so connections to it show whether the API server reaches the pod.
const CLOSED_PORT: u16 = 1;

/// The fields of an application's model that were measured.
#[derive(Default, Serialize)]
struct Measurement {
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    ports: BTreeSet<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    startup: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shutdown: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<String>,
}

/// Measures the workloads of a live namespace one after the other, and writes a scenario with the results. Returns false
/// if one of them could not be measured.
pub async fn run(flags: &Common, file: &Path) -> Result<bool> {
    check_path("--measure", file)?;
    ensure!(
        !file.exists(),
        "invalid --measure {}: the file exists; choose another name",
        file.display()
    );

    let rest = RestClient::from_flags(flags)?;
    let manifests = snapshot::read(&rest, snapshot::Scope::OneNamespace).await?;
    let job = input::load_job(None, manifests, Default::default())?;

    let mut terminate = signal(SignalKind::terminate())?;
    let mut applications = BTreeMap::new();
    let workloads: Vec<Workload> = job
        .manifests
        .workloads()
        .filter(|workload| workload.replicas() > 0)
        .collect();
    for workload in &workloads {
        show_progress(&format!("Measuring {}", workload.id));
        let pod = Pod {
            rest: &rest,
            copy: PodCopy::new(&job, workload)?,
        };
        let result = tokio::select! {
            result = pod.measure() => Some(result),
            _ = tokio::signal::ctrl_c() => None,
            _ = terminate.recv() => None,
        };
        pod.delete(Some(1)).await;
        clear_progress();

        match result.context("interrupted")? {
            Ok(measurement) => drop(applications.insert(&workload.id, measurement)),
            Err(error) => warn(format!("failed to measure {}: {error:#}", workload.id)),
        }
    }

    ensure!(!applications.is_empty(), "no workload could be measured");
    let text = trireme_yaml::manifest::to_string(&json!({"applications": applications}))?;
    write_file(file, &text)?;
    eprintln!(
        "Wrote {} of {} workload(s) to {}",
        applications.len(),
        workloads.len(),
        file.display()
    );
    Ok(applications.len() == workloads.len())
}

/// The state of a port.
#[derive(Clone, Copy, PartialEq)]
enum Port {
    Closed,
    /// The port accepts connections, but responds with an error, in another protocol or not at all.
    Open,
    Healthy,
}

/// The copy of a workload's pod on the cluster.
struct Pod<'a> {
    rest: &'a RestClient,
    copy: PodCopy,
}

impl Pod<'_> {
    async fn measure(&self) -> Result<Measurement> {
        let pods = self.rest.pods_path();
        let manifest = Some(&self.copy.manifest);
        self.rest.call(Method::POST, &pods, manifest).await?;

        let startup = timeout(MAX_RUN_TIME / 2, self.measure_startup())
            .await
            .map_err(|_| {
                anyhow!(
                    "its copy did not both become ready and serve on one of its ports within {}",
                    Millis::from(MAX_RUN_TIME / 2)
                )
            })??;

        sleep(SETTLE_TIME).await;
        let ports = self.open_ports().await?;
        self.check_liveness().await?;
        // An idle runtime has not filled the heap that its settings allow.
        let memory = self
            .measure_memory()
            .await
            .map(|bytes| bytes.max(self.copy.inferred_memory));
        let shutdown = match self.copy.main_port.filter(|port| ports.contains(port)) {
            Some(port) => Some(self.measure_shutdown(port).await?),
            None => None,
        };
        Ok(Measurement {
            ports,
            startup: startup.map(|time| Millis::from(time).to_string()),
            shutdown: shutdown.map(|time| Millis::from(time).to_string()),
            memory: memory.map(|bytes| bytes.to_string()),
        })
    }

    /// Returns the time from the start of the main container until it serves. Without a port, that is unknown.
    async fn measure_startup(&self) -> Result<Option<Duration>> {
        while self.main_state().await?.running.is_none() {
            sleep(POLL_INTERVAL).await;
        }
        let started = Instant::now();
        ensure!(
            self.probe(CLOSED_PORT, "/").await? == Port::Closed,
            "the API server cannot connect to its pods; a NetworkPolicy may drop the connections"
        );

        let mut serving_after = None;
        loop {
            // A probe is not always a request that the proxy can send, so the pod must also become ready.
            if serving_after.is_none() && self.is_serving().await? {
                serving_after = Some(started.elapsed());
            }
            self.main_state().await?;
            let has_waited = serving_after.is_some() || self.copy.main_port.is_none();
            if has_waited && is_ready(&self.get(&self.path()).await?) {
                let by_probe = started.elapsed().saturating_sub(self.copy.probe_delay);
                return Ok(serving_after.map(|time| time.max(by_probe).max(POLL_INTERVAL)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The copy has no liveness probe, which would kill an application that is only slow to start.
    async fn check_liveness(&self) -> Result<()> {
        let Some((port, path)) = &self.copy.liveness_check else {
            return Ok(());
        };
        let deadline = Instant::now() + LIVENESS_TIMEOUT;
        while self.probe(*port, path).await? != Port::Healthy {
            ensure!(
                Instant::now() < deadline,
                "its copy is ready, but fails its liveness probe: GET {path} on port {port}"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn is_serving(&self) -> Result<bool> {
        Ok(match (&self.copy.health_check, self.copy.main_port) {
            (Some((port, path)), _) => self.probe(*port, path).await? == Port::Healthy,
            (None, Some(_)) => !self.open_ports().await?.is_empty(),
            (None, None) => false,
        })
    }

    /// Returns the memory of the main container, unless the cluster has no metrics for it.
    async fn measure_memory(&self) -> Option<Bytes> {
        let name = &self.copy.name;
        let namespace = &self.rest.namespace;
        let list_path = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods");
        let deadline = Instant::now() + METRICS_TIMEOUT;
        while Instant::now() < deadline && self.get(&list_path).await.is_ok() {
            let metrics = self.get(&format!("{list_path}/{name}")).await;
            if let Some(quantity) = memory_usage(&metrics.unwrap_or_default(), &self.copy.container)
            {
                return quantity.value().try_into().ok().map(Bytes);
            }
            sleep(Duration::from_secs(1)).await;
        }
        warn(format!(
            "the memory of {name} is unknown, because the Metrics API did not return it"
        ));
        None
    }

    /// Deletes the pod, and returns the time for which it still accepted connections on a port.
    async fn measure_shutdown(&self, port: u16) -> Result<Duration> {
        self.delete(None).await;
        let deleted = Instant::now();
        let mut last_open = Duration::ZERO;
        loop {
            let before = deleted.elapsed();
            if before > self.copy.grace_period
                || !self
                    .probe(port, "/")
                    .await
                    .is_ok_and(|state| state != Port::Closed)
            {
                return Ok(last_open.saturating_sub(SIGNAL_DELAY));
            }
            last_open = before;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn open_ports(&self) -> Result<BTreeSet<u16>> {
        let candidates = &self.copy.candidate_ports;
        let states = join_all(candidates.iter().map(|port| self.probe(*port, "/"))).await;
        let mut open = BTreeSet::new();
        for (port, state) in candidates.iter().zip(states) {
            if state? != Port::Closed {
                open.insert(*port);
            }
        }
        Ok(open)
    }

    /// Sends a GET request to a port of the pod.
    async fn probe(&self, port: u16, path: &str) -> Result<Port> {
        let proxy_path = format!("{}:{port}/proxy{path}", self.path());
        let Ok(response) = timeout(RESPONSE_TIMEOUT, self.rest.get(&proxy_path)).await else {
            return Ok(Port::Open);
        };
        let response = response?;

        // The API server returns its own errors as a Status, and gives the cause only in its message.
        let body = response.json_or_null();
        let message = body["message"].as_str().unwrap_or_default();
        Ok(match response.status {
            status if status.is_success() || status.is_redirection() => Port::Healthy,
            _ if body["kind"] != "Status" => Port::Open,
            _ if message.to_lowercase().contains("refused") => Port::Closed,
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST
                if message.contains(&self.copy.name) =>
            {
                bail!("{message}")
            }
            _ => Port::Open,
        })
    }

    fn path(&self) -> String {
        format!("{}/{}", self.rest.pods_path(), self.copy.name)
    }

    async fn get(&self, path: &str) -> Result<Value> {
        self.rest.call(Method::GET, path, None).await
    }

    /// Returns the state of the main container. Fails if the pod will not run.
    async fn main_state(&self) -> Result<ContainerState> {
        let pod = PodObject::read(self.get(&self.path()).await?)?;
        if let Some(scheduled) = pods::condition(&pod, "PodScheduled")
            && scheduled.reason.as_deref() == Some("Unschedulable")
        {
            bail!("its copy cannot be scheduled: {}", json!(scheduled.message));
        }

        let state = pods::container_statuses(&pod)
            .find(|status| status.name == self.copy.container)
            .and_then(|status| status.state.clone())
            .unwrap_or_default();
        if let Some(exit) = state.terminated {
            let reason = json!(exit.reason);
            bail!("its copy exited with code {} ({reason})", exit.exit_code);
        }
        ensure!(
            pods::phase(&pod) != Some("Failed"),
            "an init container of its copy failed"
        );
        Ok(state)
    }

    /// Starts the deletion of the pod. If that fails, the pod ends at its deadline.
    async fn delete(&self, grace_period_s: Option<u64>) {
        let options = json!({"gracePeriodSeconds": grace_period_s});
        let path = self.path();
        let _ = self.rest.call(Method::DELETE, &path, Some(&options)).await;
    }
}

/// Returns the memory of a container in a PodMetrics object, for which the model has no type.
fn memory_usage(metrics: &Value, container: &str) -> Option<Quantity> {
    let mut containers = items(&metrics["containers"]).iter();
    let entry = containers.find(|entry| entry["name"] == container)?;
    Quantity::parse(entry["usage"]["memory"].as_str()?).ok()
}
