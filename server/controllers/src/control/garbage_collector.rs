//! Garbage collector: deletes objects whose owners no longer exist, and implements foreground and orphan cascading
//! deletion.
//!
//! The reconciliation key is an object's UID, stored as the name of a cluster-scoped key, so that objects of every kind
//! are handled alike.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Absent, Action, Intent, ObjectKey, Plan, Propagation};

use super::{Controller, ownership};
use crate::view::{Object, View};

const NAME: &str = "generic-garbage-collector";
const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";

/// Maximum number of writes in one reconciliation of the garbage collector. The next reconciliation continues once the
/// controllers' cache shows these writes.
const MAX_WRITES: usize = 500;

pub(crate) struct GarbageCollector;

fn uid_key(uid: &str) -> ObjectKey {
    ObjectKey::cluster(uid)
}

fn has_finalizer(metadata: &ObjectMeta, finalizer: &str) -> bool {
    metadata
        .finalizers
        .iter()
        .flatten()
        .any(|other| other == finalizer)
}

fn waits_for_dependents(metadata: &ObjectMeta) -> bool {
    metadata.deletion_timestamp.is_some() && has_finalizer(metadata, FOREGROUND)
}

impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::EVENT {
            return Vec::new();
        }
        let mut uids: Vec<String> = Vec::new();
        let uid_of = |object: &Object| object.metadata().uid.clone();
        if let Some(after) = after {
            let metadata = after.metadata();
            let owned = metadata
                .owner_references
                .as_ref()
                .is_some_and(|owners| !owners.is_empty());
            let terminating = metadata.deletion_timestamp.is_some();
            if owned || terminating && metadata.finalizers.is_some() {
                uids.extend(uid_of(after));
            }
            if waits_for_dependents(metadata) {
                uids.extend(dependents(view, metadata).filter_map(|dependent| uid_of(&dependent)));
            }
        }

        if let Some(before) = before {
            let same = after.is_some_and(|after| uid_of(after) == uid_of(before));
            if !same {
                uids.extend(
                    dependents(view, before.metadata()).filter_map(|dependent| uid_of(&dependent)),
                );
            }
            // A terminating owner may be waiting for this dependent to be deleted or orphaned.
            for owner in before.metadata().owner_references.iter().flatten() {
                let waits = view
                    .by_uid(&owner.uid)
                    .is_some_and(|owner| owner.metadata().deletion_timestamp.is_some());
                if waits {
                    uids.push(owner.uid.clone());
                }
            }
        }

        uids.sort();
        uids.dedup();
        uids.iter().map(|uid| uid_key(uid)).collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(object) = view.by_uid(&key.name) else {
            return plan;
        };
        if object.metadata().deletion_timestamp.is_some() {
            if has_finalizer(object.metadata(), ORPHAN) {
                orphan_dependents(view, &object, &mut plan);
            } else if has_finalizer(object.metadata(), FOREGROUND) {
                finish_foreground(view, &object, &mut plan);
            }
            return plan;
        }
        collect(view, &object, &mut plan);
        plan
    }
}

fn dependents<'a>(view: &'a View, owner: &ObjectMeta) -> impl Iterator<Item = Object> + 'a {
    view.dependents_of(owner.uid.as_deref().unwrap_or_default())
}

/// The state of the object that an owner reference points to.
enum Owner {
    Solid,
    /// The owner is in foreground deletion and is removed after its dependents.
    Waiting,
    Absent(Absent),
}

fn resolve(view: &View, dependent: &ObjectMeta, reference: &OwnerReference) -> Option<Owner> {
    if let Some(owner) = view.by_uid(&reference.uid) {
        return Some(if waits_for_dependents(owner.metadata()) {
            Owner::Waiting
        } else {
            Owner::Solid
        });
    }
    // If the cluster does not serve the owner's kind, the garbage collector cannot check whether the owner exists.
    // Return `None`, so that the dependent is not deleted.
    let kind = view
        .kinds()
        .find_kind(&reference.api_version, &reference.kind)?
        .working_version();
    let namespace = if kind.is_namespaced() {
        dependent.namespace.clone().unwrap_or_default()
    } else {
        String::new()
    };
    Some(Owner::Absent(Absent {
        kind,
        namespace,
        name: reference.name.clone(),
        uid: reference.uid.clone(),
    }))
}

/// Deletes an object that has no live owner. If the object still has a live owner, only removes its references to
/// owners that are absent or in foreground deletion.
fn collect(view: &View, object: &Object, plan: &mut Plan) {
    let metadata = object.metadata();
    let references = metadata.owner_references.as_deref().unwrap_or_default();
    if references.is_empty() {
        return;
    }

    let mut solid = Vec::new();
    let mut absent = Vec::new();
    let mut waiting = false;
    for reference in references {
        match resolve(view, metadata, reference) {
            Some(Owner::Solid) | None => solid.push(reference.clone()),
            Some(Owner::Waiting) => waiting = true,
            Some(Owner::Absent(absent_owner)) => absent.push(absent_owner),
        }
    }

    if solid.len() == references.len() {
        return;
    }
    if !solid.is_empty() {
        let reason = "some of the object's owners were deleted, but others remain".to_owned();
        let intent = ownership::set_owners(NAME, reason, object.kind(), metadata, &solid);
        plan.push(intent.provided_absent(absent));
        return;
    }

    let blocks = dependents(view, metadata).any(|dependent| {
        blocks_owner(
            dependent.metadata(),
            metadata.uid.as_deref().unwrap_or_default(),
        )
    });
    let (propagation, reason) = if waiting && blocks {
        let reason = "the object's owner is in foreground deletion";
        (Propagation::Foreground, reason)
    } else if waiting {
        (
            Propagation::Background,
            "the object's owner is in foreground deletion",
        )
    } else if has_finalizer(metadata, ORPHAN) {
        (
            Propagation::Orphan,
            "all of the object's owners were deleted",
        )
    } else if has_finalizer(metadata, FOREGROUND) {
        (
            Propagation::Foreground,
            "all of the object's owners were deleted",
        )
    } else {
        (
            Propagation::Background,
            "all of the object's owners were deleted",
        )
    };
    plan.push(
        Intent::new(
            NAME,
            reason,
            Action::Delete {
                kind: object.kind().clone(),
                namespace: metadata.namespace.clone().unwrap_or_default(),
                name: metadata.name.clone().unwrap_or_default(),
                uid: metadata.uid.clone().unwrap_or_default(),
                // Use the resource version as a precondition, because an owner may have been added in the meantime.
                resource_version: metadata.resource_version.clone().filter(|_| !waiting),
                grace_seconds: None,
                propagation,
            },
        )
        .provided_absent(absent),
    );
}

fn blocks_owner(dependent: &ObjectMeta, owner_uid: &str) -> bool {
    dependent
        .owner_references
        .iter()
        .flatten()
        .any(|owner| owner.uid == owner_uid && owner.block_owner_deletion == Some(true))
}

fn without_finalizer(object: &Object, finalizer: &str, reason: &str) -> Intent {
    let kind = object.kind();
    let metadata = object.metadata();
    ownership::without_finalizer(NAME, reason.to_owned(), kind, metadata, finalizer)
}

fn finish_foreground(view: &View, owner: &Object, plan: &mut Plan) {
    let uid = owner.metadata().uid.as_deref().unwrap_or_default();
    let blocked = dependents(view, owner.metadata()).any(|dependent| {
        blocks_owner(dependent.metadata(), uid) && !waits_for_owner(view, &dependent, uid)
    });
    if !blocked {
        plan.push(without_finalizer(
            owner,
            FOREGROUND,
            "no dependent blocks the owner's deletion",
        ));
    }
}

/// Returns true if this dependent is in turn waiting for its owner, directly or transitively. Without this check,
/// objects in an ownership cycle would deadlock in foreground deletion.
fn waits_for_owner(view: &View, dependent: &Object, owner_uid: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut next = vec![dependent.clone()];
    while let Some(waiting) = next.pop() {
        let metadata = waiting.metadata();
        let uid = metadata.uid.clone().unwrap_or_default();
        if !waits_for_dependents(metadata) || !seen.insert(uid.clone()) {
            continue;
        }
        for blocking in dependents(view, metadata) {
            if !blocks_owner(blocking.metadata(), &uid) {
                continue;
            }
            if blocking.metadata().uid.as_deref() == Some(owner_uid) {
                return true;
            }
            next.push(blocking);
        }
    }
    false
}

fn orphan_dependents(view: &View, owner: &Object, plan: &mut Plan) {
    let uid = owner.metadata().uid.as_deref().unwrap_or_default();
    for dependent in dependents(view, owner.metadata()).take(MAX_WRITES) {
        let metadata = dependent.metadata();
        let mut owners = metadata.owner_references.clone().unwrap_or_default();
        owners.retain(|reference| reference.uid != uid);
        let reason = "the object's owner is being deleted with the Orphan policy".to_owned();
        let kind = dependent.kind();
        plan.push(ownership::set_owners(NAME, reason, kind, metadata, &owners));
    }
    if plan.is_empty() {
        plan.push(without_finalizer(
            owner,
            ORPHAN,
            "all dependents have been orphaned",
        ));
    }
}
