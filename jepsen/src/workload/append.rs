//! List-append workload: clients append to lists with read-modify-write updates.

use anyhow::Result;
use async_trait::async_trait;
use rand::Rng;
use serde_json::{Value, json};
use trireme_check::append::{self, Step};
use trireme_check::history::Outcome;

use super::object::{self, WriteOutcome};
use super::{Verdict, Worker, Workload, summarize};
use crate::api::Client;
use crate::history::{Event, operations};

/// Names of the lists. Using two lists instead of one reduces conflicts between appends.
const NAMES: [&str; 2] = ["list-0", "list-1"];

pub struct Append;

fn list(text: &str) -> Vec<u64> {
    let items = text.split(',').filter(|item| !item.is_empty());
    items.map(|item| item.parse().unwrap_or(u64::MAX)).collect()
}

async fn read(worker: &mut Worker, name: &str) {
    worker.process.invoke("read", name, Value::Null);
    match object::read(&mut worker.client, &worker.namespace, name).await {
        Ok(found) => worker.process.ok("read", name, json!(list(&found.text))),
        Err(cause) => worker.process.fail("read", name, Value::Null, cause),
    }
}

#[async_trait]
impl Workload for Append {
    fn name(&self) -> &'static str {
        "append"
    }

    fn about(&self) -> &'static str {
        "list append: every read is a prefix of one list and includes all acknowledged appends"
    }

    async fn prepare(&self, client: &mut Client, namespace: &str) -> Result<()> {
        let collection = format!("/api/v1/namespaces/{namespace}/configmaps");
        for name in NAMES {
            client
                .ensure(&collection, &object::object(name, ""))
                .await?;
        }
        Ok(())
    }

    async fn work(&self, mut worker: Worker) {
        // Each client starts at its own index and steps by the number of clients, so no two clients append the same
        // number.
        let mut next = worker.number as u64;
        while worker.pause_between_operations().await {
            let name = NAMES[worker.random.random_range(0..NAMES.len())];
            if worker.random.random_bool(0.4) {
                read(&mut worker, name).await;
                continue;
            }
            let value = next;
            next += self.clients() as u64;
            let client = &mut worker.client;
            let process = &mut worker.process;
            process.invoke("append", name, value.into());
            let changed = match object::read(client, &worker.namespace, name).await {
                Ok(found) => {
                    let comma = if found.text.is_empty() { "" } else { "," };
                    let text = format!("{}{comma}{value}", found.text);
                    object::replace(client, &worker.namespace, name, &found, &text).await
                }
                Err(cause) => WriteOutcome::Refused(cause),
            };
            match changed {
                WriteOutcome::Done(_) => process.ok("append", name, value.into()),
                WriteOutcome::Refused(cause) => process.fail("append", name, value.into(), cause),
                WriteOutcome::Unknown(cause) => process.info("append", name, value.into(), cause),
            }
        }
    }

    async fn finish(&self, mut worker: Worker) {
        for name in NAMES {
            read(&mut worker, name).await;
        }
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        for (name, operations) in operations(events) {
            let operations = operations.iter().filter_map(|operation| {
                let step = match operation.f.as_str() {
                    "append" => Step::Append {
                        value: operation.input.as_u64()?,
                        outcome: operation.outcome,
                    },
                    _ if operation.outcome == Outcome::Done => {
                        let items = operation.output.as_array()?.iter();
                        Step::Read(items.filter_map(Value::as_u64).collect())
                    }
                    _ => return None,
                };
                Some(append::Operation {
                    invoked: operation.invoked,
                    returned: operation.returned,
                    step,
                })
            });
            if let Err(violation) = append::check(&operations.collect::<Vec<_>>()) {
                return Verdict::Invalid(format!("{name}: {violation}"));
            }
        }
        Verdict::Valid(summarize(events))
    }
}
