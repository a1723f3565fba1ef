//! The workloads of the etcd API. [`etcd_workloads`] has their steps, which the simulator runs too.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use etcd_workloads::{Client, Workload as Steps};
use rand::Rng;
use serde_json::json;
use trireme_check::etcd::{self, Observation};

use super::{Verdict, Worker, Workload};
use crate::api::Server;
use crate::history::{Event, Type};

pub const PORT: u16 = 2379;

pub struct Etcd {
    steps: Steps,
    /// Makes the keys of each round new. Rounds with the same seed share a namespace, and etcd keys outlive it.
    round: AtomicU64,
}

impl Etcd {
    pub fn new(steps: Steps) -> Etcd {
        Etcd {
            steps,
            round: AtomicU64::new(0),
        }
    }
}

fn connect(server: &Server) -> Client {
    Client::with_tls((server.address.ip(), PORT).into(), &server.tls)
}

/// Returns false for a server of an earlier release, and until an upgrade is finalized.
pub async fn is_served(server: &Server) -> bool {
    connect(server).status(Default::default()).await.is_ok()
}

#[async_trait]
impl Workload for Etcd {
    fn name(&self) -> &'static str {
        match self.steps {
            Steps::Txn => "etcd-txn",
            Steps::Watch => "etcd-watch",
            Steps::Lease => "etcd-lease",
            Steps::Lock => "etcd-lock",
        }
    }

    fn about(&self) -> &'static str {
        match self.steps {
            Steps::Txn => {
                "etcd transactions: appends to two copies of a list are atomic and linearizable"
            }
            Steps::Watch => {
                "etcd watches: every change arrives once and in order, also at a compacted revision"
            }
            Steps::Lease => "etcd leases: a lease expires, but never before its TTL has passed",
            Steps::Lock => {
                "etcd locks: one holder at a time, and no write from a stale holder succeeds"
            }
        }
    }

    fn is_local(&self) -> bool {
        true
    }

    fn clients(&self) -> usize {
        3
    }

    async fn prepare(&self, _: &mut crate::api::Client, _: &str) -> anyhow::Result<()> {
        self.round
            .store(UNIX_EPOCH.elapsed()?.as_millis() as u64, Ordering::Relaxed);
        Ok(())
    }

    async fn work(&self, mut worker: Worker) {
        let clock = worker.recorder().clone();
        let server = worker.servers[worker.number % worker.servers.len()].clone();
        let mut steps = etcd_workloads::Worker::new(
            format!(
                "{}/{}",
                worker.namespace,
                self.round.load(Ordering::Relaxed)
            ),
            worker.random.random(),
            Arc::new(move || clock.elapsed_ms()),
        );
        let mut client = connect(&server);
        while worker.pause_between_operations().await {
            worker.process.invoke("step", "", json!(null));
            let is_complete = steps.step(self.steps, &client).await.is_some();
            let observed = json!(std::mem::take(&mut steps.observations));
            if is_complete {
                worker.process.ok("step", "", observed);
            } else {
                worker
                    .process
                    .info("step", "", observed, "a call failed".into());
                client = connect(&server);
            }
        }
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        let steps = events
            .iter()
            .filter(|event| event.process.is_some() && event.kind != Type::Invoke);
        let observations = match steps
            .map(|event| serde_json::from_value(event.value.clone()))
            .collect::<Result<Vec<Vec<Observation>>, _>>()
        {
            Ok(all) => all.concat(),
            Err(error) => return Verdict::Unknown(format!("malformed history: {error}")),
        };
        match (
            observations.iter().any(Observation::is_progress),
            etcd::check(observations),
        ) {
            (_, Err(violation)) => Verdict::Invalid(violation.to_string()),
            (false, _) => Verdict::Unknown("the workload made no progress".into()),
            (true, _) => Verdict::Valid(super::summarize(events)),
        }
    }
}
