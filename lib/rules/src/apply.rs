//! Server-side apply and field ownership tracking (`metadata.managedFields`).
//!
//! This module follows Kubernetes' structured-merge-diff (KEP-555). The applied configuration is merged into the live
//! object. If a manager omits a field that it applied before, the field is removed unless another manager owns it.
//! Changing a field that another manager owns is a conflict, unless the apply is forced. Creates, updates and patches
//! are tracked too, so that a later apply that changes their fields reports a conflict.
//!
//! A `resourceVersion` or `uid` in the configuration is a precondition. The caller checks the schema beforehand, and
//! applies defaults and validation afterwards.

mod client_side;
mod managers;
mod set;
#[cfg(test)]
mod tests;
mod walk;

use serde_json::{Map, Value, json};
use trireme_model::kinds::{JOB, Kind};
use trireme_model::meta;
use trireme_model::schema::FieldValidation;
use trireme_model::schema::SchemaError;
use trireme_model::status::Status;

use crate::kinds::KindRules;
use crate::patch::shape::{self, Shape};
use crate::schema;
use crate::strategy::STATUS_WRITABLE_METADATA;
pub use client_side::{has_client_side_manager, migrate_client_side};
pub use managers::{ANCIENT_CHANGES, MAX_UPDATE_MANAGERS};
use managers::{Manager, Managers, Ownership};
use set::FieldSet;
use walk::{Comparison, collect_atomic_paths, compare, compare_fields, field_set, merge, prune};

/// Maximum length of a field manager name, as in Kubernetes.
pub const MAX_MANAGER_NAME_BYTES: usize = 128;

/// Maximum number of conflicts listed in an error. This bounds the response size, because each conflict repeats its
/// full path and its manager.
const MAX_LISTED_CONFLICTS: usize = 1000;

/// The placeholder manager for an object that has no `managedFields`. The first apply to such an object assigns the
/// object's existing fields to this manager.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Server-managed metadata fields. No manager owns them, and an apply cannot change them.
const SERVER_METADATA: &[&str] = &[
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "name",
    "namespace",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// Checks an applied configuration like [`schema::check_parsed`], but with Kubernetes' error messages for apply
/// requests.
pub fn check(
    kind: &Kind,
    applied: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    if mode != FieldValidation::Strict || !duplicates.is_empty() {
        return schema::check_parsed(kind, applied, duplicates, mode);
    }
    schema::check_object(kind, applied, duplicates, mode).map_err(|error| match error {
        SchemaError::Strict { unknown, .. } => {
            let errors: Vec<String> = unknown.iter().map(|path| undeclared_field(path)).collect();
            typed_patch_error(kind, applied, &errors.join(", "))
        }
        error => error.into_status(kind.kind(), kind.version()),
    })
}

fn undeclared_field(path: &str) -> String {
    let quoted = format!("{path:?}");
    format!(
        ".{}: field not declared in schema",
        quoted.trim_matches('"')
    )
}

fn typed_patch_error(kind: &Kind, applied: &Value, error: &str) -> Status {
    Status::bad_request(format!(
        "failed to create typed patch object ({}/{}; {}, Kind={}): {error}",
        meta::namespace(applied),
        meta::name(applied),
        kind.api_version(),
        kind.kind(),
    ))
}

/// Merges an applied configuration into the live object, or creates the object if it does not exist.
///
/// Returns an identical copy of the live object if nothing changes. Conflicts result in a 409 error that lists each
/// conflicting field and its owner.
pub fn apply(
    kind: &Kind,
    live: Option<&Value>,
    applied: &Value,
    manager: &str,
    force: bool,
    now: jiff::Timestamp,
) -> Result<Value, Status> {
    apply_subresource(kind, live, applied, manager, "", force, now)
}

/// Server-side apply to a subresource such as `status`. It works like [`apply`], but merges only the fields that the
/// subresource can change.
pub fn apply_subresource(
    kind: &Kind,
    live: Option<&Value>,
    applied: &Value,
    manager: &str,
    subresource: &str,
    force: bool,
    now: jiff::Timestamp,
) -> Result<Value, Status> {
    if applied["metadata"]["managedFields"]
        .as_array()
        .is_some_and(|entries| !entries.is_empty())
    {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    if manager.is_empty() {
        return Err(Status::bad_request(
            "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch",
        ));
    }
    let root = Some(Shape::Map(shape::root(kind)));
    let configuration = applied;
    let applied = writable_fields(kind, subresource, applied);
    let mut set =
        field_set(&applied, root).map_err(|error| typed_patch_error(kind, &applied, &error))?;
    ignore_server_fields(&mut set);

    let applier = Manager::applier(manager, subresource);
    let ownership = |time: String| Ownership {
        set: set.clone(),
        api_version: kind.api_version(),
        time,
    };
    let Some(live) = live else {
        let mut object = merge(&Value::Null, &applied, root);
        let mut managers = Managers::default();
        if !set.is_empty() {
            managers.0.insert(applier, ownership(meta::timestamp(now)));
        }
        managers.write(&mut object);
        return Ok(object);
    };

    check_preconditions(kind, live, &applied)?;
    let mut base = live.clone();
    meta::metadata_mut(&mut base).remove("managedFields");
    let before = managers_of(kind, live, now);
    let mut managers = before.clone();
    let last = managers.0.remove(&applier);

    let mut merged = merge(&base, &applied, root);
    if set.is_empty() {
        managers.0.remove(&applier);
    } else {
        let time = last.as_ref().map(|last| last.time.clone());
        managers
            .0
            .insert(applier.clone(), ownership(time.unwrap_or_default()));
    }
    if let Some(mut last) = last {
        if kind == JOB {
            last.set.difference(&generated_fields(kind, &applied));
        }
        prune(&mut merged, &last.set, Some(&managers.union()), root);
    }
    keep_server_metadata(&mut merged, &base);

    let mut comparison = compare(&base, &merged, root);
    ignore_server_fields(&mut comparison.added);
    ignore_server_fields(&mut comparison.modified);
    ignore_server_fields(&mut comparison.removed);
    let Comparison {
        added: mut changed,
        modified,
        removed,
    } = comparison;
    changed.union(&modified);
    let from_kubectl = manager == client_side::KUBECTL && subresource.is_empty();
    if !force {
        let mut contested = changed.clone();
        if from_kubectl {
            contested.difference(&client_side::last_applied(kind, live));
        }
        let conflicts = conflicts(&managers, &applier, &contested);
        if !conflicts.is_empty() {
            return Err(conflict(&conflicts));
        }
    }
    managers.take_from_others(&applier, &changed);
    managers.take_from_others(&applier, &removed);
    if from_kubectl {
        client_side::update_last_applied(&mut merged, configuration);
    }
    if merged == base && managers.same_fields(&before) {
        return Ok(live.clone());
    }
    if let Some(ownership) = managers.0.get_mut(&applier) {
        ownership.time = meta::timestamp(now);
    }
    managers.write(&mut merged);
    Ok(merged)
}

/// Returns the fields, other than defaults, that the server adds when it creates an object from `applied`.
///
/// Unlike in Kubernetes, the manager that created the object owns them, and a migration from client-side apply passes them
/// to the applier. A Job's selector and pod labels are immutable and are not generated again, so they must not be pruned.
fn generated_fields(kind: &Kind, applied: &Value) -> FieldSet {
    let mut defaulted = applied.clone();
    crate::defaults::apply(kind, &mut defaulted);
    let mut created = defaulted.clone();
    kind.rules().prepare_create(&mut created);

    let root = Some(Shape::Map(shape::root(kind)));
    compare(&defaulted, &created, root).added
}

/// Merges a configuration into an object without tracking ownership, as MutatingAdmissionPolicies do.
pub(crate) fn merge_untracked(kind: &Kind, live: &Value, applied: &Value) -> Result<Value, String> {
    let root = Some(Shape::Map(shape::root(kind)));
    let mut atomic = Vec::new();
    collect_atomic_paths(applied, root, "", &mut atomic);
    if !atomic.is_empty() {
        return Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            atomic.join(", ")
        ));
    }
    field_set(applied, root)
        .map_err(|error| format!("failed to convert patch object to typed object: {error}"))?;
    Ok(merge(live, applied, root))
}

/// Updates the `managedFields` of `new` after a create, update or patch, so that `manager` owns the fields that the
/// write changed. `old` is the stored object. `subresource` is the target of the write, such as `"status"`, or empty
/// for the main resource.
pub fn track(
    kind: &Kind,
    old: Option<&Value>,
    new: &mut Value,
    manager: &str,
    subresource: &str,
    now: jiff::Timestamp,
) {
    let empty_object = kind.rules().empty_object();
    let empty = Map::new();
    let has_status = kind.subresource("status").is_some();
    // Track ownership only for the top-level fields that this write can change. This is the same selection as in
    // [`writable_fields`], but it does not copy the object.
    let is_tracked = |name: &str| match subresource {
        "status" | "approval" => name == "status" || name == "metadata",
        _ => !(has_status && name == "status"),
    };
    let mut comparison = compare_fields(
        old.unwrap_or(&empty_object).as_object().unwrap_or(&empty),
        new.as_object().unwrap_or(&empty),
        shape::root(kind),
        is_tracked,
    );
    ignore_server_fields(&mut comparison.added);
    ignore_server_fields(&mut comparison.modified);
    ignore_server_fields(&mut comparison.removed);

    let updater = Manager::updater(
        truncate(manager, MAX_MANAGER_NAME_BYTES),
        subresource,
        &kind.api_version(),
    );
    let mut changed = comparison.added;
    changed.union(&comparison.modified);
    let is_written = |element: &String| {
        changed.children.contains_key(element) || comparison.removed.children.contains_key(element)
    };
    let (mut managers, unaffected) = managers_before_update(old, new, |entry| {
        let mut owned = entry["fieldsV1"]
            .as_object()
            .into_iter()
            .flat_map(Map::keys);
        entry["manager"] == updater.name || owned.any(is_written)
    });
    managers.take_from_others(&updater, &changed);
    managers.take_from_others(&updater, &comparison.removed);
    if let Some(updater_fields) = managers.0.get_mut(&updater) {
        updater_fields.set.difference(&comparison.removed);
    }
    if !changed.is_empty() {
        let updater_fields = managers.0.entry(updater).or_insert_with(|| Ownership {
            set: FieldSet::default(),
            api_version: kind.api_version(),
            time: String::new(),
        });
        updater_fields.set.absorb(changed);
        updater_fields.time = meta::timestamp(now);
    }
    managers.0.retain(|_, ownership| !ownership.set.is_empty());
    managers.write_with(unaffected, new);
}

/// Returns the managers from which an update starts: those in `new`, or else those in `old`.
///
/// Stored entries that are not affected are returned separately and unparsed. Most updates change only the status, while
/// the largest entry owns only the spec.
fn managers_before_update(
    old: Option<&Value>,
    new: &mut Value,
    is_affected: impl Fn(&Value) -> bool,
) -> (Managers, Vec<Value>) {
    let submitted = managers::entries(new);
    // Clients clear `managedFields` by sending `[{}]`.
    if matches!(submitted, [Value::Object(only)] if only.is_empty()) {
        return (Managers::default(), Vec::new());
    }

    let stored = old.map(managers::entries).unwrap_or_default();
    let entries = if !stored.is_empty() && submitted == stored {
        let entries = new["metadata"]["managedFields"].as_array_mut();
        entries.map(std::mem::take).unwrap_or_default()
    } else {
        let submitted = Managers::from_entries(submitted);
        if !submitted.0.is_empty() {
            return (submitted, Vec::new());
        }
        stored.to_vec()
    };

    // With one more manager, the oldest entries may have to be merged.
    let may_merge = entries.len() >= MAX_UPDATE_MANAGERS;
    let (affected, unaffected): (Vec<Value>, Vec<Value>) = entries
        .into_iter()
        .partition(|entry| may_merge || is_affected(entry));
    (Managers::from_entries(&affected), unaffected)
}

/// Returns a copy of `object` with only the top-level fields that a write to `subresource` can change. If the kind has
/// a status subresource, a write to the main resource cannot change `status`. A write to the status subresource can
/// change only `status` and `metadata`.
fn writable_fields(kind: &Kind, subresource: &str, object: &Value) -> Value {
    let Some(map) = object.as_object() else {
        return json!({});
    };
    let has_status = kind.subresource("status").is_some();
    let mut fields: Map<String, Value> = map
        .iter()
        .filter(|(name, _)| match subresource {
            "status" | "approval" => {
                matches!(name.as_str(), "status" | "metadata" | "apiVersion" | "kind")
            }
            _ => !(has_status && name.as_str() == "status"),
        })
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
        if matches!(subresource, "status" | "approval") {
            let can_update_metadata = kind.rules().status_can_update_metadata();
            metadata.retain(|name, _| {
                SERVER_METADATA.contains(&name.as_str())
                    || can_update_metadata && STATUS_WRITABLE_METADATA.contains(&name.as_str())
            });
        }
        metadata.remove("managedFields");
    }
    Value::Object(fields)
}

fn managers_of(kind: &Kind, live: &Value, now: jiff::Timestamp) -> Managers {
    let mut managers = Managers::read(live);
    if managers.0.is_empty() {
        let root = Some(Shape::Map(shape::root(kind)));
        let comparison = compare(
            &kind.rules().empty_object(),
            &writable_fields(kind, "", live),
            root,
        );
        let mut set = comparison.added;
        set.union(&comparison.modified);
        ignore_server_fields(&mut set);
        if !set.is_empty() {
            let manager = Manager::updater(BEFORE_FIRST_APPLY, "", &kind.api_version());
            let ownership = Ownership {
                set,
                api_version: kind.api_version(),
                time: meta::timestamp(now),
            };
            managers.0.insert(manager, ownership);
        }
    }
    managers
}

fn ignore_server_fields(set: &mut FieldSet) {
    const METADATA: &str = "f:metadata";
    set.remove_fields(&["apiVersion", "kind"]);
    if let Some(fields) = set.children.get_mut(METADATA) {
        fields.member = false;
        fields.remove_fields(SERVER_METADATA);
        if fields.is_empty() {
            set.children.remove(METADATA);
        }
    }
}

fn check_preconditions(kind: &Kind, live: &Value, applied: &Value) -> Result<(), Status> {
    let expected = meta::uid(applied);
    let actual = meta::uid(live);
    if !expected.is_empty() && expected != actual {
        let message = format!(
            "Precondition failed: UID in precondition: {expected}, UID in object meta: {actual}"
        );
        return Err(Status::conflict(kind, meta::name(live), &message));
    }
    let version = meta::resource_version(applied);
    if !version.is_empty() && version != meta::resource_version(live) {
        return Err(Status::modified(kind, meta::name(live)));
    }
    Ok(())
}

/// Restores the live object's server-managed metadata, regardless of the applied configuration.
fn keep_server_metadata(merged: &mut Value, live: &Value) {
    let metadata = meta::metadata_mut(merged);
    for name in SERVER_METADATA {
        match live["metadata"].get(name) {
            Some(value) => metadata.insert((*name).to_string(), value.clone()),
            None => metadata.remove(*name),
        };
    }
}

fn conflicts<'a>(
    managers: &'a Managers,
    applier: &Manager,
    changed: &FieldSet,
) -> Vec<(&'a Manager, FieldSet)> {
    managers
        .0
        .iter()
        .filter(|(manager, _)| *manager != applier)
        .map(|(manager, ownership)| (manager, ownership.set.intersection(changed)))
        .filter(|(_, paths)| !paths.is_empty())
        .collect()
}

fn conflict(conflicts: &[(&Manager, FieldSet)]) -> Status {
    let count: usize = conflicts.iter().map(|(_, paths)| paths.len()).sum();
    let mut lines = Vec::new();
    let mut causes = Vec::new();
    for (manager, set) in conflicts {
        let paths = set.paths(MAX_LISTED_CONFLICTS - causes.len());
        if paths.is_empty() {
            break;
        }
        lines.push(format!("conflicts with {}:", manager.describe()));
        for path in paths {
            lines.push(format!("- {path}"));
            causes.push(json!({
                "reason": "FieldManagerConflict",
                "message": format!("conflict with {}", manager.describe()),
                "field": path,
            }));
        }
    }

    if count > causes.len() {
        lines.push(format!("and {} more", count - causes.len()));
    }
    let message = match conflicts {
        [(manager, set)] if count == 1 => format!(
            "Apply failed with 1 conflict: conflict with {}: {}",
            manager.describe(),
            set.paths(1).concat()
        ),
        _ => format!("Apply failed with {count} conflicts: {}", lines.join("\n")),
    };
    Status::new(409, "Conflict", message, Some(json!({"causes": causes})))
}

fn truncate(text: &str, limit: usize) -> &str {
    let mut end = text.len().min(limit);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
