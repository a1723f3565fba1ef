//! Set workload: clients create objects with unique names, and every acknowledged object must exist at the end.
//!
//! The workloads that update existing objects treat "not found" as a failed operation. Unlike them, this workload also
//! detects a store that was rolled back to a time before the workload started.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;
use trireme_check::history::Outcome;

use super::object::{self, WriteOutcome};
use super::{Verdict, Worker, Workload, summarize};
use crate::api::Client;
use crate::history::{Event, operations};

const KEY: &str = "set";
/// Pause between a client's writes. It limits the number of objects that must be deleted after the round.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);

pub struct Set;

fn collection(worker: &Worker) -> String {
    format!("/api/v1/namespaces/{}/configmaps", worker.namespace)
}

#[async_trait]
impl Workload for Set {
    fn name(&self) -> &'static str {
        "set"
    }

    fn about(&self) -> &'static str {
        "creates: every acknowledged object exists on every server at the end, and no rejected one does"
    }

    fn clients(&self) -> usize {
        3
    }

    async fn work(&self, mut worker: Worker) {
        let path = collection(&worker);
        let mut next = worker.number as u64;
        while worker.sleep_unless_stopped(WRITE_INTERVAL).await {
            let value = Value::from(next);
            let object = object::object(&next.to_string(), "");
            next += self.clients() as u64;
            let process = &mut worker.process;
            process.invoke("add", KEY, value.clone());
            match worker.client.post(&path, &object).await.into() {
                WriteOutcome::Done(_) => process.ok("add", KEY, value),
                WriteOutcome::Refused(cause) => process.fail("add", KEY, value, cause),
                WriteOutcome::Unknown(cause) => process.info("add", KEY, value, cause),
            }
        }
    }

    async fn finish(&self, worker: Worker) {
        let number = |item: &Value| item["metadata"]["name"].as_str()?.parse::<u64>().ok();
        for server in worker.servers.iter() {
            let process = worker.recorder().process(&server.name);
            process.invoke("read", KEY, Value::Null);
            match Client::new(server.clone()).get(&collection(&worker)).await {
                Ok(response) if response.is_ok() => {
                    let items = response.body["items"].as_array().into_iter().flatten();
                    process.ok("read", KEY, items.filter_map(number).collect());
                }
                Ok(response) => process.fail("read", KEY, Value::Null, response.error_message()),
                Err(error) => process.fail("read", KEY, Value::Null, error.to_string()),
            }
        }
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        let operations = operations(events).remove(KEY).unwrap_or_default();
        let added = |outcome: Outcome| -> BTreeSet<u64> {
            let adds = operations.iter().filter(|add| add.outcome == outcome);
            adds.filter_map(|add| add.input.as_u64()).collect()
        };
        let acknowledged = added(Outcome::Done);
        let indeterminate = added(Outcome::Unknown);
        let reads = operations
            .iter()
            .filter_map(|operation| operation.output.as_array());
        if acknowledged.is_empty() || reads.clone().next().is_none() {
            return Verdict::Unknown("no write or no final read succeeded".into());
        }
        for read in reads {
            let found: BTreeSet<u64> = read.iter().filter_map(Value::as_u64).collect();
            let lost = &acknowledged - &found;
            if let Some(first) = lost.first() {
                let lost = lost.len();
                let all = acknowledged.len();
                return Verdict::Invalid(format!(
                    "{lost} of {all} acknowledged objects are lost, including object {first}"
                ));
            }
            if let Some(extra) = (&(&found - &acknowledged) - &indeterminate).first() {
                return Verdict::Invalid(format!(
                    "object {extra} exists, although its creation was rejected or never requested"
                ));
            }
        }
        Verdict::Valid(summarize(events))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Recorder;

    /// Judges a history in which object 1 is acknowledged, 2 is rejected and 3 is indeterminate.
    fn judge(reads: &[&[u64]]) -> Verdict {
        let recorder = Recorder::default();
        let mut process = recorder.process("server-1");
        process.invoke("add", KEY, 1.into());
        process.ok("add", KEY, 1.into());
        process.invoke("add", KEY, 2.into());
        process.fail("add", KEY, 2.into(), "rejected".into());
        process.invoke("add", KEY, 3.into());
        process.info("add", KEY, 3.into(), "timed out".into());
        for read in reads {
            process.invoke("read", KEY, Value::Null);
            process.ok("read", KEY, (*read).into());
        }
        Set.judge(&recorder.events())
    }

    #[test]
    fn acknowledged_objects_must_exist_and_rejected_ones_must_not() {
        assert!(matches!(judge(&[&[1], &[1, 3]]), Verdict::Valid(_)));
        assert!(matches!(judge(&[&[1], &[]]), Verdict::Invalid(_)));
        assert!(matches!(judge(&[&[1, 2]]), Verdict::Invalid(_)));
        assert!(matches!(judge(&[]), Verdict::Unknown(_)));
    }
}
