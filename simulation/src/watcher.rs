//! A simulated informer. It watches a collection through any reachable server. When a watch stream ends, the informer
//! resumes from the last revision that it received. Occasionally the informer stays disconnected for so long that this
//! revision is compacted, and it must then list the collection again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http_body_util::BodyExt;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use trireme_check::watch::{Observation, Session, View, Watcher, Write};

use crate::collection::{self, Collection};
use crate::connection::{Connection, request};
use crate::lister::Lister;
use crate::record::Record;
use crate::sim::Exit;

/// Idle timeout of a watch stream. The timeout is needed because the watcher may never be notified that the server
/// closed the connection.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(2_000);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum duration of a watch stream. Ending the stream after this time simulates a client restart.
const SESSION_MS: u64 = 6_000;

pub struct WatchClient {
    pub id: u64,
    pub collection: Collection,
    pub servers: u64,
    pub seed: u64,
    /// History retention: how long overwritten revisions remain readable.
    pub history: Duration,
    pub record: Record,
    /// The revision of the simulation's last ConfigMap write, or `u64::MAX` until that is known. The watch client stops
    /// once it has received this revision.
    pub last_revision: Arc<AtomicU64>,
}

impl WatchClient {
    fn is_done(&self, at: u64) -> bool {
        at >= self.last_revision.load(Ordering::Relaxed)
    }

    /// Stays disconnected for the given time, or until the simulation is ending.
    async fn stay_disconnected(&self, mut remaining: Duration) {
        while !remaining.is_zero() && self.last_revision.load(Ordering::Relaxed) == u64::MAX {
            let now = remaining.min(IDLE_TIMEOUT);
            tokio::time::sleep(now).await;
            remaining -= now;
        }
    }
}

pub async fn run(client: WatchClient) -> Exit {
    let watcher_name = format!("watcher-{}", client.id);
    let mut random = ChaCha8Rng::seed_from_u64(client.seed);
    let mut server = 1 + client.id % client.servers;
    let mut watcher = Watcher {
        name: watcher_name.clone(),
        prefix: client.collection.selected_prefix.into(),
        ..Watcher::default()
    };
    let lister = Lister {
        name: &watcher_name,
        collection: client.collection,
        servers: client.servers,
        history: client.history,
        record: &client.record,
        last_revision: &client.last_revision,
    };

    let mut view: Option<View> = None;
    // The result of the most recent list request. The next watch stream continues from this state.
    let mut listed = None;
    loop {
        if let Some(view) = &view
            && client.is_done(view.revision)
        {
            break;
        }

        let mut connection = Connection::default();
        let reached = match &mut view {
            None => {
                let found = lister.list(&mut connection, &mut server, &mut random).await;
                view = found.map(|(revision, state)| View { revision, state });
                listed = view.as_ref().map(|view| view.state.clone());
                view.is_some()
            }
            Some(current) => {
                let limit = Duration::from_millis(random.random_range(1..=SESSION_MS));
                let mut session =
                    session(&client, &mut connection, server, current.revision, limit).await;
                for observed in &session.observations {
                    apply_observation(current, observed);
                }
                let received = !session.observations.is_empty();
                let expired = session.expired;
                session.listed = listed.take();
                watcher.sessions.push(session);
                if expired {
                    client.record.lock().expired += 1;
                    view = None;
                }
                received || expired
            }
        };
        if !reached || random.random_bool(0.3) {
            server = 1 + server % client.servers;
        }

        tokio::time::sleep(RETRY_INTERVAL).await;
        if random.random_bool(0.2) {
            let downtime = client.history.mul_f64(random.random_range(0.0..2.5));
            client.stay_disconnected(downtime).await;
        }
    }

    client.record.note(&watcher_name, "ends");
    watcher.view = view;
    client.record.lock().watchers.push(watcher);
    Ok(())
}

/// Applies a watch event to `view`, the client's local cache, as an informer does.
fn apply_observation(view: &mut View, observed: &Observation) {
    let revision = match observed {
        Observation::Event(Write {
            revision,
            key,
            value,
        }) => {
            match value {
                Some(value) => view.state.insert(key.clone(), *value),
                None => view.state.remove(key),
            };
            *revision
        }
        Observation::Progress(revision) => *revision,
    };
    view.revision = view.revision.max(revision);
}

/// Runs one watch stream until it ends.
async fn session(
    client: &WatchClient,
    connection: &mut Connection,
    server: u64,
    after: u64,
    limit: Duration,
) -> Session {
    let deadline = tokio::time::Instant::now() + limit;
    let watcher_name = format!("watcher-{}", client.id);
    let mut session = Session {
        after,
        ..Session::default()
    };
    client.record.note(
        &watcher_name,
        format_args!("watches server-{server} after {after}"),
    );

    let Collection {
        path, watch_query, ..
    } = client.collection;
    let path =
        format!("{path}watch=true&allowWatchBookmarks=true&resourceVersion={after}{watch_query}");
    let response = match connection
        .open(server, request("GET", &path, None), REQUEST_TIMEOUT)
        .await
    {
        Ok(response) if response.status() == http::StatusCode::OK => response,
        Ok(response) => {
            session.expired = response.status() == http::StatusCode::GONE;
            return session;
        }
        Err(_) => return session,
    };

    let mut body = response.into_body();
    let mut text = Vec::new();
    let mut newest = after;
    while !client.is_done(newest) {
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
                    newest = newest.max(match &observed {
                        Observation::Event(write) => write.revision,
                        Observation::Progress(revision) => *revision,
                    });
                    let mut recorded = client.record.lock();
                    recorded.note(&watcher_name, format!("{observed:?}"));
                    recorded.watched += 1;
                    session.observations.push(observed);
                }
                Some(Err(expired)) => {
                    session.expired = expired;
                    return session;
                }
                None => client.record.violation(format_args!(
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
    let metadata = &object["metadata"];
    let revision = || metadata["resourceVersion"].as_str()?.parse::<u64>().ok();
    let write = |value| -> Option<Observation> {
        let key = collection.key(object)?;
        let revision = revision()?;
        Some(Observation::Event(Write {
            revision,
            key,
            value,
        }))
    };
    match event["type"].as_str()? {
        "ADDED" | "MODIFIED" => write(Some(collection::value(object)?)).map(Ok),
        "DELETED" => write(None).map(Ok),
        "BOOKMARK" => revision().map(Observation::Progress).map(Ok),
        "ERROR" => Some(Err(object["code"] == 410)),
        _ => None,
    }
}
