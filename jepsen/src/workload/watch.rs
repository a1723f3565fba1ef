//! Watch workload. Watches disconnect, resume on other servers, and relist after compaction. Each watcher must receive
//! every write exactly once and in order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use http::Method;
use http_body_util::BodyExt;
use rand::Rng;
use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_check::history::Outcome;
use trireme_check::watch::{self, Observation, Session, View, Watcher, Write};

use super::object::{self, WriteOutcome};
use super::{Verdict, Worker, Workload, summarize};
use crate::api::Client;
use crate::history::{Event, operations};

const WRITERS: usize = 2;
const KEYS: u64 = 8;
/// Name prefix of the objects that this workload's writers create. The prefix distinguishes those objects from objects
/// that the cluster adds to the namespace.
const PREFIX: &str = "written-";
/// Range, in milliseconds, of how long a watcher keeps one watch connection open before it reconnects.
const SESSION_MS: std::ops::Range<u64> = 500..6_000;
/// On average once in every `SLEEPS_ONE_IN` reconnections, the watcher sleeps for `SLEEP` before it reconnects. The
/// sleep is longer than the test cluster's history retention, so the watcher's revision can be compacted in the
/// meantime.
const SLEEPS_ONE_IN: u32 = 8;
const SLEEP: Duration = Duration::from_secs(12);
/// Time allowed for the last writes to reach the watchers after all faults are healed.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry interval for a write whose outcome is still unknown.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of attempts for one write. All attempts together take about two minutes, much longer than any fault
/// lasts.
const MAX_ATTEMPTS: usize = 1_200;

#[derive(Default)]
pub struct Watch {
    /// Number of writers that have finished.
    finished_writers: AtomicUsize,
    latest_revision: AtomicU64,
}

impl Watch {
    async fn write(&self, mut worker: Worker) {
        let mut revisions: BTreeMap<String, String> = BTreeMap::new();
        let mut value = worker.number as u64;
        while worker.pause_between_operations().await {
            value += WRITERS as u64;
            let key = format!(
                "{PREFIX}{}-{}",
                worker.number,
                worker.random.random_range(0..KEYS)
            );
            worker.process.invoke("write", &key, value.into());
            match write_until_confirmed(&mut worker, &key, value, revisions.get(&key)).await {
                Some(revision) => {
                    revisions.insert(key.clone(), revision.to_string());
                    self.latest_revision.fetch_max(revision, Ordering::SeqCst);
                    worker.process.ok("write", &key, json!([value, revision]));
                }
                None => {
                    let cause = "failed to determine the outcome of the write".to_owned();
                    worker.process.info("write", &key, value.into(), cause);
                    break;
                }
            }
        }
        self.finished_writers.fetch_add(1, Ordering::SeqCst);
    }

    async fn run_watcher(&self, mut worker: Worker) {
        let key = format!("watch-{}", worker.number);
        let mut view: Option<View> = None;
        let mut limit = None;
        loop {
            let index = worker.random.random_range(0..worker.servers.len());
            let mut client = Client::new(worker.servers[index].clone());
            let length = Duration::from_millis(worker.random.random_range(SESSION_MS));
            let after = view.as_ref().map(|view| view.revision);
            worker
                .process
                .invoke("watch", &key, json!({"after": after}));
            let session = session(&mut client, &worker.namespace, &mut view, length).await;
            let value = serde_json::to_value(&session).unwrap_or_default();
            worker.process.ok("watch", &key, value);

            if self.finished_writers.load(Ordering::SeqCst) == WRITERS {
                let newest = self.latest_revision.load(Ordering::SeqCst);
                let received = view.as_ref().map_or(0, |view| view.revision);
                if received >= newest {
                    break;
                }
                if *limit.get_or_insert_with(|| Instant::now() + DELIVERY_TIMEOUT) <= Instant::now()
                {
                    let cause = format!("received events up to revision {received} of {newest}");
                    worker.process.invoke("arrive", &key, newest.into());
                    worker.process.fail("arrive", &key, newest.into(), cause);
                    break;
                }
            } else if worker.random.random_ratio(1, SLEEPS_ONE_IN) {
                worker.sleep_unless_stopped(SLEEP).await;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        worker.process.invoke("view", &key, Value::Null);
        let view = serde_json::to_value(&view).unwrap_or_default();
        worker.process.ok("view", &key, view);
    }
}

/// Retries a write until its revision is known. Only this client writes the key, and each attempt is conditional on the
/// previous version, so at most one attempt takes effect.
async fn write_until_confirmed(
    worker: &mut Worker,
    key: &str,
    value: u64,
    before: Option<&String>,
) -> Option<u64> {
    let text = value.to_string();
    let collection = format!("/api/v1/namespaces/{}/configmaps", worker.namespace);
    let path = object::path(&worker.namespace, key);
    let mut object = object::object(key, &text);
    if let Some(revision) = before {
        object["metadata"]["resourceVersion"] = revision.as_str().into();
    }
    for _ in 0..MAX_ATTEMPTS {
        let response = match before {
            Some(_) => worker.client.put(&path, &object).await,
            None => worker.client.post(&collection, &object).await,
        };
        if let WriteOutcome::Done(revision) = response.into() {
            return Some(revision);
        }
        if let Ok(found) = object::read(&mut worker.client, &worker.namespace, key).await
            && found.text == text
        {
            return found.revision.parse().ok();
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    None
}

fn number(text: &Value) -> Option<u64> {
    text.as_str()?.parse().ok()
}

/// Returns the name and value of a ConfigMap, or `None` if this workload's writer clients did not create it.
fn parse_entry(object: &Value) -> Option<(String, u64)> {
    let name = object["metadata"]["name"].as_str()?;
    let value = number(&object["data"]["value"])?;
    name.starts_with(PREFIX).then(|| (name.to_owned(), value))
}

/// Watches ConfigMaps over one connection for up to `length`, and applies the events to `view`, the watcher's local
/// cache. Lists the ConfigMaps first if `view` is `None`.
async fn session(
    client: &mut Client,
    namespace: &str,
    view: &mut Option<View>,
    length: Duration,
) -> Session {
    let mut session = Session::default();
    let collection = format!("/api/v1/namespaces/{namespace}/configmaps");
    let end = Instant::now() + length;
    if view.is_none() {
        let listed = client.get(&collection).await;
        let Some((revision, state)) =
            listed
                .ok()
                .filter(|answer| answer.is_ok())
                .and_then(|answer| {
                    let items = answer.body["items"].as_array()?.iter();
                    Some((answer.revision()?, items.filter_map(parse_entry).collect()))
                })
        else {
            return session;
        };
        session.listed = Some(BTreeMap::clone(&state));
        *view = Some(View { revision, state });
    }

    let Some(current_view) = view else {
        return session;
    };
    session.after = current_view.revision;
    let path = format!(
        "{collection}?watch=1&allowWatchBookmarks=true&resourceVersion={}",
        current_view.revision
    );
    let Ok(response) = client
        .open(Method::GET, &path, "application/json", None)
        .await
    else {
        return session;
    };
    if response.status().as_u16() == 410 {
        session.expired = true;
        *view = None;
        return session;
    }

    if !response.status().is_success() {
        return session;
    }
    let mut body = response.into_body();
    let mut buffer: Vec<u8> = Vec::new();
    while let Ok(Some(Ok(frame))) = tokio::time::timeout_at(end, body.frame()).await {
        buffer.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        while let Some(length) = buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = buffer.drain(..=length).collect();
            let Ok(event) = serde_json::from_slice::<Value>(&line) else {
                return session;
            };
            let object = &event["object"];
            let revision = number(&object["metadata"]["resourceVersion"]);
            match (event["type"].as_str(), revision) {
                (Some("BOOKMARK"), Some(revision)) => {
                    session.observations.push(Observation::Progress(revision));
                    current_view.revision = revision;
                }
                (Some("ADDED" | "MODIFIED"), Some(revision)) => {
                    let Some((key, value)) = parse_entry(object) else {
                        continue;
                    };
                    current_view.revision = revision;
                    current_view.state.insert(key.clone(), value);
                    session.observations.push(Observation::Event(Write {
                        revision,
                        key,
                        value: Some(value),
                    }));
                }
                _ => {
                    if object["code"] == 410 {
                        session.expired = true;
                        *view = None;
                    }
                    return session;
                }
            }
        }
    }
    session
}

#[async_trait]
impl Workload for Watch {
    fn name(&self) -> &'static str {
        "watch"
    }

    fn about(&self) -> &'static str {
        "watches that resume on other servers and relist after compaction: every write arrives once, in order"
    }

    async fn work(&self, worker: Worker) {
        if worker.number < WRITERS {
            self.write(worker).await;
        } else {
            self.run_watcher(worker).await;
        }
    }

    fn judge(&self, events: &[Event]) -> Verdict {
        let mut writes = Vec::new();
        let mut watchers = Vec::new();
        for (key, operations) in operations(events) {
            if !key.starts_with("watch-") {
                for operation in operations {
                    let value = &operation.output[0];
                    let revision = &operation.output[1];
                    let Some((value, revision)) = value.as_u64().zip(revision.as_u64()) else {
                        return Verdict::Unknown(format!(
                            "the outcome of a write to {key} is unknown"
                        ));
                    };
                    writes.push(Write {
                        revision,
                        key: key.clone(),
                        value: Some(value),
                    });
                }
                continue;
            }

            let mut watcher = Watcher {
                name: key,
                prefix: PREFIX.to_owned(),
                ..Watcher::default()
            };
            for operation in operations {
                match (operation.f.as_str(), operation.outcome) {
                    ("watch", Outcome::Done) => match serde_json::from_value(operation.output) {
                        Ok(session) => watcher.sessions.push(session),
                        Err(error) => {
                            return Verdict::Unknown(format!(
                                "invalid watch session in the history: {error}"
                            ));
                        }
                    },
                    ("view", _) => watcher.view = serde_json::from_value(operation.output).ok(),
                    ("arrive", _) => {
                        let reason = "the last writes did not arrive within";
                        let name = &watcher.name;
                        return Verdict::Invalid(format!(
                            "{name}: {reason} {} s",
                            DELIVERY_TIMEOUT.as_secs()
                        ));
                    }
                    _ => {}
                }
            }

            // Ignore watch attempts that never connected to a server.
            watcher
                .sessions
                .retain(|session| session.after > 0 || session.listed.is_some());
            watchers.push(watcher);
        }

        let mut expired = 0;
        let mut received = 0;
        for watcher in &watchers {
            // The test does not know which revisions the servers have compacted, so accept every 410 Gone response as
            // legitimate.
            if let Err(violation) = watch::check(watcher, &writes, u64::MAX) {
                return Verdict::Invalid(violation.to_string());
            }
            for session in &watcher.sessions {
                received += session.observations.len();
                expired += usize::from(session.expired);
            }
        }

        let sessions: usize = watchers.iter().map(|watcher| watcher.sessions.len()).sum();
        Verdict::Valid(format!(
            "{}; {sessions} sessions received {received} events, {expired} expired",
            summarize(events)
        ))
    }
}
