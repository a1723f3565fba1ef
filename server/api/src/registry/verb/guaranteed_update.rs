//! The one write path: decide on what is there, commit with the precondition that it still is.

use bytes::Bytes;
use trireme_model::kinds::{
    API_SERVICE, CUSTOM_RESOURCE_DEFINITION, MUTATING_WEBHOOK_CONFIGURATION, ROLE,
};
use trireme_model::status::Status;
use trireme_model::{Value, complexity, meta};
use trireme_state::{Compare, Operation, Revision, Txn};

use super::attempts::Attempts;
use crate::admission::{Decisions, Feedback, Halt, Write};
use crate::conversion;
use crate::registry::Registry;
use crate::request::offload;
use crate::storage::store::Stored;

/// What to do with an object, decided on its current state.
pub(crate) enum Proposal {
    /// Nothing would change.
    Unchanged,
    /// `beside` is what else the commit rests on and changes.
    Put { object: Value, txn: Txn },
    /// Gone; `last` is what the caller and watchers of the deletion see.
    Delete { last: Value, txn: Txn },
}

/// What came of it.
#[derive(Debug)]
pub(crate) enum UpdateResult {
    /// Stored, or as it already was.
    Stored(Stored),
    /// The same in the form that it is changed in, where it is kept in another one; or as it would have been stored.
    Decoded(Value),
    Deleted(Value),
}

/// Changes one existing object. `decide` sees it in the form that its kind is changed in, with its resourceVersion, and runs
/// on every attempt; what it says of the one that counted is answered.
pub(crate) async fn guaranteed_update(
    registry: &Registry,
    write: &Write<'_>,
    mut decide: impl FnMut(&Decisions, &Value) -> Result<(Proposal, Feedback), Halt>,
) -> Result<(UpdateResult, Feedback), Status> {
    let kind = &write.kind;
    let store = &registry.store;
    let converts = conversion::is_needed(kind);
    // A binding leaves the metadata as it is, most of which then need not be read and written.
    let content_only = write.target.subresource_name() == "binding";
    let key = write.target.key();
    let mut attempts = Attempts::begin(write.context).await?;
    // What was converted last, so that it is asked for once.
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
                    _ if content_only => {
                        let mut outline = stored.decode_partial()?;
                        meta::set_resource_version(&mut outline, &stored.mod_revision.to_string());
                        outline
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
            // That nothing changes may rest on stale state as a refusal may.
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
            // Whoever writes an object that is kept in an older version brings it to today's, though nothing else changes.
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
                let changed = match last_converted {
                    Some((_, current)) => UpdateResult::Decoded(current),
                    None => UpdateResult::Stored(stored),
                };
                return Ok((changed, feedback));
            }
            Proposal::Put { object, .. } if write.dry_run() => {
                let object = conversion::round_trip(&registry.egress, kind, object).await?;
                return Ok((UpdateResult::Decoded(object), feedback));
            }
            Proposal::Delete { last, .. } if write.dry_run() => {
                return Ok((UpdateResult::Deleted(last), feedback));
            }
            Proposal::Put {
                object,
                txn: extra_txn,
            } if content_only => (
                Some(store.encode_content(&stored, object)?),
                None,
                extra_txn,
            ),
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
                txn: extra_txn,
            } => (None, Some(last), extra_txn),
        };
        let txn = transaction(&key, stored.mod_revision, new.clone(), extra_txn);
        let reply = store.commit(txn).await?;
        if reply.succeeded {
            wait_until_effective(registry, write, reply.revision).await;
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
        // The reply was applied here, so that the next read sees what won.
        if !attempts.on_conflict().await {
            return Err(Status::modified(&write.target.kind, &write.target.name));
        }
    }
}

/// Puts an object's new bytes, or ends it, if it is still the one of `revision` (0: none) and all else that the write
/// rests on is as it was.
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

/// Later requests of this client meet the rules, kinds, webhooks and policies that it has just written.
pub(crate) async fn wait_until_effective(
    registry: &Registry,
    write: &Write<'_>,
    revision: Revision,
) {
    if write.kind.group() == ROLE.group() {
        registry.authorizer.wait_for_revision(revision).await;
    } else if write.kind == *CUSTOM_RESOURCE_DEFINITION {
        registry.crds.wait_for_revision(revision).await;
    } else if write.kind == *API_SERVICE {
        registry.aggregation.wait_for_revision(revision).await;
    } else if write.kind.group() == MUTATING_WEBHOOK_CONFIGURATION.group() {
        write.context.dynamic.wait_for_revision(revision).await;
    }
}
