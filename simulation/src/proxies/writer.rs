//! The client that writes the cluster's objects on behalf of users and controllers. It writes the objects sequentially,
//! in queue order, through the API of any responsive server.
//!
//! Each write is a compare-and-swap that expects either a specific revision of the object or no object, and there is no
//! other writer. A write with an unknown outcome can therefore simply be retried. If the retry succeeds, the first
//! attempt can no longer take effect. If the retry conflicts, the first attempt took effect, so the object must already
//! have the desired content.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use tokio::sync::Notify;
use trireme_check::configuration::Version;
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::meta;

use super::plan::SERVERS;
use super::record::{Record, now_ms};
use crate::connection::{Connection, request};
use crate::machine::name;
use crate::sim::Exit;

pub const HOST: &str = "writer";
/// Request timeout, after which the writer fails over to another server.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);
const RETRY_BACKOFF_MS: u64 = 20;
/// Annotation that holds a sequence number, so that successive writes of the same object have different content.
const SEQUENCE_ANNOTATION: &str = "simulation/write";

/// The way in which an object is written.
#[derive(Clone, PartialEq)]
pub enum Operation {
    /// Creates or replaces the object.
    Put,
    /// Creates or replaces a VirtualService that introduces this route version. The time at which the write is first
    /// sent is recorded as the version's start time.
    PutRoute(Version),
    /// Writes only the status subresource.
    PutStatus,
    /// Writes an object that the API server must reject.
    PutInvalid,
    /// Deletes the object. It is never written again.
    Delete,
}

/// The queue of writes, shared between the simulation driver and the writer.
#[derive(Default)]
pub struct WriteQueue {
    /// The writes that are not acknowledged yet. The first one is in progress.
    waiting: RefCell<VecDeque<(Operation, Value)>>,
    sequence: Cell<u64>,
    enqueued: Notify,
    /// The revision of each object's latest acknowledged write, by storage key.
    pub written: RefCell<BTreeMap<String, u64>>,
}

impl WriteQueue {
    pub fn push(&self, operation: Operation, mut object: Value) {
        self.sequence.update(|sequence| sequence + 1);
        let mark = json!(self.sequence.get().to_string());
        match operation {
            Operation::PutStatus => object["status"]["message"] = mark,
            _ => object["metadata"]["annotations"][SEQUENCE_ANNOTATION] = mark,
        }
        self.waiting.borrow_mut().push_back((operation, object));
        self.enqueued.notify_one();
    }

    pub fn put(&self, object: Value) {
        self.push(Operation::Put, object);
    }

    /// Returns the number of writes that are not acknowledged yet.
    pub fn waiting(&self) -> usize {
        self.waiting.borrow().len()
    }
}

struct Writer {
    writes: Rc<WriteQueue>,
    record: Record,
    random: ChaCha8Rng,
    connection: Connection,
    server: u64,
}

pub async fn run(seed: u64, writes: Rc<WriteQueue>, record: Record) -> Exit {
    let mut writer = Writer {
        writes: writes.clone(),
        record,
        random: ChaCha8Rng::seed_from_u64(seed),
        connection: Connection::default(),
        server: 1,
    };
    loop {
        let Some((operation, object)) = writes.waiting.borrow().front().cloned() else {
            writes.enqueued.notified().await;
            continue;
        };
        let kinds = Kinds::built_in();
        let Some(kind) = kinds.find_kind(meta::api_version(&object), meta::kind(&object)) else {
            return Err(format!("unknown kind {}", meta::kind(&object)).into());
        };
        match operation {
            Operation::Delete => writer.delete(kind, &object).await,
            _ => writer.put(operation, kind, &object).await,
        }
        writes.waiting.borrow_mut().pop_front();
    }
}

/// Returns the API path of the collection that contains the object.
fn collection_path(kind: &Kind, object: &Value) -> String {
    let group = match kind.group() {
        "" => format!("/api/{}", kind.version()),
        group => format!("/apis/{group}/{}", kind.version()),
    };
    let plural = kind.plural();
    match kind.is_namespaced() {
        true => format!("{group}/namespaces/{}/{plural}", meta::namespace(object)),
        false => format!("{group}/{plural}"),
    }
}

fn object_path(kind: &Kind, object: &Value) -> String {
    format!("{}/{}", collection_path(kind, object), meta::name(object))
}

/// Describes the first field of `expected` that is missing or different in `actual`. Additional fields are ignored.
fn first_mismatch(expected: &Value, actual: &Value, field_path: &str) -> Option<String> {
    match (expected, actual) {
        (Value::Object(expected), Value::Object(actual)) => {
            expected.iter().find_map(|(name, value)| {
                let found = actual.get(name).unwrap_or(&Value::Null);
                // The API converts a Secret's `stringData` to `data`.
                first_mismatch(value, found, &format!("{field_path}.{name}"))
                    .filter(|_| name != "stringData")
            })
        }
        (Value::Array(expected), Value::Array(actual)) if expected.len() == actual.len() => {
            let mut pairs = expected.iter().zip(actual).enumerate();
            pairs.find_map(|(at, (expected, actual))| {
                first_mismatch(expected, actual, &format!("{field_path}[{at}]"))
            })
        }
        (expected, actual) => {
            (expected != actual).then(|| format!("{field_path} is {actual}, expected {expected}"))
        }
    }
}

impl Writer {
    /// Writes an object, checks the result, and records the object's new revision unless the write was rejected.
    async fn put(&mut self, operation: Operation, kind: &Kind, desired: &Value) {
        let record = self.record.clone();
        let began_ms = now_ms();
        if let Operation::PutRoute(mut version) = operation.clone() {
            version.began_ms = began_ms;
            record.version(version);
        }

        let key = kind.key(meta::namespace(desired), meta::name(desired));
        let last_revision = self.writes.written.borrow().get(&key).copied();
        let object_path = object_path(kind, desired);
        let (method, path) = match last_revision {
            None => ("POST", collection_path(kind, desired)),
            Some(_) if operation == Operation::PutStatus => {
                ("PUT", format!("{object_path}/status"))
            }
            Some(_) => ("PUT", object_path.clone()),
        };
        let mut object = desired.clone();
        if let Some(revision) = last_revision {
            meta::set_resource_version(&mut object, &revision.to_string());
        }

        let violation = |problem: &str| record.violation(format_args!("{method} {path} {problem}"));
        let is_invalid = operation == Operation::PutInvalid;
        let (code, response) = self.send(method, &path, Some(&object)).await;
        let (actual, outcome) = match code {
            422 if is_invalid => return,
            200 | 201 if is_invalid => return violation("accepted an invalid object"),
            200 | 201 => (response, "was acknowledged"),
            409 => {
                let (_, current) = self.send("GET", &object_path, None).await;
                (current, "had already taken effect")
            }
            _ => return violation(&format!("was rejected: {code} {}", response["message"])),
        };

        let mismatch = match operation {
            Operation::PutStatus => first_mismatch(&desired["status"], &actual["status"], "status"),
            _ => first_mismatch(desired, &actual, kind.kind()),
        };
        if let Some(mismatch) = mismatch {
            violation(&format!("returned {code}: {mismatch}"));
        }

        let revision = meta::resource_version(&actual);
        let Ok(revision) = revision.parse::<u64>() else {
            return violation(&format!(
                "returned the invalid resource version {revision:?}"
            ));
        };
        let server = name(self.server);
        let message =
            format!("{method} {path} {outcome} as {revision}, sent at {began_ms} ms, by {server}");
        record.note(HOST, message);
        self.writes.written.borrow_mut().insert(key, revision);
    }

    async fn delete(&mut self, kind: &Kind, object: &Value) {
        let path = object_path(kind, object);
        match self.send("DELETE", &path, None).await {
            (200 | 404, _) => self.record.note(HOST, format_args!("{path} is deleted")),
            (code, reason) => {
                let message = format!("DELETE {path} was rejected: {code} {reason}");
                self.record.violation(message);
            }
        }
    }

    /// Sends a request until a response gives a definite outcome, and returns that response. Fails over to the next
    /// server after each attempt.
    async fn send(&mut self, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        loop {
            let request = request(method, path, body);
            let sending = self.connection.send(self.server, request, REQUEST_TIMEOUT);
            let reason = match sending.await {
                Ok((code, response)) => {
                    let response: Value = serde_json::from_slice(&response).unwrap_or_default();
                    if code != 429 && code < 500 {
                        return (code, response);
                    }
                    format!("{code} {}", response["message"])
                }
                Err(failure) => format!("{failure:?}"),
            };

            let message = format!("{method} {path} on {} failed: {reason}", name(self.server));
            self.record.note(HOST, message);
            self.server = 1 + self.server % SERVERS;

            let pause_ms = self
                .random
                .random_range(RETRY_BACKOFF_MS / 2..=RETRY_BACKOFF_MS);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }
}
