//! A simulated client that performs reads and compare-and-swaps, one at a time. It operates on ConfigMaps through the
//! Kubernetes API, and on raw storage keys through transactions.
//!
//! Each value is written at most once, so a value corresponds to one revision, and comparing revisions is equivalent to
//! comparing values. The client periodically switches to new keys. This keeps each key's history short, and limits the
//! number of operations with unknown outcomes on one key.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::history::{Action, Outcome};

use crate::collection;
use crate::connection::{Connection, Failure, REQUEST_TIMEOUT, request};
use crate::determinism;
use crate::keys::{CONFIG_MAP_PREFIX, RAW_PREFIX};
use crate::record::Record;
use crate::sim::Exit;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// Maximum backoff between a failure and the next attempt on another server.
const RETRY_BACKOFF_MS: u64 = 50;
/// How long one set of keys is used before the client switches to a new set.
const KEY_ROTATION_MS: u64 = 3_000;
/// The simulated client works on this many ConfigMaps at a time, and on the same number of raw storage keys.
const KEYS: u64 = 3;

/// The settings and stop conditions that all clients and watchers of a simulation share.
pub struct Clients {
    pub servers: u64,
    /// Maximum think time between two operations.
    pub think_ms: u64,
    /// History retention: how long overwritten revisions remain readable.
    pub history: Duration,
    pub record: Record,
    /// Set when the clients must stop writing.
    pub stop: Cell<bool>,
    /// The revision of the last ConfigMap write, once that is known. A watcher stops when it has received it.
    pub last_revision: Cell<Option<u64>>,
}

/// The last observed value and revision of each key, or `None` if the key was absent.
type ObservedValues = BTreeMap<String, Option<(u64, u64)>>;

/// The result of one read or compare-and-swap by the simulated client, including the key's value and revision if the
/// response revealed them.
struct OperationResponse {
    outcome: Outcome,
    revision: Option<u64>,
    observed: Option<Option<(u64, u64)>>,
    /// True if the operation was rejected because a disk is full.
    disk_full: bool,
}

impl OperationResponse {
    fn only(outcome: Outcome) -> OperationResponse {
        OperationResponse {
            outcome,
            revision: None,
            observed: None,
            disk_full: false,
        }
    }

    fn read(found: Option<(u64, u64)>) -> OperationResponse {
        OperationResponse {
            observed: Some(found),
            ..OperationResponse::only(Outcome::Read(found.map(|(value, _)| value)))
        }
    }
}

pub async fn run(clients: Rc<Clients>, id: u64, seed: u64) -> Exit {
    let record = &clients.record;
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut connection = Connection::default();
    let mut server = 1 + id % clients.servers;
    let mut observed = ObservedValues::new();
    let mut next_value = id << 32;
    while !clients.stop.get() {
        let think_ms = random.random_range(1..=clients.think_ms);
        tokio::time::sleep(Duration::from_millis(think_ms)).await;
        let epoch = determinism::elapsed_ms() / KEY_ROTATION_MS;
        let raw = random.random_bool(0.5);
        let number = random.random_range(0..KEYS);
        let (key, name) = if raw {
            let name = format!("r{epoch}-{number}");
            (format!("{RAW_PREFIX}{name}"), name)
        } else {
            let name = format!("c{epoch}-{number}");
            (format!("{CONFIG_MAP_PREFIX}{name}"), name)
        };

        let known = observed.get(&key).copied();
        let action = match known {
            Some(known) if random.random_bool(0.7) => {
                let delete = known.is_some() && random.random_bool(0.2);
                next_value += 1;
                Action::CompareAndSwap {
                    expected: known.map(|(value, _)| value),
                    new: (!delete).then_some(next_value),
                }
            }
            _ => Action::Read,
        };

        let revision = known.flatten().map_or(0, |(_, revision)| revision);
        record.invoke(id, &key, action);
        let request = match raw {
            true => raw_request(&key, action, revision),
            false => config_map_request(&name, action, revision),
        };
        let response = match connection.send(server, request, REQUEST_TIMEOUT).await {
            Ok((code, body)) if raw => raw_response(action, code, &body),
            Ok((code, body)) => config_map_response(action, code, &body),
            Err(Failure::NotSent) => OperationResponse::only(Outcome::Failed),
            Err(Failure::Lost) => OperationResponse::only(Outcome::Unknown),
        };
        record.finish(id, &key, action, response.outcome, response.revision);
        if response.disk_full {
            record.recorded().disk_full += 1;
        }

        match response.observed {
            Some(found) => observed.insert(key, found),
            None => observed.remove(&key),
        };
        let failed = matches!(response.outcome, Outcome::Failed | Outcome::Unknown);
        if failed || random.random_bool(0.01) {
            server = 1 + server % clients.servers;
            let pause_ms = random.random_range(RETRY_BACKOFF_MS / 2..=RETRY_BACKOFF_MS);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        observed.retain(|key, _| key.contains(&format!("{epoch}-")));
    }
    record.note(&format!("client-{id}"), "ends");
    Ok(())
}

fn raw_request(key: &str, action: Action, revision: u64) -> Request<Full<Bytes>> {
    let Action::CompareAndSwap { new, .. } = action else {
        return request("GET", key, None);
    };
    let new = new.map_or("none".to_owned(), |new| new.to_string());
    request("POST", &format!("{key}/{revision}/{new}"), None)
}

fn raw_response(action: Action, code: u16, body: &[u8]) -> OperationResponse {
    let body = String::from_utf8_lossy(body);
    match (code, action) {
        (200, Action::CompareAndSwap { new, .. }) => {
            let revision = body.parse().ok();
            OperationResponse {
                revision,
                observed: revision.map(|revision| new.map(|new| (new, revision))),
                ..OperationResponse::only(Outcome::Done)
            }
        }
        (200, _) if body == "none" => OperationResponse::read(None),
        (200, _) => {
            let found = body
                .split_once(' ')
                .and_then(|(value, revision)| Some((value.parse().ok()?, revision.parse().ok()?)));
            found.map_or(OperationResponse::only(Outcome::Unknown), |found| {
                OperationResponse::read(Some(found))
            })
        }
        (409, _) => OperationResponse::only(Outcome::Mismatch),
        // With status 503, the server guarantees that the operation had no effect, so record it as failed. The checker
        // that analyzes the recorded operations after the run verifies that guarantee.
        (503, _) => OperationResponse {
            disk_full: body.starts_with("disk full"),
            ..OperationResponse::only(Outcome::Failed)
        },
        _ => OperationResponse::only(Outcome::Unknown),
    }
}

/// Returns the value and revision of a ConfigMap.
fn config_map(object: &Value) -> Option<(u64, u64)> {
    Some((collection::value(object)?, collection::revision(object)?))
}

fn config_map_request(name: &str, action: Action, revision: u64) -> Request<Full<Bytes>> {
    let path = format!("{CONFIG_MAPS}/{name}");
    let object = |value: u64| {
        let mut object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": value.to_string()}});
        if revision != 0 {
            object["metadata"]["resourceVersion"] = json!(revision.to_string());
        }
        object
    };
    match action {
        Action::CompareAndSwap {
            expected: None,
            new: Some(value),
        } => request("POST", CONFIG_MAPS, Some(&object(value))),
        Action::CompareAndSwap {
            new: Some(value), ..
        } => request("PUT", &path, Some(&object(value))),
        Action::CompareAndSwap { new: None, .. } => {
            let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"resourceVersion": revision.to_string()}});
            request("DELETE", &path, Some(&options))
        }
        _ => request("GET", &path, None),
    }
}

fn config_map_response(action: Action, code: u16, body: &[u8]) -> OperationResponse {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let message = body["message"].as_str().unwrap_or_default();
    match (code, action) {
        (200 | 201, Action::CompareAndSwap { new, .. }) => {
            let found = config_map(&body);
            OperationResponse {
                // The response to a deletion is a Status, which has no revision.
                revision: found.map(|(_, revision)| revision),
                observed: match new {
                    Some(_) => found.map(Some),
                    None => Some(None),
                },
                ..OperationResponse::only(Outcome::Done)
            }
        }
        (200, _) => config_map(&body).map_or(OperationResponse::only(Outcome::Unknown), |found| {
            OperationResponse::read(Some(found))
        }),
        (404, Action::Read) => OperationResponse::read(None),
        // A create returns 404 only if the namespace does not exist yet, so this response reveals nothing about the
        // key.
        (404, Action::CompareAndSwap { expected: None, .. }) => {
            OperationResponse::only(Outcome::Failed)
        }
        (404 | 409, Action::CompareAndSwap { .. }) => OperationResponse::only(Outcome::Mismatch),
        (503, Action::CompareAndSwap { .. }) if message.contains("nothing was written") => {
            OperationResponse {
                disk_full: message.contains("the disk of a server is full"),
                ..OperationResponse::only(Outcome::Failed)
            }
        }
        _ => OperationResponse::only(Outcome::Unknown),
    }
}
