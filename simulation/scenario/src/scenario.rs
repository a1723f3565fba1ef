//! The scenario file; see `docs/testing/scenarios.md`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Expectation, Fault, Millis, NodeGroup, Percent};

/// The load on an application, the faults to inject, and the expectations that must hold meanwhile.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Scenario {
    /// The length of the run, from the end of the warm-up.
    pub duration: Millis,
    pub(crate) nodes: Vec<NodeGroup>,
    /// The behaviour of each workload's main container, by workload ID.
    pub applications: BTreeMap<String, Application>,
    /// The load generators.
    pub load: Vec<Load>,
    /// The faults to inject. [`Scenario::plan`] fixes their random times and targets.
    pub faults: Vec<Fault>,
    /// The conditions that decide whether a run passes.
    pub expectations: Vec<Expectation>,
}

/// The model of a workload's main container.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Application {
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
}

/// A load generator: a pod that sends requests to one Service at a fixed rate.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Load {
    /// The destination, as `SERVICE[:PORT][/PATH]`.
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
            latency: Millis(5),
            latency_p99: None,
            capacity: 100,
            queue: 500,
            error_rate: Percent(0.0),
            startup: Millis::from_secs(1),
            shutdown: Millis(500),
            calls: Vec::new(),
            timeout: Millis::from_secs(60),
        }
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
    /// Returns the model of a workload, or the default model if the scenario does not describe the workload.
    pub fn application(&self, workload: &str) -> Application {
        self.applications.get(workload).cloned().unwrap_or_default()
    }
}
