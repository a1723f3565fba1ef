//! Force-new-cluster recovery: creates the store of a single-server cluster, either from a backup or from the store of
//! the last surviving server.
//!
//! These functions work on the store directly, so no server may be running on the store. Clients may have seen
//! revisions that are newer than the recovered state. The [revision is bumped](trireme_state::bump_revision) to force
//! those clients to relist.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use openraft::vote::leader_id_std::CommittedLeaderId;
use trireme_state::{MAX_CLUSTER_VERSION, Revision};

use crate::protocol::codec::{decode, encode};
use crate::protocol::entry::{LogId, Membership, StoredMembership, Vote};
use crate::storage::engine::{Column, Done, Engine, Write};
use crate::storage::log::{END, LogStore, PURGED, VOTE};
use crate::storage::rocks::{Owner, RocksEngine};
use crate::storage::snapshot::{APPLIED, AppliedState};
use crate::storage::state_machine::{StateMachine, meta, writes};
use crate::types::member::Member;

/// Size of each write batch when a backup is restored.
const BATCH_BYTES: usize = 4 << 20;

/// A summary of the data that disaster recovery can recover from the Raft store of a cluster's last surviving server.
#[derive(Clone, Debug)]
pub struct Survivor {
    /// The latest applied revision, before it is bumped.
    pub revision: Revision,
    /// Number of Raft log entries that the surviving server has not applied yet. Recovery applies them, although some
    /// may never have been acknowledged to a client.
    pub unapplied: u64,
    /// The members of the former cluster, by server ID.
    pub members: BTreeMap<u64, Member>,
}

/// A raw key and value of the replicated state machine, as read from a backup.
pub type Pair = (Bytes, Bytes);

/// Creates a store in `directory` with the given state and `member` as the only member. Fails if the directory already
/// contains a store.
pub fn restore_store(
    directory: &Path,
    owner: &Owner,
    member: Member,
    state: &mut dyn Iterator<Item = io::Result<Pair>>,
) -> io::Result<()> {
    std::fs::create_dir_all(directory)?;
    let engine = RocksEngine::open(directory, owner)?;
    if engine.last(Column::State)?.is_some() || engine.get(Column::Meta, VOTE)?.is_some() {
        let message = format!("{} already contains a Raft store", directory.display());
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
    }

    wait_and_close(&engine, |done| {
        start_restore(&engine, owner.server, member, state, done)
    })
}

/// The part of [`restore_store`] that works on any engine, which must be empty. The store is durable once `done` has been
/// called.
pub fn start_restore(
    engine: &dyn Engine,
    id: u64,
    member: Member,
    state: &mut dyn Iterator<Item = io::Result<Pair>>,
    done: Done,
) -> io::Result<()> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for pair in state {
        let (key, value) = pair?;
        bytes += key.len() + value.len();
        batch.push(Write::Put {
            column: Column::State,
            key,
            value,
        });
        if bytes >= BATCH_BYTES {
            engine.write(std::mem::take(&mut batch))?;
            bytes = 0;
        }
    }

    engine.write(batch)?;
    let first = LogId::new(CommittedLeaderId::new(1), 1);
    let batch = reset_to_single_member(engine, id, member, first, Vote::new(1, id))?;
    engine.persist(batch, done);
    Ok(())
}

/// Returns a summary of what can be recovered from the store, without changing its contents.
pub fn inspect(directory: &Path, owner: &Owner) -> io::Result<Survivor> {
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::open(directory, owner)?);
    let (log, machine) = open(&engine)?;
    let (applied, membership) = machine.last_applied().clone();
    let next = applied.map_or(0, |id| id.index + 1);
    let mut unapplied = 0;
    engine.scan(
        Column::Log,
        &crate::storage::log::key(next),
        &END,
        &mut |_, _| {
            unapplied += 1;
            true
        },
    )?;
    let survivor = survivor(&*engine, &membership, unapplied)?;
    drop((log, machine));
    close(&*engine)?;
    Ok(survivor)
}

/// Applies the whole log, and then makes `member` the only member of the cluster. `member` must be the server that owns
/// the store.
pub fn force_new_cluster(directory: &Path, owner: &Owner, member: Member) -> io::Result<Survivor> {
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::open(directory, owner)?);
    wait_and_close(&*engine, |done| {
        start_recovery(&engine, owner.server, member, done)
    })
}

/// The part of [`force_new_cluster`] that works on any engine. The recovery is durable once `done` has been called.
pub fn start_recovery(
    engine: &Arc<dyn Engine>,
    id: u64,
    member: Member,
    done: Done,
) -> io::Result<Survivor> {
    let (log, mut machine) = open(engine)?;
    let unapplied = machine.catch_up()?;
    let (applied, membership) = machine.last_applied().clone();
    let survivor = survivor(&**engine, &membership, unapplied)?;
    drop((log, machine));

    let last = applied.ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "the Raft store has never been part of a cluster",
        )
    })?;
    let vote = engine.get(Column::Meta, VOTE)?;
    let vote: Option<Vote> = vote.map(|bytes| decode(&bytes)).transpose()?;
    let term = vote
        .map_or(0, |vote| vote.leader_id.term)
        .max(last.leader_id.term);

    // The recovery changes the state, so it takes a log index of its own. Otherwise a snapshot of the last entry would
    // remain valid, and give joining servers the state before the recovery.
    let recovered = LogId::new(last.leader_id, last.index + 1);
    let batch = reset_to_single_member(&**engine, id, member, recovered, Vote::new(term, id))?;
    engine.persist(batch, done);
    Ok(survivor)
}

fn open(engine: &Arc<dyn Engine>) -> io::Result<(LogStore, StateMachine)> {
    let log = LogStore::open(engine.clone(), u64::MAX)?;
    let machine = StateMachine::open(engine.clone(), log.clone(), MAX_CLUSTER_VERSION)?;
    Ok((log, machine))
}

fn survivor(
    engine: &dyn Engine,
    membership: &StoredMembership,
    unapplied: u64,
) -> io::Result<Survivor> {
    let members = membership.membership().nodes();
    Ok(Survivor {
        revision: meta(engine)?.revision,
        unapplied,
        members: members.map(|(id, member)| (*id, member.clone())).collect(),
    })
}

/// Turns the Raft store into that of a single-member cluster. The revision is increased so that clients must relist,
/// and the history before the new revision is discarded. Returns the batch that completes the change: it replaces the
/// membership with `member`, and empties the log. New log entries are appended after the log ID `last`.
fn reset_to_single_member(
    engine: &dyn Engine,
    id: u64,
    member: Member,
    last: LogId,
    vote: Vote,
) -> io::Result<Vec<Write>> {
    loop {
        let mut step = None;
        engine.with_state(&mut |view| step = Some(trireme_state::bump_revision(view)));
        let step = step.ok_or_else(|| {
            io::Error::other(
                "failed to read the Raft state machine: the storage engine returned no view of it",
            )
        })?;
        let (mutations, done) = step.map_err(io::Error::other)?;
        engine.write(writes(mutations))?;
        if done {
            break;
        }
    }

    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)]))
        .map_err(io::Error::other)?;
    let state: AppliedState = (Some(last), StoredMembership::new(Some(last), membership));
    let put = |key: &'static [u8], value| Write::Put {
        column: Column::Meta,
        key: Bytes::from_static(key),
        value,
    };
    Ok(vec![
        put(VOTE, encode(&vote)),
        put(APPLIED, encode(&state)),
        put(PURGED, encode(&last)),
        Write::DeleteRange {
            column: Column::Log,
            start: crate::storage::log::key(0),
            end: Bytes::from_static(&END),
        },
    ])
}

/// Starts an operation, blocks until it is durable, and closes the engine.
fn wait_and_close<T>(
    engine: &dyn Engine,
    start: impl FnOnce(Done) -> io::Result<T>,
) -> io::Result<T> {
    let (done, completion) = callback();
    let started = start(done)?;
    completion()?;
    close(engine)?;
    Ok(started)
}

fn close(engine: &dyn Engine) -> io::Result<()> {
    let (done, completion) = callback();
    engine.close(done);
    completion()
}

/// Returns a completion callback, and a function that blocks until the engine calls it.
fn callback() -> (Done, impl FnOnce() -> io::Result<()>) {
    let (sender, receiver) = mpsc::channel();
    let done: Done = Box::new(move |result| {
        sender.send(result).ok();
    });
    let completion = move || {
        let result = receiver.recv();
        result.unwrap_or_else(|_| Err(io::Error::other("the storage engine was closed")))
    };
    (done, completion)
}
