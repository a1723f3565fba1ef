//! A simulated operator that changes the Raft membership. The operator removes a server, wipes the server's disk, adds
//! the machine again as a learner with a new ID, and promotes the learner. It also transfers leadership. Like a real
//! operator, it sends requests to any server and retries until the cluster reports the desired state.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use http::{Method, StatusCode};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::Deserialize;
use serde_json::json;
use trireme_raft::{MembershipError, Replica};

use crate::connection::{Connection, request};
use crate::determinism;
use crate::keys::RAW_PREFIX;
use crate::machine::{Machines, member, name};
use crate::record::Record;
use crate::sim::Exit;

/// URL path prefix of the endpoints through which the simulated operator reads and changes the Raft membership. Every
/// simulated server provides them.
pub const PREFIX: &str = "/operator/";
/// Timeout for a request from the simulated operator to a server. After a timeout, the operator reads the Raft
/// membership to learn whether its change took effect.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(3_000);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// First ID that is assigned to a server on a wiped disk.
const FIRST_NEW_ID: u64 = 100;
/// A key that only the operator writes. A write to this key serves as a barrier: once the write is committed, every
/// earlier log entry is committed too.
const BARRIER_KEY: &str = "operator";

/// The membership as reported by a server after a linearizable read.
#[derive(Deserialize)]
struct Members {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
}

impl Members {
    fn contains(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }
}

pub struct Operator {
    machines: Machines,
    /// Maximum interval between two membership changes.
    pause_ms: u64,
    record: Record,
    random: ChaCha8Rng,
    connection: Connection,
    /// The machine that requests are currently sent to.
    machine: u64,
    /// The machine whose server is being removed so that its disk can be wiped.
    leaving: Option<u64>,
    next_id: u64,
    next_ms: u64,
}

impl Operator {
    pub fn new(seed: u64, pause_ms: u64, machines: Machines, record: Record) -> Operator {
        Operator {
            machines,
            pause_ms,
            record,
            random: ChaCha8Rng::seed_from_u64(seed),
            connection: Connection::default(),
            machine: 1,
            leaving: None,
            next_id: FIRST_NEW_ID,
            next_ms: 0,
        }
    }

    /// Changes the membership until `stop` is set, and returns once no change is in progress.
    pub async fn run(mut self, stop: Rc<Cell<bool>>) -> Exit {
        loop {
            let stopped = stop.get();
            if self.step(stopped).await && stopped {
                self.note("ends");
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn note(&self, message: &str) {
        self.record.note("operator", message);
    }

    /// Directs subsequent requests to the next server, in round-robin order.
    fn next_server(&mut self) {
        self.machine = 1 + self.machine % self.machines.count();
    }

    async fn send(&mut self, method: &str, path: &str) -> Option<(u16, String)> {
        let outgoing = request(method, path, None);
        let response = self
            .connection
            .send(self.machine, outgoing, REQUEST_TIMEOUT)
            .await;
        let Ok((code, body)) = response else {
            self.next_server();
            return None;
        };
        let text = String::from_utf8_lossy(&body).into_owned();
        if code != 200 {
            self.next_server();
        }
        Some((code, text))
    }

    /// Requests a membership change. Returns true if the server confirms it.
    async fn change(&mut self, change: &str) -> bool {
        self.note(change);
        let response = self.send("POST", &format!("{PREFIX}{change}")).await;
        self.note(&format!("{change}: {response:?}"));
        matches!(response, Some((200, _)))
    }

    async fn members(&mut self) -> Option<Members> {
        let (200, text) = self.send("GET", &format!("{PREFIX}members")).await? else {
            return None;
        };
        serde_json::from_str(&text).ok()
    }

    /// Writes the barrier key. Returns true if the write was committed, which proves that all earlier log entries are
    /// committed too.
    async fn write_barrier(&mut self) -> bool {
        let path = format!("{RAW_PREFIX}{BARRIER_KEY}");
        let Some((200, found)) = self.send("GET", &path).await else {
            return false;
        };
        let revision = found.split_once(' ').map_or("0", |(_, revision)| revision);
        let swap = format!("{path}/{revision}/1");
        matches!(self.send("POST", &swap).await, Some((200, _)))
    }

    /// Takes one step towards the desired Raft membership, in which every installed server is a voter. Returns true if
    /// the membership is already as desired.
    async fn step(&mut self, stopped: bool) -> bool {
        let Some(members) = self.members().await else {
            return false;
        };
        let installed = self.machines.installed_ids();
        if let Some(machine) = self.leaving {
            let Some(id) = installed.get(&machine).copied() else {
                return false;
            };
            if self.machine == machine {
                self.next_server();
            }
            let removed = if members.contains(id) {
                self.change(&format!("remove/{id}")).await
            } else {
                // The removal may not be committed yet, and could still be lost. Commit a later write, which also
                // commits all earlier log entries, and then check the membership again.
                self.write_barrier().await
                    && self.members().await.is_some_and(|now| !now.contains(id))
            };
            if removed {
                self.leaving = None;
                self.machines.wipe(machine, self.next_id);
                self.next_id += 1;
            }
            return false;
        }

        // Remove any member whose ID belongs to no installed server. An earlier membership change with an unknown
        // outcome can leave such a member behind.
        let known = |id: &u64| installed.values().any(|installed| installed == id);
        let all_members = members.voters.union(&members.learners);
        if let Some(orphan) = all_members.copied().find(|id| !known(id)) {
            self.change(&format!("remove/{orphan}")).await;
            return false;
        }

        for (machine, id) in &installed {
            if members.learners.contains(id) {
                self.change(&format!("promote/{id}")).await;
                return false;
            }
            if !members.voters.contains(id) {
                self.change(&format!("add/{id}/{machine}")).await;
                return false;
            }
        }

        let now_ms = determinism::elapsed_ms();
        if stopped || now_ms < self.next_ms {
            return true;
        }
        let first = self.next_ms == 0;
        self.next_ms = now_ms + self.random.random_range(1..=self.pause_ms);
        if first {
            return true;
        }

        let machine = self.random.random_range(1..=self.machines.count());
        let transfer = self.random.random_bool(0.4);
        if transfer {
            if let Some(id) = installed.get(&machine) {
                self.record.recorded().transfers += 1;
                self.change(&format!("transfer/{id}")).await;
            }
        } else {
            self.note(&format!("replaces {}", name(machine)));
            self.leaving = Some(machine);
        }
        false
    }
}

/// Handles an operator request on a server, and returns the status code and body.
pub async fn handle(replica: &Replica, method: &Method, rest: &str) -> (StatusCode, String) {
    let parts: Vec<&str> = rest.split('/').collect();
    let number = |text: &str| text.parse::<u64>().unwrap_or_default();
    let changed = match (method, parts.as_slice()) {
        (&Method::GET, ["members"]) => {
            if let Err(error) = replica.read_barrier().await {
                return (StatusCode::SERVICE_UNAVAILABLE, error.to_string());
            }
            let status = replica.status();
            let body = json!({"voters": status.voters, "learners": status.learners});
            return (StatusCode::OK, body.to_string());
        }
        (&Method::POST, ["remove", id]) => replica.remove(number(id)).await,
        (&Method::POST, ["add", id, machine]) => {
            replica
                .add_learner(number(id), member(number(machine)))
                .await
        }
        (&Method::POST, ["promote", id]) => replica.promote(number(id)).await,
        (&Method::POST, ["transfer", id]) => replica.transfer_leader(number(id)).await,
        _ => return (StatusCode::NOT_FOUND, rest.to_owned()),
    };
    match changed {
        Ok(()) => (StatusCode::OK, "done".to_owned()),
        Err(error @ MembershipError::Rejected(_)) => (StatusCode::CONFLICT, error.to_string()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}
