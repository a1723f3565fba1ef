//! Runs the checkers on the recorded histories at the end of a simulation.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use serde_json::Value;
use trireme_check::history::History;
use trireme_check::watch::Write;
use trireme_check::{consensus, durability, linearizability, listing, watch};
use trireme_state::{EventKind, KeyValue};

use crate::collection;
use crate::disk::Disk;
use crate::keys::{CONFIG_MAP_PREFIX, POD_PREFIX, RAW_PREFIX, prefix_range};
use crate::record::{Record, Recorded};

/// Number of revisions that are read from a store's history in one page.
const PAGE: usize = 1_000;

/// The key prefixes that the clients write to.
const PREFIXES: [&str; 3] = [
    collection::CLIENT_CONFIG_MAPS.selected_prefix,
    POD_PREFIX,
    RAW_PREFIX,
];

/// What a server has stored, at the end of a simulation, under the keys that the simulated clients write.
pub struct Stored {
    pub state: BTreeMap<String, u64>,
    /// The writes that have not been compacted.
    pub writes: Vec<Write>,
    pub compacted: u64,
}

/// Parses the value that a client wrote.
fn value(key: &str, kv: &KeyValue) -> anyhow::Result<u64> {
    let json = serde_json::from_slice::<Value>(&kv.value).unwrap_or_default();
    let value = match key.starts_with(RAW_PREFIX) {
        true => json.as_u64(),
        false => collection::value(&json),
    };
    value.with_context(|| format!("failed to parse the value of {key}"))
}

/// Returns the writes after revision `after` to the keys that the simulated clients use. The second result is the
/// store's latest revision.
fn writes_after(disk: &Disk, mut after: u64) -> anyhow::Result<(Vec<Write>, u64)> {
    let mut writes = Vec::new();
    loop {
        let page =
            disk.with_state(|view| trireme_state::events(view, &[0], &[u8::MAX], after, PAGE))?;
        for event in page.revisions.into_iter().flat_map(|r| r.events) {
            let key = String::from_utf8_lossy(&event.kv.key).into_owned();
            if !PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
                continue;
            }
            let value = match event.kind {
                EventKind::Delete => None,
                EventKind::Put => Some(value(&key, &event.kv)?),
            };
            writes.push(Write {
                revision: event.kv.mod_revision,
                key,
                value,
            });
        }

        after = after.max(page.through);
        if page.through >= page.newest {
            return Ok((writes, after));
        }
    }
}

/// Records the writes in a store's history that are not recorded yet. Writes are recorded during the run, because most
/// of them have been compacted by the time the run ends.
pub fn record_writes(record: &Record, disk: &Disk) {
    if record.recorded().ignores_writes {
        return;
    }
    let through = record.recorded().written_through;
    match writes_after(disk, through) {
        Ok((writes, through)) => {
            let mut recorded = record.recorded();
            recorded.written.extend(writes);
            recorded.written_through = through;
        }
        Err(error) => {
            record.violation(format_args!("failed to read the applied writes: {error:#}"))
        }
    }
}

/// Returns the write that each of the clients' keys has on a disk.
pub fn latest_writes(disk: &Disk) -> anyhow::Result<BTreeMap<String, Write>> {
    let mut writes = BTreeMap::new();
    for prefix in PREFIXES {
        let request = prefix_range(prefix);
        let reply = disk.with_state(|view| trireme_state::range(view, &request))?;
        for kv in reply.kvs {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            let write = Write {
                revision: kv.mod_revision,
                key: key.clone(),
                value: Some(value(&key, &kv)?),
            };
            writes.insert(key, write);
        }
    }
    Ok(writes)
}

/// Reads the final state directly from a disk, bypassing the server.
pub fn stored(disk: &Disk) -> anyhow::Result<Stored> {
    let compacted = disk.with_state(trireme_state::meta)?.compacted;
    let (writes, _) = writes_after(disk, compacted)?;
    let latest = latest_writes(disk)?.into_iter();
    let state = latest.filter_map(|(key, write)| Some((key, write.value?)));
    Ok(Stored {
        state: state.collect(),
        writes,
        compacted,
    })
}

/// Discards the recorded histories, and begins new ones from the state on a disk. No server may be running.
pub fn restart_history(record: &Record, disk: &Disk) -> anyhow::Result<()> {
    let mut recorded = record.recorded();
    recorded.history = History::default();
    recorded.acknowledged.clear();
    recorded.leaders.clear();
    recorded.applied.clear();
    recorded.cluster_versions.clear();

    recorded.initial = stored(disk)?.state;
    recorded.written = latest_writes(disk)?.into_values().collect();
    recorded.written.sort_by_key(|write| write.revision);
    recorded.written_through = disk.with_state(trireme_state::meta)?.revision;
    Ok(())
}

/// Returns the revision of the latest write to a ConfigMap.
pub fn newest_config_map(record: &Record) -> u64 {
    let recorded = record.recorded();
    let writes = recorded.written.iter();
    let config_maps = writes.filter(|write| write.key.starts_with(CONFIG_MAP_PREFIX));
    config_maps.map(|write| write.revision).max().unwrap_or(0)
}

/// A difference between the store's history and the recorded writes.
#[derive(Debug, thiserror::Error)]
enum HistoryMismatch {
    #[error("{0:?} is not stored")]
    Missing(Write),
    #[error("{0:?} is stored but was never written")]
    Unexpected(Write),
}

/// Checks that the store's uncompacted history equals the recorded writes.
fn same_history(written: &[Write], stored: &Stored) -> Result<(), HistoryMismatch> {
    let readable = |writes: &[Write]| -> BTreeSet<Write> {
        let after = writes
            .iter()
            .filter(|write| write.revision > stored.compacted);
        after.cloned().collect()
    };
    let written = readable(written);
    let retained = readable(&stored.writes);
    match written.symmetric_difference(&retained).next() {
        None => Ok(()),
        Some(write) if written.contains(write) => Err(HistoryMismatch::Missing(write.clone())),
        Some(write) => Err(HistoryMismatch::Unexpected(write.clone())),
    }
}

/// Runs the consensus checkers and records their violations.
pub fn check_consensus(record: &Record) {
    let leaders = consensus::check_leaders(&record.recorded().leaders);
    let versions = consensus::check_cluster_versions(&record.recorded().cluster_versions);
    let states = consensus::check_states(&record.recorded().applied);
    if let Err(error) = leaders {
        record.violation(format_args!("at most one leader per term: {error}"));
    }
    if let Err(error) = versions {
        record.violation(format_args!("the cluster version never decreases: {error}"));
    }
    if let Err(error) = states {
        record.violation(format_args!("the same state at the same index: {error}"));
    }
}

/// Runs all correctness checkers on the histories of a finished simulation, and records any property violations that
/// they find.
pub fn check(record: &Record, stored: &Stored) {
    check_consensus(record);
    // The lock must be released before a violation can be recorded.
    let violations = find_violations(&record.recorded(), stored);
    for violation in violations {
        record.violation(violation);
    }
}

/// Returns a description of each property of the clients' histories that does not hold.
fn find_violations(recorded: &Recorded, stored: &Stored) -> Vec<String> {
    let written = &recorded.written;
    let mut violations = Vec::new();

    if let Err(error) = durability::check(&recorded.acknowledged, written) {
        violations.push(format!("no acknowledged write is lost: {error}"));
    }
    if let Err(error) = durability::check_state(written, &stored.state) {
        violations.push(format!("the state is the result of the writes: {error}"));
    }
    if let Err(error) = same_history(written, stored) {
        violations.push(format!("uncompacted history is retained: {error}"));
    }
    if let Err(error) = linearizability::check(&recorded.history, &recorded.initial) {
        violations.push(format!("linearizability: {error}"));
    }

    for watcher in &recorded.watchers {
        if let Err(error) = watch::check(watcher, written, stored.compacted) {
            violations.push(format!("watches have no gaps or duplicates: {error}"));
        }
    }
    for list in &recorded.listings {
        if let Err(error) = listing::check(list, written, stored.compacted) {
            violations.push(format!("lists are consistent at one revision: {error}"));
        }
    }
    violations
}
