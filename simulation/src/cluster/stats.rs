//! A node's `/stats/summary`, with the usage of the applications or that which a controller workload has set. Autoscalers
//! read it through the real resource metrics API.

use std::cell::RefCell;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::network::Sandbox;
use super::node::Node;
use crate::scenarios::pods;

/// The changes of the CPU usage of each pod with an `app` label: the time in microseconds, and the new millicores.
#[derive(Default)]
pub struct CpuUsage(RefCell<BTreeMap<String, Vec<(i64, i64)>>>);

impl CpuUsage {
    pub fn set(&self, app: &str, millicores: i64) {
        let change = (trireme_client::now().as_microsecond(), millicores);
        let mut changes = self.0.borrow_mut();
        changes.entry(app.into()).or_default().push(change);
    }

    fn container_stats(&self, pod: &Pod) -> Option<Value> {
        let status = pods::container_statuses(pod).next()?;
        let started = start_time(status)?.0.as_microsecond();
        let changes = self.0.borrow();
        let mut until = trireme_client::now().as_microsecond();
        let mut nanoseconds = 0;
        for (since, millicores) in changes.get(pods::label(pod, "app")?)?.iter().rev() {
            let since = started.max(*since);
            nanoseconds += (until - since) * millicores;
            until = since;
        }
        Some(json!([stats(status, nanoseconds, 0)?]))
    }
}

pub fn summary(node: &Node) -> String {
    let pod_stats = |sandbox: &Sandbox| {
        let pod = sandbox.pod();
        let containers = match node.world.mirror {
            Some(_) => node.world.cpu_usage.container_stats(&pod)?,
            None => application_stats(sandbox)?,
        };
        Some(json!({"podRef": {"uid": pods::uid(&pod)}, "containers": containers}))
    };
    let sandboxes = node.world.network.sandboxes();
    let local = sandboxes
        .iter()
        .filter(|sandbox| sandbox.node.name == node.name);
    let all: Value = local.filter_map(|sandbox| pod_stats(sandbox)).collect();
    json!({"pods": all}).to_string()
}

/// Returns the statistics of an application's containers. Only the main one uses resources.
fn application_stats(sandbox: &Sandbox) -> Option<Value> {
    let cgroup = sandbox.cgroup.borrow().upgrade()?;
    let cpu_ns = cgroup.cpu_used.get().as_nanos() as i64;
    let pod = sandbox.pod();
    let init_statuses = &pod.status.as_ref()?.init_container_statuses;
    let statuses = pods::container_statuses(&pod).chain(init_statuses.iter().flatten());
    let containers = statuses.filter_map(|status| match sandbox.is_main(&status.name) {
        true => stats(status, cpu_ns, cgroup.memory_used.get()),
        false => stats(status, 0, 0),
    });
    Some(containers.collect())
}

/// Returns the entry of a container, if it runs.
fn stats(status: &ContainerStatus, cpu_ns: i64, memory_bytes: u64) -> Option<Value> {
    Some(json!({
        "name": status.name,
        "startTime": start_time(status)?,
        "memory": {"workingSetBytes": memory_bytes},
        "cpu": {"time": trireme_client::now(), "usageCoreNanoSeconds": cpu_ns},
    }))
}

fn start_time(status: &ContainerStatus) -> Option<&Time> {
    status.state.as_ref()?.running.as_ref()?.started_at.as_ref()
}
