//! Optimistic read-modify-write of one object, like kube-apiserver's `GuaranteedUpdate`. All updates and deletes use
//! it: the change is computed from the current state and committed only if that state is unchanged.

use bytes::Bytes;
use trireme_model::kinds::{
    API_SERVICE, CUSTOM_RESOURCE_DEFINITION, Kind, MUTATING_WEBHOOK_CONFIGURATION, NODE, ROLE,
};
use trireme_model::status::Status;
use trireme_model::{Value, complexity, meta};
use trireme_state::{Compare, Operation, Revision, Txn};

use super::attempts::Attempts;
use crate::admission::{Decisions, Feedback, Halt, Write};
use crate::conversion;
use crate::registry::Registry;
use crate::request::offload;
use crate::storage::revocation;
use crate::storage::store::{PartialPod, Store, Stored, range_error, staging};

/// The change to commit, computed from the object's current state.
pub(crate) enum Proposal {
    /// The write is a no-op.
    Unchanged,
    /// Store the new object. `txn` holds additional preconditions and writes to commit in the same transaction.
    Put { object: Value, txn: Txn },
    /// Delete the object. `last` is the final state that the client and watchers see.
    Delete { last: Value, txn: Txn },
}

/// The object that results from an optimistic read-modify-write (`guaranteed_update`).
#[derive(Debug)]
pub(crate) enum UpdateResult {
    /// The stored bytes, whether newly written or unchanged.
    Stored(Stored),
    /// A decoded object, returned instead of the stored bytes in two cases. Either the write was a dry run, or the API
    /// version in which the server processes the kind differs from the storage version.
    Decoded(Value),
    Deleted(Value),
}

/// Updates or deletes an existing object, and retries on conflict. Each attempt calls `decide` with the current object
/// to compute the change. That object includes its resourceVersion, and is in the API version in which the server
/// processes the kind. Returns the result and the admission feedback, such as warnings, from the final attempt.
pub(crate) async fn guaranteed_update(
    registry: &Registry,
    write: &Write<'_>,
    mut decide: impl FnMut(&Decisions, &Value) -> Result<(Proposal, Feedback), Halt>,
) -> Result<(UpdateResult, Feedback), Status> {
    let kind = &write.kind;
    let store = &registry.store;
    let converts = conversion::is_needed(kind);
    let key = write.target.key();
    let mut attempts = Attempts::begin(write.context).await?;

    if write.allows_partial_pod
        && !write.dry_run()
        && let Some((stored, feedback)) = update_partial_pod(store, write, &mut decide).await?
    {
        return Ok((UpdateResult::Stored(stored), feedback));
    }

    // Cache the last converted object, so that retries call the conversion webhook only once per revision of the
    // object.
    let mut last_converted: Option<(Revision, Value)> = None;
    loop {
        let decided = match store.read(&key)? {
            None => Err(Status::not_found(&write.target.kind, &write.target.name).into()),
            Some(stored) => {
                offload::if_large(stored.raw.len()).await;
                let current = match last_converted.take() {
                    Some((revision, value)) if revision == stored.mod_revision => value,
                    _ if converts => {
                        let converted =
                            conversion::document(&registry.egress, kind, stored.clone()).await?;
                        converted.into_value()?
                    }
                    _ => stored.value()?,
                };
                let decided = decide(&attempts.decisions, &current).and_then(|decided| {
                    if let (Proposal::Put { object, .. }, _) = &decided {
                        complexity::check_stored_depth(object, Some(&current))?;
                    }
                    Ok(decided)
                });
                if converts {
                    last_converted = Some((stored.mod_revision, current));
                }
                decided.map(|(proposal, feedback)| (stored, proposal, feedback))
            }
        };

        let (stored, proposal, feedback) = match decided {
            // The write appears to change nothing, but this server may have compared it with a stale object. Catch up
            // with the leader and try again.
            Ok((_, Proposal::Unchanged, _)) if !attempts.fresh => {
                attempts.refresh(store).await?;
                continue;
            }
            Ok(decided) => decided,
            Err(halt) => {
                attempts.resume(write, halt).await?;
                continue;
            }
        };

        let proposal = match (proposal, &last_converted) {
            // Any write migrates an object to the current storage version, even if nothing else changes.
            (Proposal::Unchanged, Some((_, current))) if conversion::is_outdated(kind, &stored) => {
                Proposal::Put {
                    object: current.clone(),
                    txn: Txn::default(),
                }
            }
            (proposal, _) => proposal,
        };
        let (new, last, extra_txn) = match proposal {
            Proposal::Unchanged => {
                staging::expect(key.as_bytes(), stored.mod_revision);
                let changed = match last_converted {
                    Some((_, current)) => UpdateResult::Decoded(current),
                    None => UpdateResult::Stored(stored),
                };
                return Ok((changed, feedback));
            }
            Proposal::Put { object, .. } if write.skips_commit() => {
                let object = conversion::round_trip(&registry.egress, kind, object).await?;
                return Ok((UpdateResult::Decoded(object), feedback));
            }
            Proposal::Delete { last, .. } if write.skips_commit() => {
                return Ok((UpdateResult::Deleted(last), feedback));
            }
            Proposal::Put {
                object,
                txn: extra_txn,
            } => {
                let to_store =
                    conversion::to_storage_version(&registry.egress, kind, object).await?;
                (Some(store.encode(&to_store)?), None, extra_txn)
            }
            Proposal::Delete {
                last,
                txn: mut extra_txn,
            } => {
                if *kind == *NODE {
                    revocation::revoke_node(store.replica(), &write.target.name, &mut extra_txn)
                        .map_err(range_error)?;
                }
                (None, Some(last), extra_txn)
            }
        };

        let txn = transaction(&key, stored.mod_revision, new.clone(), extra_txn);
        let reply = store.commit(write.identity, txn).await?;
        if reply.succeeded {
            wait_until_effective(registry, kind, reply.revision).await;
            let stored = Stored {
                raw: new.unwrap_or_default(),
                mod_revision: reply.revision,
            };
            let changed = match last {
                Some(mut last) => {
                    meta::set_resource_version(&mut last, &reply.revision.to_string());
                    UpdateResult::Deleted(last)
                }
                None if converts => UpdateResult::Decoded(
                    conversion::document(&registry.egress, kind, stored)
                        .await?
                        .into_value()?,
                ),
                None => UpdateResult::Stored(stored),
            };
            return Ok((changed, feedback));
        }

        // The transaction failed because of a conflicting write. This server has already applied the Raft log up to the
        // failed transaction, so the next attempt reads the result of that write.
        if !attempts.on_conflict().await {
            return Err(Status::modified(&write.target.kind, &write.target.name));
        }
    }
}

/// Makes one attempt that decodes only a part of a pod. Returns `None` unless it has stored a new version, so that
/// rejections, conflicts, no-ops, deletions, and calls to admission policies and webhooks all involve the whole pod.
async fn update_partial_pod(
    store: &Store,
    write: &Write<'_>,
    decide: impl FnOnce(&Decisions, &Value) -> Result<(Proposal, Feedback), Halt>,
) -> Result<Option<(Stored, Feedback)>, Status> {
    let key = write.target.key();
    let Some(stored) = store.read(&key)? else {
        return Ok(None);
    };
    offload::if_large(stored.raw.len()).await;

    let proposed = PartialPod::decode(&stored).and_then(|(pod, current)| {
        match decide(&Decisions::default(), &current) {
            Ok((Proposal::Put { object, txn }, feedback)) => {
                Some((pod.encode(&object)?, txn, feedback))
            }
            Ok((Proposal::Unchanged | Proposal::Delete { .. }, _)) | Err(_) => None,
        }
    });
    let Some((json, extra_txn, feedback)) = proposed else {
        return Ok(None);
    };

    let raw = store.within_limit(json)?;
    let txn = transaction(&key, stored.mod_revision, Some(raw.clone()), extra_txn);
    let reply = store.commit(write.identity, txn).await?;
    let stored = Stored {
        raw,
        mod_revision: reply.revision,
    };
    Ok(reply.succeeded.then_some((stored, feedback)))
}

/// Builds a transaction that puts or deletes an object if the object is still at `revision`. A `revision` of 0 requires
/// that the object does not exist. The transaction also includes the preconditions and writes of `extra_txn`.
pub(crate) fn transaction(
    key: &str,
    revision: Revision,
    new: Option<Bytes>,
    extra_txn: Txn,
) -> Txn {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let mut txn = Txn::default();
    txn.compare.push(Compare::ModRevision {
        key: key.clone(),
        equals: revision,
    });
    txn.success.push(match new {
        Some(value) => Operation::Put { key, value },
        None => Operation::Delete { key },
    });
    txn.compare.extend(extra_txn.compare);
    txn.success.extend(extra_txn.success);
    txn
}

/// Waits until a write to RBAC, a CRD, an APIService or admission configuration takes effect on this server, so that
/// the client's next request observes it.
pub(crate) async fn wait_until_effective(registry: &Registry, kind: &Kind, revision: Revision) {
    if staging::is_active() {
        return;
    }
    if kind.group() == ROLE.group() {
        registry.authorizer.wait_for_revision(revision).await;
    } else if kind == CUSTOM_RESOURCE_DEFINITION {
        registry.crds.wait_for_revision(revision).await;
    } else if kind == API_SERVICE {
        registry.aggregation.wait_for_revision(revision).await;
    } else if kind.group() == MUTATING_WEBHOOK_CONFIGURATION.group() {
        registry.admission.dynamic.wait_for_revision(revision).await;
    }
}
