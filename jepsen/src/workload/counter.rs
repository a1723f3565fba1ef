//! Counter workload: clients increment with read-modify-write updates, and no acknowledged increment may be lost.

use anyhow::Result;
use async_trait::async_trait;
use rand::Rng;
use serde_json::Value;
use trireme_check::counter::{self, Step};
use trireme_check::history::Outcome;

use super::object::{self, WriteOutcome};
use super::{Verdict, Worker, Workload, summarize};
use crate::api::Client;
use crate::history::{Event, operations};

const NAME: &str = "counter";

pub struct Counter;

async fn read(worker: &mut Worker) {
    worker.process.invoke("read", NAME, Value::Null);
    match object::read(&mut worker.client, &worker.namespace, NAME).await {
        Ok(found) => {
            let value = found.text.parse().unwrap_or(u64::MAX);
            worker.process.ok("read", NAME, value.into());
        }
        Err(cause) => worker.process.fail("read", NAME, Value::Null, cause),
    }
}

#[async_trait]
impl Workload for Counter {
    fn name(&self) -> &'static str {
        "counter"
    }

    fn about(&self) -> &'static str {
        "increments conditional on resourceVersion: none is lost or applied twice"
    }

    async fn prepare(&self, client: &mut Client, namespace: &str) -> Result<()> {
        let collection = format!("/api/v1/namespaces/{namespace}/configmaps");
        client.ensure(&collection, &object::object(NAME, "0")).await
    }

    async fn work(&self, mut worker: Worker) {
        while worker.pause_between_operations().await {
            if worker.random.random_bool(0.3) {
                read(&mut worker).await;
                continue;
            }
            let amount: u64 = worker.random.random_range(1..=5);
            let client = &mut worker.client;
            let process = &mut worker.process;
            process.invoke("add", NAME, amount.into());
            let outcome = match object::read(client, &worker.namespace, NAME).await {
                Ok(found) => {
                    let sum = found.text.parse::<u64>().unwrap_or(0) + amount;
                    let text = sum.to_string();
                    object::replace(client, &worker.namespace, NAME, &found, &text).await
                }
                Err(cause) => WriteOutcome::Refused(cause),
            };
            match outcome {
                WriteOutcome::Done(_) => process.ok("add", NAME, amount.into()),
                WriteOutcome::Refused(cause) => process.fail("add", NAME, amount.into(), cause),
                WriteOutcome::Unknown(cause) => process.info("add", NAME, amount.into(), cause),
            }
        }
    }

    async fn finish(&self, mut worker: Worker) {
        read(&mut worker).await;
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        for operations in operations(events).values() {
            let operations = operations.iter().filter_map(|operation| {
                let step = match operation.f.as_str() {
                    "add" => Step::Add {
                        amount: operation.input.as_u64()?,
                        outcome: operation.outcome,
                    },
                    _ if operation.outcome == Outcome::Done => {
                        Step::Read(operation.output.as_u64()?)
                    }
                    _ => return None,
                };
                Some(counter::Operation {
                    invoked: operation.invoked,
                    returned: operation.returned,
                    step,
                })
            });
            if let Err(violation) = counter::check(&operations.collect::<Vec<_>>()) {
                return Verdict::Invalid(violation.to_string());
            }
        }
        Verdict::Valid(summarize(events))
    }
}
