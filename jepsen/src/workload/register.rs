//! Register workloads: reads, writes and compare-and-swap, checked for linearizability per key.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use async_trait::async_trait;
use http::Method;
use rand::Rng;
use serde_json::{Value, json};
use trireme_check::history::{self as register, Action};
use trireme_check::linearizability::{self, Violation};

use super::object::{self, WriteOutcome};
use super::{Verdict, Worker, Workload, summarize};
use crate::api::Client;
use crate::history::{Event, operations};

/// Number of registers (ConfigMaps) that the clients read and write at any one time. Clients move to a new set of
/// registers every `ERA_MS` milliseconds, which keeps each register's history short.
const KEYS: u64 = 3;
const ERA_MS: u64 = 5_000;
/// Number of sets of registers to create in advance. Clients move to the next set every `ERA_MS` milliseconds, and one
/// test round ends before all sets are used.
const ERAS: u64 = 60;

pub struct Register {
    /// True to use compare-and-swap instead of unconditional writes.
    pub swaps: bool,
}

/// Source of unique values. Because no value is written twice, the value that a read returns identifies the write that
/// produced it.
static NEXT: AtomicU64 = AtomicU64::new(1);

fn name(era: u64, key: u64) -> String {
    format!("register-{}", (era % ERAS) * KEYS + key)
}

#[async_trait]
impl Workload for Register {
    fn name(&self) -> &'static str {
        if self.swaps { "swap" } else { "register" }
    }

    fn about(&self) -> &'static str {
        if self.swaps {
            "compare-and-swap (JSON Patch with test) and reads are linearizable"
        } else {
            "unconditional writes and reads are linearizable"
        }
    }

    async fn prepare(&self, client: &mut Client, namespace: &str) -> Result<()> {
        let collection = format!("/api/v1/namespaces/{namespace}/configmaps");
        for number in 0..ERAS * KEYS {
            let name = name(number / KEYS, number % KEYS);
            client
                .ensure(&collection, &object::object(&name, "0"))
                .await?;
        }
        Ok(())
    }

    async fn work(&self, mut worker: Worker) {
        // The key and value that this client saw last, used as the expected value of a swap.
        let mut last = (String::new(), 0);
        while worker.pause_between_operations().await {
            let era = worker.recorder().elapsed_ms() / ERA_MS;
            let key = name(era, worker.random.random_range(0..KEYS));
            let client = &mut worker.client;
            let process = &mut worker.process;
            if worker.random.random_bool(0.5) {
                process.invoke("read", &key, Value::Null);
                match object::read(client, &worker.namespace, &key).await {
                    Ok(found) => {
                        let value: u64 = found.text.parse().unwrap_or(u64::MAX);
                        process.ok("read", &key, value.into());
                        last = (key, value);
                    }
                    // A read has no side effects, so any error counts as a definite failure.
                    Err(cause) => process.fail("read", &key, Value::Null, cause),
                }
                continue;
            }

            let new = NEXT.fetch_add(1, Ordering::Relaxed);
            let path = object::path(&worker.namespace, &key);
            let (f, value, response) = if self.swaps {
                let expected = if last.0 == key { last.1 } else { 0 };
                let patch = json!([
                    {"op": "test", "path": "/data/value", "value": expected.to_string()},
                    {"op": "replace", "path": "/data/value", "value": new.to_string()},
                ]);
                let value = json!([expected, new]);
                process.invoke("cas", &key, value.clone());
                let media_type = "application/json-patch+json";
                let response = client.send(Method::PATCH, &path, media_type, Some(&patch));
                ("cas", value, response.await)
            } else {
                process.invoke("write", &key, new.into());
                let object = object::object(&key, &new.to_string());
                ("write", new.into(), client.put(&path, &object).await)
            };
            match response.into() {
                WriteOutcome::Done(_) => {
                    last = (key.clone(), new);
                    process.ok(f, &key, value);
                }
                WriteOutcome::Refused(cause) => process.fail(f, &key, value, cause),
                WriteOutcome::Unknown(cause) => process.info(f, &key, value, cause),
            }
        }
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        for (key, operations) in operations(events) {
            let operations: Option<Vec<register::Operation>> = (0..)
                .zip(&operations)
                .map(|(client, operation)| {
                    let number = |value: &Value| value.as_u64();
                    let action = match operation.f.as_str() {
                        "read" => Action::Read,
                        "write" => Action::Write(Some(number(&operation.input)?)),
                        _ => Action::CompareAndSwap {
                            expected: Some(number(&operation.input[0])?),
                            new: Some(number(&operation.input[1])?),
                        },
                    };
                    let outcome = match (operation.outcome, action) {
                        (register::Outcome::Done, Action::Read) => {
                            register::Outcome::Read(Some(number(&operation.output)?))
                        }
                        (outcome, _) => outcome,
                    };
                    Some(register::Operation {
                        client,
                        action,
                        outcome,
                        invoked: operation.invoked,
                        returned: operation.returned,
                    })
                })
                .collect();

            let Some(operations) = operations else {
                return Verdict::Unknown(format!("{key}: the history contains non-numeric values"));
            };
            match linearizability::check_key(&key, &operations, Some(0)) {
                Ok(()) => {}
                Err(violation @ Violation::Undecided { .. }) => {
                    return Verdict::Unknown(violation.to_string());
                }
                Err(violation) => return Verdict::Invalid(violation.to_string()),
            }
        }
        Verdict::Valid(summarize(events))
    }
}
