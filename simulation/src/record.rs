//! The record of a server simulation: its trace, and the histories that the checkers verify.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard};

use trireme_check::consensus::{Applied, Leadership, VersionObservation};
use trireme_check::history::{Action, History, Outcome};
use trireme_check::listing::Listing;
use trireme_check::watch::{Watcher, Write};
use trireme_sync::lock;

use crate::determinism;

/// A shared handle to the trace and operation histories of a server simulation. All simulated hosts write through it.
#[derive(Clone, Default)]
pub struct Record {
    inner: Arc<Mutex<Recorded>>,
}

#[derive(Default)]
pub struct Recorded {
    /// The trace, with one line per event: milliseconds, host and description.
    pub trace: String,
    pub history: History,
    /// The values that the keys had before `history` began.
    pub initial: BTreeMap<String, u64>,
    pub acknowledged: Vec<Write>,
    pub leaders: Vec<Leadership>,
    pub applied: Vec<Applied>,
    pub cluster_versions: Vec<VersionObservation>,
    pub watchers: Vec<Watcher>,
    pub listings: Vec<Listing>,
    /// The applied writes to the keys that the simulated clients use. Each write is recorded by the first server that
    /// applies it.
    pub written: Vec<Write>,
    /// The store revision up to which all applied writes have been recorded in `written`.
    pub written_through: u64,
    /// True if the store has a user's objects under the clients' keys, so that `written` stays empty.
    pub ignores_writes: bool,
    /// Number of injected faults, and of those among them that damaged a store.
    pub faults: u64,
    pub damaged: u64,
    pub writes: u64,
    pub reads: u64,
    pub unknown: u64,
    pub watched: u64,
    /// Number of operations that were rejected because a disk was full.
    pub disk_full: u64,
    /// Number of servers that were replaced by new ones on empty disks.
    pub replaced: u64,
    /// Number of requested leader transfers.
    pub transfers: u64,
    /// Number of upgrades and rollbacks.
    pub release_changes: u64,
    /// Number of applied Raft commands of a kind that only the simulated next release supports (`Command::Future`).
    pub future_commands: u64,
    /// Number of watches and lists that hit a compacted revision.
    pub expired: u64,
    /// Violations that were detected during the run or by the checkers.
    pub violations: Vec<String>,
}

impl Record {
    pub fn recorded(&self) -> MutexGuard<'_, Recorded> {
        lock(&self.inner)
    }

    pub fn note(&self, host: &str, message: impl Display) {
        self.recorded().note(host, message);
    }

    pub fn fault(&self, message: impl Display) {
        let mut recorded = self.recorded();
        recorded.faults += 1;
        recorded.note("fault", message);
    }

    pub fn violation(&self, message: impl Display) {
        let mut recorded = self.recorded();
        recorded.note("violation", &message);
        recorded.violations.push(message.to_string());
    }

    pub fn became_leader(&self, server: u64, term: u64) {
        let mut recorded = self.recorded();
        let message = format_args!("is the leader in term {term}");
        recorded.note(&format!("id-{server}"), message);
        recorded.leaders.push(Leadership {
            term,
            leader: server,
        });
    }

    pub fn applied(&self, server: u64, index: u64, state: u64, level: u32) {
        let digest = format!("{state:016x}");
        let mut recorded = self.recorded();
        recorded.note(&format!("id-{server}"), format!("applied {index} {digest}"));
        recorded.applied.push(Applied {
            server,
            index,
            digest,
        });
        recorded.cluster_versions.push(VersionObservation {
            server,
            index,
            level,
        });
    }

    pub fn invoke(&self, client: u64, key: &str, action: Action) {
        let mut recorded = self.recorded();
        recorded.note(&format!("client-{client}"), format!("{key} {action:?}"));
        recorded.history.invoke(client, key, action);
    }

    pub fn finish(
        &self,
        client: u64,
        key: &str,
        action: Action,
        outcome: Outcome,
        revision: Option<u64>,
    ) {
        let mut recorded = self.recorded();
        let message = format_args!("{key} {outcome:?} {revision:?}");
        recorded.note(&format!("client-{client}"), message);
        recorded.history.finish(client, key, outcome);
        match (action, outcome) {
            (_, Outcome::Read(_)) => recorded.reads += 1,
            (_, Outcome::Unknown) => recorded.unknown += 1,
            (Action::Write(value) | Action::CompareAndSwap { new: value, .. }, Outcome::Done) => {
                recorded.writes += 1;
                if let Some(revision) = revision {
                    recorded.acknowledged.push(Write {
                        revision,
                        key: key.to_owned(),
                        value,
                    });
                }
            }
            _ => {}
        }
    }
}

impl Recorded {
    pub fn note(&mut self, host: &str, message: impl Display) {
        use std::fmt::Write;
        let now_ms = determinism::elapsed_ms();
        // Writing to a string cannot fail.
        writeln!(self.trace, "{now_ms:>7} {host} {message}").ok();
    }
}
