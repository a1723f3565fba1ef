//! Imports, which replace the key space with the contents of an etcd snapshot.
//!
//! An import is a sequence of small commands: begin, clear, load and finish. From the first to the last, the state has the
//! revision of an empty key space, and every other read and write is rejected. Clients therefore never see part of a
//! snapshot, even if the import is interrupted.

use bytes::Bytes;

use super::lease::{MAX_TTL_S, MIN_TTL_S, attachment_key};
use super::pb::import_request::Step;
use super::pb::{self, EventType, ImportCondition, ImportPhase};
use super::space::mvcc_key;
use super::store::{CLIENT_URL, ROLE, USER, size};
use super::validation::ensure;
use super::{Error, MAX_COST, STATE_KEY, Store, key_value};
use crate::layout::{Change, META_KEY, Record, changes_key, encode_changes, history_key, live_key};
use crate::{EventKind, KeyValue, View};

/// A step deletes previous data up to this cost, which is about 2,000 records.
const CLEAR_STEP_COST: u64 = MAX_COST / 12;
/// The revision, and the revision of the users and roles, of a key space that has never been changed.
const FIRST_REVISION: i64 = 1;
/// Leaves room for all later revisions.
const MAX_REVISION: i64 = i64::MAX / 2;

/// Returns an error unless an import with this condition may begin.
pub fn check_import_condition(state: &pb::State, condition: ImportCondition) -> Result<(), Error> {
    let is_unused = state.revision == FIRST_REVISION
        && state.auth_revision == FIRST_REVISION as u64
        && state.leases == 0;
    match condition {
        ImportCondition::UnusedOrInterrupted => {
            ensure(is_unused || state.is_importing(), Error::KEY_SPACE_IN_USE)
        }
        ImportCondition::Interrupted => ensure(state.is_importing(), Error::NO_IMPORT),
        ImportCondition::Always => Ok(()),
    }
}

impl Store<'_> {
    /// Runs one step of an import. A step that has already run succeeds without an effect.
    pub(super) fn import(
        &mut self,
        request: &pb::ImportRequest,
    ) -> Result<pb::ImportResponse, Error> {
        let step = request.step.as_ref().ok_or(Error::MALFORMED)?;
        let own_progress = self
            .state
            .latest_import
            .clone()
            .filter(|progress| progress.id == request.id);
        let progress = match (own_progress, step) {
            (None, Step::Begin(begin)) => self.begin_import(request.id, begin)?,
            (None, _) => return Err(Error::IMPORT_SUPERSEDED),
            (Some(progress), _) if request.sequence <= progress.sequence => progress,
            (Some(mut progress), step) => {
                progress.sequence += 1;
                ensure(
                    request.sequence == progress.sequence,
                    Error::IMPORT_OUT_OF_ORDER,
                )?;
                self.continue_import(&mut progress, step)?;
                progress
            }
        };

        let clearing = progress.phase() == ImportPhase::Clearing;
        self.state.latest_import = Some(progress);
        self.state.peak_bytes = self.state.peak_bytes.max(self.state.bytes);
        Ok(pb::ImportResponse {
            header: None,
            clearing,
        })
    }

    fn begin_import(
        &mut self,
        id: u64,
        begin: &pb::ImportBegin,
    ) -> Result<pb::ImportProgress, Error> {
        check_import_condition(&self.state, begin.condition())?;
        ensure(
            (FIRST_REVISION..=MAX_REVISION).contains(&begin.revision)
                && (0..=begin.revision).contains(&begin.compacted),
            Error::IMPORT_OUT_OF_ORDER,
        )?;

        // Only the client URLs of the members stay.
        let mut kept_bytes = 0;
        for pair in self.space.scan(&[CLIENT_URL], &[CLIENT_URL + 1]) {
            let (key, url) = pair?;
            kept_bytes += size(&key[1..], &url);
        }
        self.state = pb::State {
            revision: FIRST_REVISION,
            bytes: kept_bytes,
            peak_bytes: self.state.peak_bytes,
            freed_bytes: self.state.freed_bytes,
            lease_epoch: self.state.lease_epoch,
            generation: self.state.generation + 1,
            ..Default::default()
        };
        Ok(pb::ImportProgress {
            id,
            phase: ImportPhase::Clearing.into(),
            revision: begin.revision,
            compacted: begin.compacted,
            loaded_revision: FIRST_REVISION,
            ..Default::default()
        })
    }

    fn continue_import(
        &mut self,
        progress: &mut pb::ImportProgress,
        step: &Step,
    ) -> Result<(), Error> {
        match (progress.phase(), step) {
            (ImportPhase::Clearing, Step::Clear(_)) => self.clear(progress),
            (ImportPhase::Loading, Step::Load(batch)) => self.load_batch(progress, batch),
            (ImportPhase::Loading, Step::Finish(finish)) => {
                self.state.revision = progress.revision;
                self.state.compacted = progress.compacted;
                self.state.swept = progress.compacted;
                self.state.auth_enabled = finish.auth_enabled;
                self.state.auth_revision = finish
                    .auth_revision
                    .clamp(FIRST_REVISION as u64, MAX_REVISION as u64);
                self.state.generation += 1;
                progress.set_phase(ImportPhase::Finished);
                Ok(())
            }
            _ => Err(Error::IMPORT_OUT_OF_ORDER),
        }
    }

    /// Deletes the next records of the previous data.
    fn clear(&mut self, progress: &mut pb::ImportProgress) -> Result<(), Error> {
        // The state and the metadata are written once per batch of log entries, so replicas can see different versions of
        // them here. They must not count towards the end of the step.
        let space = self.space.unlimited();
        let start = std::mem::take(&mut progress.cleared_until);
        for pair in space.scan(&start, &[u8::MAX]) {
            let (key, value) = pair?;
            if key == STATE_KEY || key == META_KEY || key.starts_with(&[CLIENT_URL]) {
                continue;
            }
            if self.space.cost() >= CLEAR_STEP_COST {
                progress.cleared_until = key;
                return Ok(());
            }

            let bytes = key.len() + value.len();
            // Deleting even the largest record must not fail.
            self.space.charge(bytes.min(MAX_COST as usize / 2))?;
            self.state.freed_bytes += bytes as u64;
            self.pairs.delete(key);
        }
        progress.set_phase(ImportPhase::Loading);
        Ok(())
    }

    fn load_batch(
        &mut self,
        progress: &mut pb::ImportProgress,
        batch: &pb::ImportBatch,
    ) -> Result<(), Error> {
        for lease in &batch.leases {
            ensure(self.lease(lease.id)?.is_none(), Error::LEASE_EXISTS)?;
            self.state.leases += 1;
            self.start_epoch(pb::Lease {
                ttl: lease.ttl.clamp(MIN_TTL_S, MAX_TTL_S),
                ..*lease
            })?;
        }
        for user in &batch.users {
            self.save(USER, user.name.as_bytes(), user)?;
        }
        for role in &batch.roles {
            self.save(ROLE, role.name.as_bytes(), role)?;
        }
        for events in batch
            .events
            .chunk_by(|a, b| revision_of(a) == revision_of(b))
        {
            self.load_revision(progress, events)?;
        }
        Ok(())
    }

    /// Loads events that share a revision. The previous batch may have had earlier events of that revision.
    fn load_revision(
        &mut self,
        progress: &mut pb::ImportProgress,
        events: &[pb::Event],
    ) -> Result<(), Error> {
        let revision = revision_of(&events[0]);
        ensure(
            (progress.loaded_revision..=progress.revision).contains(&revision),
            Error::IMPORT_OUT_OF_ORDER,
        )?;

        let mut changes = Vec::new();
        for event in events {
            changes.push(self.load_event(event, revision > progress.compacted)?);
        }

        // A watch can start at the compacted revision itself.
        if revision >= progress.compacted {
            let is_written_twice = |change: &Change| change.replaced == revision as u64;
            ensure(!changes.iter().any(is_written_twice), Error::DUPLICATE_KEY)?;

            let key = changes_key(revision as u64);
            let earlier = if revision == progress.loaded_revision {
                self.pairs.get(&key)?
            } else {
                None
            };
            let all = [earlier.unwrap_or_default(), encode_changes(&changes)].concat();
            self.pairs.put(key, all.into());
        }
        progress.loaded_revision = revision;
        Ok(())
    }

    /// Writes a version of a key with the revisions and the version number that it had in etcd.
    fn load_event(&mut self, event: &pb::Event, keeps_history: bool) -> Result<Change, Error> {
        let kv = event.kv.as_ref().ok_or(Error::MALFORMED)?;
        let key = mvcc_key(&kv.key);
        let previous = self.current(&kv.key)?;
        let replaced = previous
            .as_ref()
            .map_or(0, |previous| previous.mod_revision);
        if let Some(previous) = previous {
            self.supersede(previous, keeps_history);
        }

        if event.r#type() == EventType::Put {
            self.load_put(&key, kv)?;
            return Ok(Change {
                kind: EventKind::Put,
                key,
                replaced,
            });
        }
        if keeps_history {
            let revision = kv.mod_revision as u64;
            self.state.bytes += size(&key, &[]);
            self.pairs.put(
                history_key(&key, revision),
                Record::deletion(revision).encode(),
            );
        }
        Ok(Change {
            kind: EventKind::Delete,
            key,
            replaced,
        })
    }

    fn load_put(&mut self, key: &[u8], kv: &pb::KeyValue) -> Result<(), Error> {
        ensure(kv.version > 0, Error::MALFORMED)?;
        let record = Record {
            create_revision: kv.create_revision as u64,
            mod_revision: kv.mod_revision as u64,
            version: kv.version as u64,
            value: [&kv.lease.to_be_bytes(), &kv.value[..]].concat().into(),
        };
        self.state.bytes += size(key, &record.value);
        self.pairs.put(live_key(key), record.encode());
        if kv.lease != 0 {
            self.pairs
                .put(attachment_key(kv.lease, &kv.key), Bytes::new());
        }
        Ok(())
    }

    /// Moves the current version of a key to the history, or discards it.
    fn supersede(&mut self, current: KeyValue, keeps_history: bool) {
        let pb::KeyValue { key, lease, .. } = key_value(current.clone());
        if lease != 0 {
            self.pairs.delete(attachment_key(lease, &key));
        }
        self.pairs.delete(live_key(&current.key));

        if keeps_history {
            let record = Record {
                create_revision: current.create_revision,
                mod_revision: current.mod_revision,
                version: current.version,
                value: current.value,
            };
            self.pairs.put(
                history_key(&current.key, current.mod_revision),
                record.encode(),
            );
        } else {
            self.free(&current.key, &current.value);
        }
    }
}

fn revision_of(event: &pb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
