//! A simulated informer. It watches a collection through any reachable server. When a watch stream ends, the informer
//! resumes from the last revision that it received. Occasionally the informer stays disconnected for so long that this
//! revision is compacted, and it must then list the collection again.

use std::rc::Rc;
use std::time::Duration;

use http_body_util::BodyExt;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use trireme_check::watch::{Observation, Session, View, Watcher, Write};

use crate::client::Clients;
use crate::collection::{self, Collection};
use crate::connection::{Connection, REQUEST_TIMEOUT, request};
use crate::sim::Exit;

/// Idle timeout of a watch stream. The timeout is needed because the watcher may never be notified that the server
/// closed the connection.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum duration of a watch stream. Ending the stream after this time simulates a client restart.
const SESSION_MS: u64 = 6_000;

pub struct WatchClient {
    pub id: u64,
    pub collection: Collection,
    pub seed: u64,
    pub shared: Rc<Clients>,
}

impl WatchClient {
    pub fn name(&self) -> String {
        format!("watcher-{}", self.id)
    }

    /// Returns true once the last write is known. The client then no longer pauses.
    pub fn is_ending(&self) -> bool {
        self.shared.last_revision.get().is_some()
    }

    fn is_done(&self, at: u64) -> bool {
        self.shared
            .last_revision
            .get()
            .is_some_and(|last| at >= last)
    }

    /// Stays disconnected for the given time, or until the simulation is ending.
    async fn stay_disconnected(&self, mut remaining: Duration) {
        while !remaining.is_zero() && !self.is_ending() {
            let now = remaining.min(IDLE_TIMEOUT);
            tokio::time::sleep(now).await;
            remaining -= now;
        }
    }
}

pub async fn run(client: WatchClient) -> Exit {
    let mut random = ChaCha8Rng::seed_from_u64(client.seed);
    let mut server = 1 + client.id % client.shared.servers;
    let mut watcher = Watcher {
        name: client.name(),
        prefix: client.collection.selected_prefix.into(),
        ..Watcher::default()
    };

    let mut view: Option<View> = None;
    // The result of the most recent list request. The next watch stream continues from this state.
    let mut listed = None;
    while !view
        .as_ref()
        .is_some_and(|view| client.is_done(view.revision))
    {
        let mut connection = Connection::default();
        let reached = match &mut view {
            None => {
                view = client.list(&mut connection, &mut server, &mut random).await;
                listed = view.as_ref().map(|view| view.state.clone());
                view.is_some()
            }
            Some(current) => {
                let limit = Duration::from_millis(random.random_range(1..=SESSION_MS));
                let mut session = session(&client, &mut connection, server, current, limit).await;
                let received = !session.observations.is_empty();
                let expired = session.expired;
                session.listed = listed.take();
                watcher.sessions.push(session);
                if expired {
                    client.shared.record.recorded().expired += 1;
                    view = None;
                }
                received || expired
            }
        };
        if !reached || random.random_bool(0.3) {
            server = 1 + server % client.shared.servers;
        }

        tokio::time::sleep(RETRY_INTERVAL).await;
        if random.random_bool(0.2) {
            let downtime = client.shared.history.mul_f64(random.random_range(0.0..2.5));
            client.stay_disconnected(downtime).await;
        }
    }

    client.shared.record.note(&watcher.name, "ends");
    watcher.view = view;
    client.shared.record.recorded().watchers.push(watcher);
    Ok(())
}

/// Applies a watch event to `view`, the client's local cache, as an informer does.
fn apply_observation(view: &mut View, observed: &Observation) {
    let revision = match observed {
        Observation::Event(write) => {
            match write.value {
                Some(value) => view.state.insert(write.key.clone(), value),
                None => view.state.remove(&write.key),
            };
            write.revision
        }
        Observation::Progress(revision) => *revision,
    };
    view.revision = view.revision.max(revision);
}

/// Runs one watch stream until it ends, and applies its events to `view`.
async fn session(
    client: &WatchClient,
    connection: &mut Connection,
    server: u64,
    view: &mut View,
    limit: Duration,
) -> Session {
    let after = view.revision;
    let deadline = tokio::time::Instant::now() + limit;
    let watcher_name = client.name();
    let mut session = Session {
        after,
        ..Session::default()
    };
    let message = format_args!("watches server-{server} after {after}");
    client.shared.record.note(&watcher_name, message);

    let Collection {
        path, watch_query, ..
    } = client.collection;
    let path =
        format!("{path}watch=true&allowWatchBookmarks=true&resourceVersion={after}{watch_query}");
    let opening = connection.open(server, request("GET", &path, None), REQUEST_TIMEOUT);
    let Ok(response) = opening.await else {
        return session;
    };
    if response.status() != http::StatusCode::OK {
        session.expired = response.status() == http::StatusCode::GONE;
        return session;
    }

    let mut body = response.into_body();
    let mut text = Vec::new();
    while !client.is_done(view.revision) {
        let idle_deadline = deadline.min(tokio::time::Instant::now() + IDLE_TIMEOUT);
        let Ok(Some(Ok(frame))) = tokio::time::timeout_at(idle_deadline, body.frame()).await else {
            break;
        };
        let Ok(data) = frame.into_data() else {
            continue;
        };
        text.extend_from_slice(&data);
        while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = text.drain(..=end).collect();
            match observation(&client.collection, &line) {
                Some(Ok(observed)) => {
                    apply_observation(view, &observed);
                    let mut recorded = client.shared.record.recorded();
                    recorded.note(&watcher_name, format!("{observed:?}"));
                    recorded.watched += 1;
                    session.observations.push(observed);
                }
                Some(Err(expired)) => {
                    session.expired = expired;
                    return session;
                }
                None => client.shared.record.violation(format_args!(
                    "{watcher_name} received a line that is not a watch event: {}",
                    String::from_utf8_lossy(&line)
                )),
            }
        }
    }
    session
}

/// Parses a line of a watch stream. An `ERROR` event yields `Err(true)` if the watched revision has been compacted, and
/// `Err(false)` otherwise.
fn observation(collection: &Collection, line: &[u8]) -> Option<Result<Observation, bool>> {
    let event: Value = serde_json::from_slice(line).ok()?;
    let object = &event["object"];
    let write = |value| {
        Some(Observation::Event(Write {
            revision: collection::revision(object)?,
            key: collection.key(object)?,
            value,
        }))
    };
    match event["type"].as_str()? {
        "ADDED" | "MODIFIED" => write(Some(collection::value(object)?)).map(Ok),
        "DELETED" => write(None).map(Ok),
        "BOOKMARK" => Some(Ok(Observation::Progress(collection::revision(object)?))),
        "ERROR" => Some(Err(object["code"] == 410)),
        _ => None,
    }
}
