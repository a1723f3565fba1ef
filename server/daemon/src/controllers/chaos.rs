//! Runs the experiment and schedule controllers of `trireme-chaos` on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_chaos::{Inputs, ScheduleInputs, Write, experiment_kinds};
use trireme_client::{DeleteOptions, Event, PatchType};
use trireme_controllers::ObjectKey;
use trireme_model::kinds::{CHAOS_SCHEDULE, Kind, NAMESPACE, NODE, POD, POD_CHAOS};
use trireme_model::meta;
use trireme_raft::Replica;
use trireme_state::{KeyValue, RangeError};

use crate::controllers::execute::Executor;
use crate::runtime::threads;
use crate::storage::stored::{self, InformerError};

/// How often a running experiment reads its pods and its namespace.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often an experiment that matches no pod lists the pods of its namespace again.
const SELECTION_INTERVAL: Duration = Duration::from_secs(10);
/// How often a waiting schedule reads its namespace and the wall clock.
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(10);

/// Never returns. While no experiment runs and no schedule exists, the controller only waits on a watch.
pub(crate) async fn run(replica: Arc<Replica>, executor: Arc<Executor>) {
    loop {
        let Err(error) = list_and_watch(&replica, &executor).await;
        tracing::debug!(error = error.to_string(), "relisting the chaos experiments");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn reconciled_kinds() -> impl Iterator<Item = &'static Kind> {
    experiment_kinds().into_iter().chain([CHAOS_SCHEDULE])
}

/// Reconciles each experiment and schedule when it changes, and periodically until it is finished.
async fn list_and_watch(replica: &Arc<Replica>, executor: &Executor) -> Result<!, InformerError> {
    let revision = replica.read_barrier().await?;
    let (start, end) = stored::prefix_range(&format!("/registry/{}/", POD_CHAOS.group()));
    let mut watch = replica.watch(start, end, revision)?;

    let mut queue = Queue::default();
    for kind in reconciled_kinds() {
        for stored_object in stored::all(replica, kind, revision)? {
            queue.add_now(&stored_object);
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
struct ObjectId {
    kind: &'static Kind,
    key: ObjectKey,
}

/// The schedules and the unfinished experiments, each with the time at which it is reconciled next.
#[derive(Default)]
struct Queue {
    due_at: BTreeMap<ObjectId, Instant>,
}

impl Queue {
    /// Makes a stored object due at once, if it is an experiment or a schedule.
    fn add_now(&mut self, stored_object: &KeyValue) {
        for kind in reconciled_kinds() {
            if let Some(key) = stored::key(kind, stored_object) {
                if kind != CHAOS_SCHEDULE {
                    self.wake_schedules(&key.namespace);
                }
                self.add_after(ObjectId { kind, key }, Duration::ZERO);
                return;
            }
        }
    }

    /// Makes the schedules of a namespace due at once, because they depend on its experiments.
    fn wake_schedules(&mut self, namespace: &str) {
        for (id, due_at) in &mut self.due_at {
            if id.kind == CHAOS_SCHEDULE && *id.key.namespace == *namespace {
                *due_at = Instant::now();
            }
        }
    }

    fn add_after(&mut self, id: ObjectId, delay: Duration) {
        self.due_at.insert(id, Instant::now() + delay);
    }

    fn next_due(&self) -> Option<Instant> {
        self.due_at.values().min().copied()
    }

    fn take_due(&mut self) -> Vec<ObjectId> {
        let now = Instant::now();
        let due = self.due_at.extract_if(.., |_, due_at| *due_at <= now);
        due.map(|(id, _)| id).collect()
    }
}

/// Reconciles an object once. Returns the delay until the next time, or `None` if it is finished or deleted.
async fn reconcile(
    replica: &Arc<Replica>,
    executor: &Executor,
    id: &ObjectId,
) -> Result<Option<Duration>, InformerError> {
    let Some(object) = stored::get(replica, id.kind, &id.key.namespace, &id.key.name) else {
        return Ok(None);
    };

    // Planning can read all pods or experiments of a namespace, so it must not run on the async runtime.
    let plan = if id.kind == CHAOS_SCHEDULE {
        plan_schedule
    } else {
        plan_experiment
    };
    let planning = {
        let replica = replica.clone();
        let object = object.clone();
        threads::blocking(move || plan(&replica, &object))
    };
    let step = planning.await.ok_or(InformerError::ServerStopping)??;

    execute(executor, id.kind, &object, step.writes).await;
    Ok(step.interval)
}

struct Step {
    writes: Vec<Write>,
    /// The time until the object is due again, or `None` if it is finished.
    interval: Option<Duration>,
}

fn is_enabled(replica: &Replica, namespace: &str) -> bool {
    stored::get(replica, NAMESPACE, "", namespace)
        .is_some_and(|object| trireme_chaos::is_enabled(&object))
}

fn list(replica: &Replica, kind: &Kind, namespace: &str) -> Result<Vec<Value>, RangeError> {
    let entries = stored::with_prefix(replica, &kind.prefix(Some(namespace)), replica.revision())?;
    Ok(entries.iter().filter_map(stored::object).collect())
}

fn plan_schedule(replica: &Replica, schedule: &Value) -> Result<Step, RangeError> {
    let namespace = meta::namespace(schedule);
    let mut experiments = Vec::new();
    for kind in experiment_kinds() {
        experiments.extend(list(replica, kind, namespace)?);
    }

    let now = trireme_client::now();
    let plan = trireme_chaos::reconcile_schedule(&ScheduleInputs {
        schedule,
        is_enabled: is_enabled(replica, namespace),
        experiments: &experiments,
        now,
    });

    let until_start = plan.next_start.map_or(Duration::MAX, |start| {
        start.duration_since(now).unsigned_abs()
    });
    Ok(Step {
        writes: plan.writes,
        interval: Some(until_start.min(SCHEDULE_INTERVAL)),
    })
}

/// Plans an experiment's writes. It lists the pods of the namespace only if the experiment has yet to choose among
/// them.
fn plan_experiment(replica: &Replica, experiment: &Value) -> Result<Step, RangeError> {
    let namespace = meta::namespace(experiment);
    let chosen_names = trireme_chaos::chosen_pods(experiment);
    let chosen_pods: Vec<_> = chosen_names
        .iter()
        .filter_map(|name| stored::get(replica, POD, namespace, name))
        .collect();

    let inputs = Inputs {
        experiment,
        is_enabled: is_enabled(replica, namespace),
        pods: (!chosen_names.is_empty()).then_some(&chosen_pods),
        get_node: &|name| stored::get(replica, NODE, "", name),
        now: trireme_client::now(),
    };
    let plan = trireme_chaos::reconcile(&inputs);
    if !plan.needs_pods {
        return Ok(Step {
            writes: plan.writes,
            interval: (!plan.is_finished).then_some(POLL_INTERVAL),
        });
    }

    let all_pods = list(replica, POD, namespace)?;
    let plan = trireme_chaos::reconcile(&Inputs {
        pods: Some(&all_pods),
        ..inputs
    });
    Ok(Step {
        writes: plan.writes,
        interval: (!plan.is_finished).then_some(SELECTION_INTERVAL),
    })
}

/// Executes the writes of a plan. After a failure, only the independent ones are executed.
async fn execute(executor: &Executor, kind: &Kind, object: &Value, writes: Vec<Write>) {
    let writer = Writer {
        executor,
        kind,
        object,
    };

    let mut has_failed = false;
    for write in writes {
        if has_failed && !write.is_independent() {
            continue;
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

/// Executes the writes for one experiment or schedule.
struct Writer<'a> {
    executor: &'a Executor,
    kind: &'a Kind,
    object: &'a Value,
}

impl Writer<'_> {
    async fn write(&self, write: Write) -> Result<(), trireme_client::Error> {
        let client = &self.executor.client;
        let namespace = meta::namespace(self.object);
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
            Write::PatchObject { subresource, patch } => {
                let name = meta::name(self.object);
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
            Write::CreateExperiment { kind, object } => {
                client.create(kind, namespace, &object).await?;
            }
            Write::PatchExperiment { kind, name, patch } => {
                client
                    .patch(kind, namespace, &name, "", PatchType::Merge, &patch)
                    .await?;
            }
            Write::DeleteExperiment { kind, name, uid } => {
                let options = DeleteOptions {
                    uid,
                    ..DeleteOptions::default()
                };
                client.delete(kind, namespace, &name, &options).await?;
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
            "namespace": meta::namespace(self.object),
            "name": meta::name(self.object),
            "uid": meta::uid(self.object),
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
