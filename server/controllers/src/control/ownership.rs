//! Controller references. A controller owns the objects that its selector matches: it adopts matching orphans and
//! releases objects that stop matching, like the `ControllerRefManager` in Kubernetes.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use serde_json::{Value, json};
use trireme_model::kinds::Kind;
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Subresource};

use crate::labels::{Labels, selects};
use crate::view::{Object, Store, controller_of};

/// Returns the owner reference that a controller sets on the objects that it creates.
pub(crate) fn controller_reference(kind: &Kind, owner: &ObjectMeta) -> OwnerReference {
    OwnerReference {
        api_version: kind.api_version(),
        kind: kind.kind().to_owned(),
        name: owner.name.clone().unwrap_or_default(),
        uid: owner.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Returns the workloads in the object's namespace whose selector matches the object. Any of these workloads may adopt
/// the object.
pub(crate) fn matching_workloads<T: Send + Sync + 'static>(
    workloads: &Store<T>,
    object: &Object,
    selector: impl Fn(&T) -> Option<Cow<'_, LabelSelector>>,
) -> Vec<ObjectKey> {
    let namespace = object.metadata().namespace.as_deref().unwrap_or_default();
    workloads
        .in_namespace(namespace)
        .filter(|(_, workload)| {
            selector(workload).is_some_and(|selector| selects(&selector, object.labels()))
        })
        .map(|(key, _)| key.clone())
        .collect()
}

/// What an owner, such as a ReplicaSet, must do with an object after comparing the object with its selector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    Owned,
    Adopt,
    Release,
    Ignore,
}

/// Decides whether the owner keeps, adopts, releases or ignores the object. A terminating owner does not adopt or
/// release anything.
pub(crate) fn claim(
    owner: &ObjectMeta,
    owner_terminating: bool,
    selector: &LabelSelector,
    object: &ObjectMeta,
    labels: Option<&Labels>,
) -> Claim {
    let terminating = object.deletion_timestamp.is_some();
    match controller_of(object) {
        Some(controller) if Some(&controller.uid) == owner.uid.as_ref() => {
            if selects(selector, labels) || owner_terminating || terminating {
                Claim::Owned
            } else {
                Claim::Release
            }
        }
        Some(_) => Claim::Ignore,
        None if owner_terminating || terminating || !selects(selector, labels) => Claim::Ignore,
        None => Claim::Adopt,
    }
}

/// Returns a planned write (intent) that replaces an object's owner references with `owners`.
pub(crate) fn set_owners(
    controller: &'static str,
    reason: String,
    kind: &Kind,
    object: &ObjectMeta,
    owners: &[OwnerReference],
) -> Intent {
    let owners = owners
        .iter()
        .filter_map(|owner| serde_json::to_value(owner).ok());
    replace(
        controller,
        reason,
        kind,
        object,
        "ownerReferences",
        owners.collect(),
    )
}

/// Returns a planned write (intent) that replaces an object's finalizers with `finalizers`.
pub(crate) fn set_finalizers(
    controller: &'static str,
    reason: String,
    kind: &Kind,
    object: &ObjectMeta,
    finalizers: &[String],
) -> Intent {
    let finalizers = finalizers
        .iter()
        .map(|finalizer| Value::from(finalizer.as_str()));
    replace(
        controller,
        reason,
        kind,
        object,
        "finalizers",
        finalizers.collect(),
    )
}

/// Returns a planned write (intent) that removes one finalizer from an object.
pub(crate) fn without_finalizer(
    controller: &'static str,
    reason: String,
    kind: &Kind,
    object: &ObjectMeta,
    finalizer: &str,
) -> Intent {
    let mut remaining = object.finalizers.clone().unwrap_or_default();
    remaining.retain(|existing| existing != finalizer);
    set_finalizers(controller, reason, kind, object, &remaining)
}

/// Returns a planned write (intent) that replaces the list `field` in an object's metadata. A merge patch replaces the
/// whole list and could overwrite concurrent changes, so the object's resource version is a precondition.
fn replace(
    controller: &'static str,
    reason: String,
    kind: &Kind,
    object: &ObjectMeta,
    field: &str,
    list: Vec<Value>,
) -> Intent {
    let list = match list.is_empty() {
        true => Value::Null,
        false => Value::from(list),
    };
    let action = Action::Patch {
        kind: kind.clone(),
        namespace: object.namespace.clone().unwrap_or_default(),
        name: object.name.clone().unwrap_or_default(),
        subresource: Subresource::Main,
        patch: json!({"metadata": {
            "uid": object.uid,
            "resourceVersion": object.resource_version,
            field: list,
        }}),
    };
    Intent::new(controller, reason, action)
}

/// Returns a planned write (intent) with which `owner` adopts `object`, by adding a controller owner reference to it.
pub(crate) fn adopt(
    controller: &'static str,
    owner_kind: &Kind,
    owner: &ObjectMeta,
    kind: &Kind,
    object: &ObjectMeta,
) -> Intent {
    let mut owners = object.owner_references.clone().unwrap_or_default();
    owners.retain(|reference| Some(&reference.uid) != owner.uid.as_ref());
    owners.push(controller_reference(owner_kind, owner));
    let name = owner.name.as_deref().unwrap_or_default();
    set_owners(
        controller,
        format!(
            "the selector of {} {name} matches an object that has no controller owner",
            owner_kind.kind()
        ),
        kind,
        object,
        &owners,
    )
}

/// Returns a planned write (intent) with which `owner` releases `object`, by removing its owner reference from it.
pub(crate) fn release(
    controller: &'static str,
    owner_kind: &Kind,
    owner: &ObjectMeta,
    kind: &Kind,
    object: &ObjectMeta,
) -> Intent {
    let mut owners = object.owner_references.clone().unwrap_or_default();
    owners.retain(|reference| Some(&reference.uid) != owner.uid.as_ref());
    let name = owner.name.as_deref().unwrap_or_default();
    set_owners(
        controller,
        format!(
            "the selector of {} {name} no longer matches an object that it owns",
            owner_kind.kind()
        ),
        kind,
        object,
        &owners,
    )
}

/// Manages a finalizer that blocks the deletion of an object while it is in use, such as PVC protection. Plans to add
/// `finalizer` if it is missing, and to remove it once the object is terminating and `used` is false.
pub(crate) fn protect(
    controller: &'static str,
    kind: &Kind,
    metadata: &ObjectMeta,
    finalizer: &str,
    used: bool,
    plan: &mut Plan,
) {
    let mut finalizers = metadata.finalizers.clone().unwrap_or_default();
    let has_finalizer = finalizers.iter().any(|existing| existing == finalizer);
    let terminating = metadata.deletion_timestamp.is_some();
    let cause = match (has_finalizer, terminating, used) {
        (false, false, _) => {
            finalizers.push(finalizer.to_owned());
            "the object does not have its deletion protection finalizer yet"
        }
        (true, true, false) => {
            finalizers.retain(|existing| existing != finalizer);
            "the terminating object is no longer in use"
        }
        _ => return,
    };

    let cause = cause.to_owned();
    plan.push(set_finalizers(
        controller,
        cause,
        kind,
        metadata,
        &finalizers,
    ));
}
