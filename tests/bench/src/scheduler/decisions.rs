//! Runs the scheduler on a benchmark workload inside this process, without an API server. This measures only the CPU
//! cost of the scheduling decisions.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use trireme_controllers::{Action, Change, ObjectKey, View, scheduler};
use trireme_model::kinds::{self, Kind};

use super::workloads::{BEFORE, PRIORITY, Workload};
use crate::process::own_cpu_nanos;

/// Number of high-priority pods that are added to the pending pods of a workload that uses preemption. The variant of
/// the benchmark that uses real servers creates about this many within a few seconds.
const PREEMPTORS: usize = 15;
/// Maximum number of scheduling passes (calls to `scheduler::plan`) for one batch of pods. One pass places thousands of
/// pods, so no workload comes close to this limit.
const MAX_PLANS: u64 = 1_000;

/// Returns the number of pods scheduled per second of CPU time.
pub fn per_second(workload: &Workload, nodes: u32) -> anyhow::Result<f64> {
    let mut cluster = SimulatedCluster {
        view: View::new(trireme_client::now()),
        created_count: 0,
        spent: Duration::ZERO,
    };
    for number in 0..nodes {
        cluster.add(kinds::NODE, workload.node(number))?;
    }
    for pod in workload.pods_before() {
        cluster.add(kinds::POD, pod)?;
    }
    cluster.place(workload.before)?;
    cluster.spent = Duration::ZERO;
    for mut pod in workload.measured_pods() {
        pod["spec"]["schedulerName"] = Value::Null;
        cluster.add(kinds::POD, pod)?;
    }
    let preemptors = if workload.preempts { PREEMPTORS } else { 0 };
    for number in 0..preemptors {
        let mut pod = Workload::preemptor_pod(number);
        pod["spec"]["priority"] = PRIORITY.into();
        cluster.add(kinds::POD, pod)?;
    }
    let pods = workload.measured + preemptors;
    cluster.place(pods)?;
    Ok(pods as f64 / cluster.spent.as_secs_f64())
}

/// An in-memory cluster without an API server. Every scheduling decision is applied directly to the scheduler's cache
/// of cluster objects (`View`).
struct SimulatedCluster {
    view: View,
    created_count: usize,
    /// CPU time spent on planning.
    spent: Duration,
}

impl SimulatedCluster {
    fn add(&mut self, kind: &Kind, mut object: Value) -> anyhow::Result<()> {
        self.created_count += 1;
        object["metadata"]["uid"] = format!("uid-{}", self.created_count).into();
        object["metadata"]["creationTimestamp"] = self.view.now().to_string().into();
        if kind == kinds::POD {
            object["status"] = json!({"phase": "Pending"});
        }
        self.view.update(kind, Change::Upsert(object))?;
        Ok(())
    }

    /// Runs planning passes until `pods` pods are bound.
    fn place(&mut self, pods: usize) -> anyhow::Result<()> {
        let mut bound = 0;
        for seed in 0..MAX_PLANS {
            if bound == pods {
                return Ok(());
            }
            let before = own_cpu_nanos()?;
            let plan = scheduler::plan(&self.view, seed);
            self.spent += Duration::from_nanos(own_cpu_nanos()? - before);
            for intent in plan.intents {
                bound += usize::from(self.apply_action(intent.action)?);
            }
        }
        ensure!(bound == pods, "only {bound} of {pods} pods were scheduled");
        Ok(())
    }

    /// Applies an action that the scheduler planned to the scheduler's cache of cluster objects. Returns true if the
    /// action bound a pod to a node.
    fn apply_action(&mut self, action: Action) -> anyhow::Result<bool> {
        match action {
            Action::Bind {
                namespace,
                name,
                uid,
                node,
            } => {
                let pod = ObjectKey::new(namespace, name);
                self.view.assume(&pod, &uid, &node);
                return Ok(true);
            }
            Action::UpdateStatus { kind, object } => {
                self.view.update(&kind, Change::Upsert(object))?;
            }
            // This patch adds a disruption condition to a pod that is being preempted. It can be ignored, because the
            // same scheduling pass also deletes that pod.
            Action::Patch { namespace, .. } if namespace == BEFORE => {}
            Action::Delete {
                kind,
                namespace,
                name,
                ..
            } => {
                ensure!(
                    namespace == BEFORE,
                    "the scheduler preempted {namespace}/{name}, which is not an expected victim"
                );
                let key = ObjectKey::new(namespace, name);
                self.view.update(&kind, Change::Delete(key))?;
            }
            other => anyhow::bail!("unexpected scheduler action: {other:?}"),
        }
        Ok(false)
    }
}
