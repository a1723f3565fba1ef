//! Runs the chaos experiment controller of `trireme-chaos` on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_chaos::{Inputs, Plan, Write};
use trireme_client::{DeleteOptions, Event, PatchType};
use trireme_model::kinds::{Kind, NAMESPACE, NODE, POD, POD_CHAOS};
use trireme_model::meta;
use trireme_raft::Replica;

use crate::execute::Executor;
use crate::{stored, threads};

/// How often a running experiment reads its pods and its namespace.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often an experiment that matches no pod lists the pods of its namespace again.
const SELECTION_INTERVAL: Duration = Duration::from_secs(10);

/// Never returns. While no experiment runs, the controller only waits on a watch.
pub(crate) async fn run(replica: Arc<Replica>, executor: Arc<Executor>) {
    loop {
        if let Err(error) = list_and_watch(&replica, &executor).await {
            tracing::debug!(error, "relisting the chaos experiments");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn list_and_watch(replica: &Arc<Replica>, executor: &Executor) -> Result<(), String> {
    let revision = replica.read_barrier().await.map_err(|it| it.to_string())?;
    let (start, end) = stored::prefix_range(&format!("/registry/{}/", POD_CHAOS.group()));
    let mut watch = replica
        .watch(start, end, revision)
        .map_err(|it| it.to_string())?;

    // The time at which each unfinished experiment is due.
    let mut due = BTreeMap::new();
    let entry = |kv: &_| {
        let mut kinds = trireme_chaos::experiment_kinds().into_iter();
        kinds.find_map(|kind| Some(((kind, stored::key(kind, kv)?), Instant::now())))
    };
    for kind in trireme_chaos::experiment_kinds() {
        due.extend(
            stored::all(replica, kind, revision)?
                .iter()
                .filter_map(entry),
        );
    }

    loop {
        let next = due.values().min().copied();
        tokio::select! {
            biased;
            batch = watch.next() => {
                let batch = batch.ok_or("the local Raft replica has stopped")?.map_err(|it| it.to_string())?;
                due.extend(batch.events.iter().filter_map(|it| entry(&it.kv)));
            }
            () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
        }

        let ready: Vec<_> = due.extract_if(.., |_, at| *at <= Instant::now()).collect();
        for ((kind, key), _) in ready {
            let Some(experiment) = stored::get(replica, kind, &key.namespace, &key.name) else {
                continue;
            };
            let replica = replica.clone();
            let copy = experiment.clone();
            let (plan, interval) = threads::blocking(move || plan(&replica, &copy))
                .await
                .ok_or("the server is stopping")??;
            execute(executor, kind, &experiment, plan.writes).await;
            if !plan.is_finished {
                due.insert((kind, key), Instant::now() + interval);
            }
        }
    }
}

/// Returns an experiment's writes, and the time until it is due again.
fn plan(replica: &Replica, experiment: &Value) -> Result<(Plan, Duration), String> {
    let namespace = meta::namespace(experiment);
    let names = trireme_chaos::chosen_pods(experiment);
    let chosen: Vec<_> = names
        .iter()
        .filter_map(|name| stored::get(replica, POD, namespace, name))
        .collect();
    let inputs = Inputs {
        experiment,
        is_enabled: stored::get(replica, NAMESPACE, "", namespace)
            .as_ref()
            .is_some_and(trireme_chaos::is_enabled),
        pods: (!names.is_empty()).then_some(&chosen),
        get_node: &|name| stored::get(replica, NODE, "", name),
        now: trireme_client::now(),
    };
    let plan = trireme_chaos::reconcile(&inputs);
    if !plan.needs_pods {
        return Ok((plan, POLL_INTERVAL));
    }
    let all = stored::with_prefix(replica, &POD.prefix(Some(namespace)), replica.revision())?;
    let all: Vec<_> = all.iter().filter_map(stored::object).collect();
    Ok((
        trireme_chaos::reconcile(&Inputs {
            pods: Some(&all),
            ..inputs
        }),
        SELECTION_INTERVAL,
    ))
}

async fn execute(executor: &Executor, kind: &Kind, experiment: &Value, writes: Vec<Write>) {
    let client = &executor.client;
    let namespace = meta::namespace(experiment);
    let name = meta::name(experiment);
    let record = |warning, reason: &str, message| {
        let regarding = json!({
            "apiVersion": kind.api_version(), "kind": kind.kind(),
            "namespace": namespace, "name": name, "uid": meta::uid(experiment),
        });
        executor.recorder.record(Event {
            regarding,
            warning,
            reason: reason.into(),
            message,
            component: "chaos-controller",
        });
    };

    let mut has_failed = false;
    for write in writes {
        let result = match write {
            Write::PatchPod { name, patch } => client
                .patch(POD, namespace, &name, "", PatchType::Merge, &patch)
                .await
                .map(drop),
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
                client
                    .delete(POD, namespace, &name, &options)
                    .await
                    .map(drop)
            }
            _ if has_failed => return,
            Write::PatchExperiment { subresource, patch } => client
                .patch(kind, namespace, name, subresource, PatchType::Merge, &patch)
                .await
                .map(drop),
            Write::Event {
                warning,
                reason,
                message,
            } => {
                record(warning, reason, message);
                continue;
            }
        };
        has_failed |= result.is_err();
        if let Err(error) = result
            && !error.is_conflict()
            && !error.is_not_found()
        {
            record(true, "Failed", error.to_string());
        }
    }
}
