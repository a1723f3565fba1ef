//! The scenario file; see `docs/testing/scenarios.md`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::manifests::Toleration;
use crate::{
    Bytes, Check, Expectation, Fault, Manifests, Millis, NodeGroup, Percent, Profile, Severity,
    Suppression,
};

/// The load on an application, the faults to inject, and the expectations that must hold meanwhile.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Scenario {
    /// The length of the run, from the end of the warm-up.
    pub duration: Millis,
    /// The timing of the cluster.
    pub profile: Profile,
    pub(crate) nodes: Vec<NodeGroup>,
    /// The behaviour of each workload's main container, by workload ID.
    pub applications: BTreeMap<String, Application>,
    /// The load generators.
    pub load: Vec<Load>,
    /// The faults to inject. [`Scenario::plan`] fixes their random times and targets.
    pub faults: Vec<Fault>,
    /// The conditions that decide whether a run passes.
    pub expectations: Vec<Expectation>,
    /// The findings and assumptions that do not fail the run.
    pub suppressions: Vec<Suppression>,
    /// The behaviour that follows from the sections that the file omits.
    #[serde(skip)]
    pub mode: Mode,
}

/// The behaviour of a run that a scenario file cannot set.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Mode {
    /// True if the load is the default one, which only measures availability and stands for any permitted client.
    pub has_default_load: bool,
    /// True if the cluster is known to be Trireme, where no NetworkPolicy blocks DNS and no webhook blocks its own pods.
    pub targets_trireme: bool,
    /// If set, the cluster first runs for this time without a fault. Each fault then hits its own copy of that cluster.
    pub steady_time: Option<Millis>,
    /// If set, a simulation skips the time in which nothing changes and all requests succeed within this latency.
    pub idle_latency: Option<Millis>,
    /// True if the scenario states its own expectations. Whatever fails one of those is an error.
    pub has_own_expectations: bool,
    /// The lowest severity of the findings that fail a run.
    pub fail_on: Severity,
}

/// The part of an application that its HTTP and gRPC probes pass through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProbeHandling {
    /// Probes have their own handler, which is never slow.
    Separate,
    /// Probes wait for capacity and CPU. A probe of a path that gets requests is such a request.
    Queued,
    /// Probes are requests, with their latency and calls, and they need the quorum.
    Full,
}

/// The model of a workload's main container.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Application {
    /// The name of the main container.
    pub container: String,
    /// The ports on which the pod listens. If there are none, it listens on all.
    pub ports: BTreeSet<u16>,
    /// The median time that a request takes, excluding its calls.
    pub latency: Millis,
    /// The 99th percentile of that time. If set, the latency is log-normal; otherwise it is constant.
    pub latency_p99: Option<Millis>,
    /// The number of requests that a pod handles concurrently.
    pub capacity: u32,
    /// The number of requests that can wait for capacity. Further requests get status 503.
    pub queue: u32,
    /// The share of requests that get status 500.
    pub error_rate: Percent,
    /// The time from the start of the container until it listens.
    pub startup: Millis,
    /// The time for which a pod still accepts requests after SIGTERM.
    pub shutdown: Millis,
    /// The Services that each request calls in order, as `SERVICE[:PORT][/PATH]`.
    pub calls: Vec<String>,
    /// The timeout of each call.
    pub timeout: Millis,
    /// The Services that the pods must be able to reach, although not every request calls them.
    pub dependencies: Vec<String>,
    /// The CPU time of each request.
    pub cpu: Millis,
    /// The CPU time of the start.
    pub startup_cpu: Millis,
    /// The memory of an idle container.
    pub memory: Bytes,
    /// The memory of each request that is being handled or is waiting.
    pub memory_per_request: Bytes,
    /// The handling of probes.
    pub probes: ProbeHandling,
    /// The number of pods that must reach each other to serve requests. Zero means that pods are independent.
    pub quorum: u64,
    /// True if only one pod may run, so that more replicas are no remedy.
    pub single_writer: bool,
    /// The time for which the pod of a Job runs.
    pub runtime: Millis,
    #[serde(skip)]
    pub(crate) known: KnownFields,
}

/// The fields of an [`Application`] that the scenario or the manifests show. The others are assumptions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KnownFields {
    pub(crate) startup: bool,
    pub(crate) shutdown: bool,
    pub(crate) quorum: bool,
}

/// A load generator: a pod that sends requests to one Service at a fixed rate.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Load {
    /// The destination, as `SERVICE[:PORT][/PATH]`, or as the URL of a route on the gateway.
    pub service: String,
    /// The number of requests per second.
    pub rate: f64,
    /// The timeout of each request.
    pub timeout: Millis,
    /// The ServiceAccount of the pod, which is its identity in the mesh.
    pub service_account: String,
}

impl Default for Application {
    fn default() -> Self {
        Application {
            container: String::new(),
            ports: BTreeSet::new(),
            latency: Millis(5),
            latency_p99: None,
            capacity: 100,
            queue: 500,
            error_rate: Percent(0.0),
            startup: Millis::from_secs(1),
            shutdown: Millis::ZERO,
            calls: Vec::new(),
            timeout: Millis::from_secs(60),
            dependencies: Vec::new(),
            cpu: Millis::ZERO,
            startup_cpu: Millis::ZERO,
            memory: Bytes(4 << 20),
            memory_per_request: Bytes(0),
            probes: ProbeHandling::Queued,
            quorum: 0,
            single_writer: false,
            runtime: Millis::ZERO,
            known: KnownFields::default(),
        }
    }
}

impl Application {
    /// Returns true if the application connects to Services.
    pub fn is_client(&self) -> bool {
        !self.calls.is_empty() || !self.dependencies.is_empty()
    }
}

impl Default for Load {
    fn default() -> Self {
        Load {
            service: String::new(),
            rate: 5.0,
            timeout: Millis::from_secs(2),
            service_account: "default".into(),
        }
    }
}

impl Scenario {
    /// Returns true if the expectations include this check.
    pub fn has_check(&self, check: Check) -> bool {
        self.expectations
            .iter()
            .any(|expectation| expectation.check == Some(check))
    }

    /// Returns the time from the loss of a node until the last of its pods is evicted, if it ever is.
    pub fn longest_eviction_time(&self, manifests: &Manifests) -> Millis {
        let tolerations =
            manifests
                .workloads()
                .map(|workload| match workload.lost_node_toleration() {
                    Toleration::Default => self.profile.default_toleration(),
                    Toleration::For(time) => time,
                    Toleration::Forever => Millis::ZERO,
                });
        self.profile.node_grace_period() + tolerations.max().unwrap_or_default()
    }

    /// Returns the model of a workload, or the default model if the scenario does not describe the workload.
    pub fn application(&self, workload: &str) -> Application {
        self.applications.get(workload).cloned().unwrap_or_default()
    }
}
