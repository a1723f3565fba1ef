//! The one write path: decide on what is there, commit with the precondition that it still is.

use bytes::Bytes;
use trireme_model::kinds::{
    API_SERVICE, CUSTOM_RESOURCE_DEFINITION, MUTATING_WEBHOOK_CONFIGURATION, ROLE,
};
use trireme_model::status::Status;
use trireme_model::{Value, complexity, meta};
use trireme_state::{Compare, Operation, Revision, Txn};

use super::attempts::Attempts;
use crate::admission::{Decisions, Halt, Remarks, Write};
use crate::conversion;
use crate::registry::Registry;
use crate::request::offload;
use crate::storage::store::Stored;

/// What to do with an object, decided on its current state.
pub(crate) enum Proposal {
    /// Nothing would change.
    Unchanged,
    /// `beside` is what else the commit rests on and changes.
    Put { object: Value, beside: Txn },
    /// Gone; `last` is what the caller and watchers of the deletion see.
    Delete { last: Value, beside: Txn },
}

/// What came of it.
#[derive(Debug)]
pub(crate) enum Changed {
    /// Stored, or as it already was.
    Stored(Stored),
    /// The same in the form that it is changed in, where it is kept in another one; or as it would have been stored.
    Shown(Value),
    Deleted(Value),
}

/// Changes one existing object. `decide` sees it in the form that its kind is changed in, with its resourceVersion, and runs
/// on every attempt; what it says of the one that counted is answered.
pub(crate) async fn change(
    registry: &Registry,
    write: &Write<'_>,
    mut decide: impl FnMut(&Decisions, &Value) -> Result<(Proposal, Remarks), Halt>,
) -> Result<(Changed, Remarks), Status> {
    let kind = &write.kind;
    let store = &registry.store;
    let converts = conversion::is_needed(kind);
    // A binding leaves the metadata as it is, most of which then need not be read and written.
    let content_only = write.target.part() == "binding";
    let key = write.target.key();
    let mut attempts = Attempts::begin(write.context).await?;
    // What was converted last, so that it is asked for once.
    let mut seen: Option<(Revision, Value)> = None;
    loop {
        let decided = match store.read(&key)? {
            None => Err(Status::not_found(&write.target.kind, &write.target.name).into()),
            Some(stored) => {
                offload::if_large(stored.raw.len()).await;
                let current = match seen.take() {
                    Some((revision, value)) if revision == stored.mod_revision => value,
                    _ if converts => {
                        let shown =
                            conversion::document(&registry.egress, kind, stored.clone()).await?;
                        shown.into_value()?
                    }
                    _ if content_only => {
                        let mut outline = stored.outline()?;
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
                    seen = Some((stored.mod_revision, current));
                }
                decided.map(|(proposal, remarks)| (stored, proposal, remarks))
            }
        };
        let (stored, proposal, remarks) = match decided {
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
        let proposal = match (proposal, &seen) {
            // Whoever writes an object that is kept in an older version brings it to today's, though nothing else changes.
            (Proposal::Unchanged, Some((_, current))) if conversion::is_outdated(kind, &stored) => {
                Proposal::Put {
                    object: current.clone(),
                    beside: Txn::default(),
                }
            }
            (proposal, _) => proposal,
        };
        let (new, last, beside) = match proposal {
            Proposal::Unchanged => {
                let changed = match seen {
                    Some((_, current)) => Changed::Shown(current),
                    None => Changed::Stored(stored),
                };
                return Ok((changed, remarks));
            }
            Proposal::Put { object, .. } if write.dry_run() => {
                let object = conversion::rehearsed(&registry.egress, kind, object).await?;
                return Ok((Changed::Shown(object), remarks));
            }
            Proposal::Delete { last, .. } if write.dry_run() => {
                return Ok((Changed::Deleted(last), remarks));
            }
            Proposal::Put { object, beside } if content_only => {
                (Some(store.encode_content(&stored, object)?), None, beside)
            }
            Proposal::Put { object, beside } => {
                let kept = conversion::kept(&registry.egress, kind, object).await?;
                (Some(store.encode(&kept)?), None, beside)
            }
            Proposal::Delete { last, beside } => (None, Some(last), beside),
        };
        let txn = transaction(&key, stored.mod_revision, new.clone(), beside);
        let reply = store.commit(txn).await?;
        if reply.succeeded {
            settle(registry, write, reply.revision).await;
            let stored = Stored {
                raw: new.unwrap_or_default(),
                mod_revision: reply.revision,
            };
            let changed = match last {
                Some(mut last) => {
                    meta::set_resource_version(&mut last, &reply.revision.to_string());
                    Changed::Deleted(last)
                }
                None if converts => Changed::Shown(
                    conversion::document(&registry.egress, kind, stored)
                        .await?
                        .into_value()?,
                ),
                None => Changed::Stored(stored),
            };
            return Ok((changed, remarks));
        }
        // The reply was applied here, so that the next read sees what won.
        if !attempts.lose().await {
            return Err(Status::modified(&write.target.kind, &write.target.name));
        }
    }
}

/// Puts an object's new bytes, or ends it, if it is still the one of `revision` (0: none) and all else that the write
/// rests on is as it was.
pub(crate) fn transaction(key: &str, revision: Revision, new: Option<Bytes>, beside: Txn) -> Txn {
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
    txn.compare.extend(beside.compare);
    txn.success.extend(beside.success);
    txn
}

/// Later requests of this client meet the rules, kinds, webhooks and policies that it has just written.
pub(crate) async fn settle(registry: &Registry, write: &Write<'_>, revision: Revision) {
    if write.kind.group() == ROLE.group() {
        registry.authorizer.settle(revision).await;
    } else if write.kind == *CUSTOM_RESOURCE_DEFINITION {
        registry.definitions.settle(revision).await;
    } else if write.kind == *API_SERVICE {
        registry.aggregation.settle(revision).await;
    } else if write.kind.group() == MUTATING_WEBHOOK_CONFIGURATION.group() {
        write.context.registered.settle(revision).await;
    }
}
