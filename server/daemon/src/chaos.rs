//! Runs the chaos experiment controller of `trireme-chaos` on the leader.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_chaos::{Inputs, Plan, Write, experiment_kinds};
use trireme_client::{DeleteOptions, Event, PatchType};
use trireme_controllers::ObjectKey;
use trireme_model::kinds::{Kind, NAMESPACE, NODE, POD, POD_CHAOS};
use trireme_model::meta;
use trireme_raft::Replica;
use trireme_state::{KeyValue, RangeError};

use crate::execute::Executor;
use crate::stored::{self, InformerError};
use crate::threads;

/// How often a running experiment reads its pods and its namespace.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often an experiment that matches no pod lists the pods of its namespace again.
const SELECTION_INTERVAL: Duration = Duration::from_secs(10);

/// Never returns. While no experiment runs, the controller only waits on a watch.
pub(crate) async fn run(replica: Arc<Replica>, executor: Arc<Executor>) {
    loop {
        let Err(error) = list_and_watch(&replica, &executor).await;
        tracing::debug!(error = error.to_string(), "relisting the chaos experiments");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reconciles each experiment when it changes, and periodically until it is finished.
async fn list_and_watch(
    replica: &Arc<Replica>,
    executor: &Executor,
) -> Result<Infallible, InformerError> {
    let revision = replica.read_barrier().await?;
    let (start, end) = stored::prefix_range(&format!("/registry/{}/", POD_CHAOS.group()));
    let mut watch = replica.watch(start, end, revision)?;

    let mut queue = Queue::default();
    for kind in experiment_kinds() {
        for stored_experiment in stored::all(replica, kind, revision)? {
            queue.add_now(&stored_experiment);
        }
    }

    loop {
        let next_due = queue.next_due();
        tokio::select! {
            biased;
            batch = watch.next() => {
                for event in &stored::require_batch(batch)?.events {
                    queue.add_now(&event.kv);
                }
            }
            () = tokio::time::sleep_until(next_due.unwrap_or_else(Instant::now)), if next_due.is_some() => {}
        }

        for id in queue.take_due() {
            if let Some(delay) = reconcile(replica, executor, &id).await? {
                queue.add_after(id, delay);
            }
        }
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ExperimentId {
    kind: &'static Kind,
    key: ObjectKey,
}

/// The unfinished experiments, each with the time at which it is reconciled next.
#[derive(Default)]
struct Queue {
    due_at: BTreeMap<ExperimentId, Instant>,
}

impl Queue {
    /// Makes a stored object due at once, if it is an experiment.
    fn add_now(&mut self, stored_object: &KeyValue) {
        for kind in experiment_kinds() {
            if let Some(key) = stored::key(kind, stored_object) {
                self.add_after(ExperimentId { kind, key }, Duration::ZERO);
                return;
            }
        }
    }

    fn add_after(&mut self, id: ExperimentId, delay: Duration) {
        self.due_at.insert(id, Instant::now() + delay);
    }

    fn next_due(&self) -> Option<Instant> {
        self.due_at.values().min().copied()
    }

    fn take_due(&mut self) -> Vec<ExperimentId> {
        let now = Instant::now();
        let due = self.due_at.extract_if(.., |_, due_at| *due_at <= now);
        due.map(|(id, _)| id).collect()
    }
}

/// Reconciles an experiment once. Returns the delay until the next time, or `None` if it is finished or deleted.
async fn reconcile(
    replica: &Arc<Replica>,
    executor: &Executor,
    id: &ExperimentId,
) -> Result<Option<Duration>, InformerError> {
    let Some(experiment) = stored::get(replica, id.kind, &id.key.namespace, &id.key.name) else {
        return Ok(None);
    };

    // Planning can read all pods of a namespace, so it must not run on the async runtime.
    let planning = {
        let replica = replica.clone();
        let experiment = experiment.clone();
        threads::blocking(move || plan(&replica, &experiment))
    };
    let Step { plan, interval } = planning.await.ok_or(InformerError::ServerStopping)??;

    execute(executor, id.kind, &experiment, plan.writes).await;
    Ok((!plan.is_finished).then_some(interval))
}

struct Step {
    plan: Plan,
    /// The time until the experiment is due again, unless it is finished.
    interval: Duration,
}

/// Plans an experiment's writes. It lists the pods of the namespace only if the experiment has yet to choose among
/// them.
fn plan(replica: &Replica, experiment: &Value) -> Result<Step, RangeError> {
    let namespace = meta::namespace(experiment);
    let chosen_names = trireme_chaos::chosen_pods(experiment);
    let chosen_pods: Vec<_> = chosen_names
        .iter()
        .filter_map(|name| stored::get(replica, POD, namespace, name))
        .collect();
    let namespace_object = stored::get(replica, NAMESPACE, "", namespace);

    let inputs = Inputs {
        experiment,
        is_enabled: namespace_object
            .as_ref()
            .is_some_and(trireme_chaos::is_enabled),
        pods: (!chosen_names.is_empty()).then_some(&chosen_pods),
        get_node: &|name| stored::get(replica, NODE, "", name),
        now: trireme_client::now(),
    };
    let plan = trireme_chaos::reconcile(&inputs);
    if !plan.needs_pods {
        return Ok(Step {
            plan,
            interval: POLL_INTERVAL,
        });
    }

    let stored_pods =
        stored::with_prefix(replica, &POD.prefix(Some(namespace)), replica.revision())?;
    let all_pods: Vec<_> = stored_pods.iter().filter_map(stored::object).collect();
    let plan = trireme_chaos::reconcile(&Inputs {
        pods: Some(&all_pods),
        ..inputs
    });
    Ok(Step {
        plan,
        interval: SELECTION_INTERVAL,
    })
}

/// Executes the writes of a plan. After a failure, only the remaining writes to pods are executed.
async fn execute(executor: &Executor, kind: &Kind, experiment: &Value, writes: Vec<Write>) {
    let writer = Writer {
        executor,
        kind,
        experiment,
    };

    let mut has_failed = false;
    for write in writes {
        let is_pod_write = matches!(write, Write::PatchPod { .. } | Write::DeletePod { .. });
        if has_failed && !is_pod_write {
            return;
        }

        if let Err(error) = writer.write(write).await {
            has_failed = true;
            // A conflict or a missing object only means that the plan is outdated.
            if !error.is_conflict() && !error.is_not_found() {
                writer.record_event(true, "Failed", error.to_string());
            }
        }
    }
}

/// Executes the writes for one experiment.
struct Writer<'a> {
    executor: &'a Executor,
    kind: &'a Kind,
    experiment: &'a Value,
}

impl Writer<'_> {
    async fn write(&self, write: Write) -> Result<(), trireme_client::Error> {
        let client = &self.executor.client;
        let namespace = meta::namespace(self.experiment);
        match write {
            Write::PatchPod { name, patch } => {
                client
                    .patch(POD, namespace, &name, "", PatchType::Merge, &patch)
                    .await?;
            }
            Write::DeletePod {
                name,
                uid,
                grace_period_s,
            } => {
                let options = DeleteOptions {
                    grace_period_seconds: Some(grace_period_s),
                    uid,
                    ..DeleteOptions::default()
                };
                client.delete(POD, namespace, &name, &options).await?;
            }
            Write::PatchExperiment { subresource, patch } => {
                let name = meta::name(self.experiment);
                client
                    .patch(
                        self.kind,
                        namespace,
                        name,
                        subresource,
                        PatchType::Merge,
                        &patch,
                    )
                    .await?;
            }
            Write::Event {
                warning,
                reason,
                message,
            } => self.record_event(warning, reason, message),
        }
        Ok(())
    }

    fn record_event(&self, warning: bool, reason: &str, message: String) {
        let regarding = json!({
            "apiVersion": self.kind.api_version(),
            "kind": self.kind.kind(),
            "namespace": meta::namespace(self.experiment),
            "name": meta::name(self.experiment),
            "uid": meta::uid(self.experiment),
        });
        self.executor.recorder.record(Event {
            regarding,
            warning,
            reason: reason.into(),
            message,
            component: "chaos-controller",
        });
    }
}
