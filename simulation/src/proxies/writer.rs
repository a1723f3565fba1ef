//! The client that writes the cluster's objects on behalf of users and controllers. It writes the objects sequentially,
//! in queue order, through the API of any responsive server.
//!
//! Each write is a compare-and-swap that expects either a specific revision of the object or no object, and there is no
//! other writer. A write with an unknown outcome can therefore simply be retried. If the retry succeeds, the first
//! attempt can no longer take effect. If the retry conflicts, the first attempt took effect, so the object must already
//! have the desired content.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand::{Rng, SeedableRng};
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

/// A queued write: the desired state of an object.
#[derive(Clone)]
pub struct PendingWrite {
    pub object: Value,
    /// The route configuration version that this write introduces, if any. The time at which the write is first sent is
    /// recorded as the version's start time.
    pub version: Option<Version>,
    /// If true, only the status subresource is written.
    pub status: bool,
    /// If true, the object is deleted. It is never written again.
    pub delete: bool,
    /// If true, the API server must reject the write.
    pub is_invalid: bool,
}

impl From<Value> for PendingWrite {
    fn from(object: Value) -> PendingWrite {
        PendingWrite {
            object,
            version: None,
            status: false,
            delete: false,
            is_invalid: false,
        }
    }
}

/// The queue of writes, shared between the simulation driver and the writer.
#[derive(Clone, Default)]
pub struct WriteQueue {
    inner: Arc<Mutex<Inner>>,
    enqueued: Arc<Notify>,
}

#[derive(Default)]
struct Inner {
    waiting: VecDeque<PendingWrite>,
    sequence: u64,
    /// The revision of each object's latest acknowledged write, by storage key.
    written: BTreeMap<String, u64>,
}

impl WriteQueue {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub fn push(&self, mut pending: PendingWrite) {
        let mut inner = self.lock();
        inner.sequence += 1;
        let mark = inner.sequence.to_string();
        match pending.status {
            true => pending.object["status"]["message"] = json!(mark),
            false => pending.object["metadata"]["annotations"][SEQUENCE_ANNOTATION] = json!(mark),
        }
        inner.waiting.push_back(pending);
        self.enqueued.notify_one();
    }

    /// Returns the number of writes that are not acknowledged yet.
    pub fn waiting(&self) -> usize {
        self.lock().waiting.len()
    }

    /// Returns the revision of each object's latest acknowledged write, by storage key.
    pub fn written(&self) -> BTreeMap<String, u64> {
        self.lock().written.clone()
    }

    /// Waits until the queue is not empty, and returns the oldest write. The write stays in the queue until it is
    /// finished.
    async fn first(&self) -> PendingWrite {
        loop {
            let first = self.lock().waiting.front().cloned();
            match first {
                Some(pending) => return pending,
                None => self.enqueued.notified().await,
            }
        }
    }

    fn finish(&self, key: String, revision: Option<u64>) {
        let mut inner = self.lock();
        inner.waiting.pop_front();
        if let Some(revision) = revision {
            inner.written.insert(key, revision);
        }
    }
}

#[derive(Clone)]
pub struct Writer {
    pub seed: u64,
    pub writes: WriteQueue,
    pub record: Record,
}

struct WriterState {
    writer: Writer,
    random: ChaCha8Rng,
    connection: Connection,
    server: u64,
}

pub async fn run(writer: Writer) -> Exit {
    let mut state = WriterState {
        random: ChaCha8Rng::seed_from_u64(writer.seed),
        connection: Connection::default(),
        server: 1,
        writer,
    };
    loop {
        let pending = state.writer.writes.first().await;
        let object = &pending.object;
        let Some(kind) = Kinds::built_in()
            .find_kind(meta::api_version(object), meta::kind(object))
            .cloned()
        else {
            return Err(format!("unknown kind {}", meta::kind(object)).into());
        };
        let key = kind.key(meta::namespace(object), meta::name(object));
        let revision = state.write(&pending, &kind, &key).await;
        state.writer.writes.finish(key, revision);
    }
}

/// Returns the API paths of the object's collection and of the object itself.
fn paths(kind: &Kind, object: &Value) -> (String, String) {
    let group = match kind.group() {
        "" => format!("/api/{}", kind.version()),
        group => format!("/apis/{group}/{}", kind.version()),
    };
    let collection_path = match kind.is_namespaced() {
        true => format!(
            "{group}/namespaces/{}/{}",
            meta::namespace(object),
            kind.plural()
        ),
        false => format!("{group}/{}", kind.plural()),
    };
    let object_path = format!("{collection_path}/{}", meta::name(object));
    (collection_path, object_path)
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

impl WriterState {
    /// Performs a write and returns the object's new revision, or `None` if the write was rejected or was a deletion.
    async fn write(&mut self, pending: &PendingWrite, kind: &Kind, key: &str) -> Option<u64> {
        let record = self.writer.record.clone();
        if let Some(version) = &pending.version {
            record.version(Version {
                began_ms: now_ms(),
                ..version.clone()
            });
        }

        let (collection_path, object_path) = paths(kind, &pending.object);
        if pending.delete {
            self.delete(&object_path).await;
            return None;
        }

        let last_revision = self.writer.writes.lock().written.get(key).copied();
        let mut object = pending.object.clone();
        let (method, path) = match &last_revision {
            None => ("POST", collection_path),
            Some(_) if pending.status => ("PUT", format!("{object_path}/status")),
            Some(_) => ("PUT", object_path.clone()),
        };
        if let Some(revision) = last_revision {
            meta::set_resource_version(&mut object, &revision.to_string());
        }

        let began_ms = now_ms();
        loop {
            let Some((code, response)) = self.send(method, &path, Some(&object)).await else {
                continue;
            };
            let actual = match code {
                422 if pending.is_invalid => return None,
                200 | 201 if pending.is_invalid => {
                    record.violation(format_args!("{method} {path} accepted an invalid object"));
                    return None;
                }
                200 | 201 => response,
                409 => self.read(&object_path).await,
                _ => {
                    let reason = &response["message"];
                    record.violation(format_args!(
                        "{method} {path} was rejected: {code} {reason}"
                    ));
                    return None;
                }
            };

            let mismatch = match pending.status {
                true => first_mismatch(&pending.object["status"], &actual["status"], "status"),
                false => first_mismatch(&pending.object, &actual, kind.kind()),
            };
            if let Some(mismatch) = mismatch {
                record.violation(format_args!("{method} {path} returned {code}: {mismatch}"));
            }

            let revision = meta::resource_version(&actual);
            let Ok(revision) = revision.parse::<u64>() else {
                record.violation(format_args!(
                    "{method} {path} returned the invalid resource version {revision:?}"
                ));
                return None;
            };
            let outcome = match code {
                409 => "had already taken effect",
                _ => "was acknowledged",
            };
            record.note(
                HOST,
                format_args!(
                    "{method} {path} {outcome} as {revision}, sent at {began_ms} ms, by {}",
                    name(self.server)
                ),
            );
            return Some(revision);
        }
    }

    async fn delete(&mut self, path: &str) {
        let record = self.writer.record.clone();
        loop {
            match self.send("DELETE", path, None).await {
                None => {}
                Some((200 | 404, _)) => {
                    return record.note(HOST, format_args!("{path} is deleted"));
                }
                Some((code, reason)) => {
                    return record
                        .violation(format_args!("DELETE {path} was rejected: {code} {reason}"));
                }
            }
        }
    }

    /// Returns the current state of an object.
    async fn read(&mut self, path: &str) -> Value {
        loop {
            if let Some((_, response)) = self.send("GET", path, None).await {
                return response;
            }
        }
    }

    /// Sends a request, and returns the response if it gives a definite outcome. If there is no such response, fails
    /// over to the next server and returns `None`.
    async fn send(
        &mut self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Option<(u16, Value)> {
        let sending =
            self.connection
                .send(self.server, request(method, path, body), REQUEST_TIMEOUT);
        let reason = match sending.await {
            Ok((code, response)) => {
                let response: Value = serde_json::from_slice(&response).unwrap_or_default();
                if code != 429 && code < 500 {
                    return Some((code, response));
                }
                format!("{code} {}", response["message"])
            }
            Err(failure) => format!("{failure:?}"),
        };

        let server = name(self.server);
        self.writer.record.note(
            HOST,
            format_args!("{method} {path} on {server} failed: {reason}"),
        );
        self.server = 1 + self.server % SERVERS;

        let pause_ms = self
            .random
            .random_range(RETRY_BACKOFF_MS / 2..=RETRY_BACKOFF_MS);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        None
    }
}
