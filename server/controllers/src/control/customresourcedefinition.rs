//! CRD naming and establishing controller: accepts the names that a CustomResourceDefinition requests, unless another
//! CRD in the same API group uses them, and then marks the CRD as `Established`.
//!
//! The reconciliation key is the API group. Names are granted first come, first served, so all CRDs of a group must be
//! reconciled together.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use trireme_model::kinds::{self, Kind, set_definition_condition};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Subresource};

use super::Controller;
use crate::view::{CrdSummary, Object, View};

const NAME: &str = "customresourcedefinition-controller";
/// Maximum number of CRD status updates per reconciliation. The next reconciliation continues once the controllers'
/// cache shows these updates.
const MAX_WRITES: usize = 500;

pub(crate) struct CrdNamingController;

impl Controller for CrdNamingController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        _kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        match after.or(before) {
            Some(Object::Definition(definition)) => vec![ObjectKey::cluster(&definition.group)],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let all = view.objects.definitions.values();
        let group = all.filter(|crd| crd.group == key.name);
        let mut used_names = UsedNames::default();
        for definition in group.clone() {
            used_names.add(&definition.status["acceptedNames"]);
        }
        for definition in group {
            if plan.intents.len() >= MAX_WRITES {
                break;
            }
            if let Some(status) = status(definition, &used_names, view.now()) {
                used_names.add(&status["acceptedNames"]);
                plan.push(set_status(
                    NAME,
                    "the CRD's names were checked for conflicts",
                    definition,
                    status,
                ));
            }
        }
        plan
    }
}

/// Returns a planned write (intent) that patches a CRD's status. The CRD's UID and resource version are preconditions
/// of the patch.
pub(super) fn set_status(
    controller: &'static str,
    reason: &str,
    definition: &CrdSummary,
    status: Value,
) -> Intent {
    let metadata = &definition.metadata;
    let identity = json!({"uid": metadata.uid, "resourceVersion": metadata.resource_version});
    let action = Action::Patch {
        kind: kinds::CUSTOM_RESOURCE_DEFINITION.clone(),
        namespace: String::new(),
        name: metadata.name.clone().unwrap_or_default(),
        subresource: Subresource::Status,
        patch: json!({"metadata": identity, "status": status}),
    };
    Intent::new(controller, reason, action)
}

/// The resource names and kind names that the CRDs of one API group already use.
#[derive(Default)]
struct UsedNames {
    resources: BTreeSet<String>,
    kinds: BTreeSet<String>,
}

impl UsedNames {
    fn add(&mut self, names: &Value) {
        let text = |field: &str| names[field].as_str().map(str::to_owned);
        self.resources.extend(text("plural"));
        self.resources.extend(text("singular"));
        self.resources.extend(short_names(names).map(str::to_owned));
        self.kinds.extend(text("kind"));
        self.kinds.extend(text("listKind"));
    }
}

fn short_names(names: &Value) -> impl Iterator<Item = &str> {
    let list = names["shortNames"].as_array().into_iter().flatten();
    list.filter_map(Value::as_str)
}

/// Returns the changes to a CRD's status as a merge patch, or `None` if it is up to date.
fn status(definition: &CrdSummary, used_names: &UsedNames, now: Timestamp) -> Option<Value> {
    let requested = &definition.names;
    let old = &definition.status["acceptedNames"];
    let mut names = old.as_object().cloned().unwrap_or_default();
    let conflict = accept_names(requested, old, used_names, &mut names);
    let mut object = json!({"status": {"conditions": definition.status["conditions"]}});
    let mut set = |kind: &str, status: &str, reason: &str, message: &str| {
        set_definition_condition(&mut object, kind, status, reason, message, now);
    };
    if let Some((status, reason, message)) = &definition.approval {
        let kind = "KubernetesAPIApprovalPolicyConformant";
        set(kind, status, reason, message);
    }

    let accepted = conflict.is_none();
    let (reason, message) =
        conflict.unwrap_or_else(|| ("NoConflicts", "no conflicts found".to_owned()));
    let accepted_status = if accepted { "True" } else { "False" };
    set("NamesAccepted", accepted_status, reason, &message);
    if !definition.is_condition_true("Established") {
        let (status, reason, message) = match (accepted, definition.invalid_ca_bundle) {
            (false, _) => ("False", "NotAccepted", "not all names are accepted"),
            (true, true) => (
                "False",
                "InvalidCABundle",
                "The conversion webhook CABundle is invalid",
            ),
            (true, false) => (
                "True",
                "InitialNamesAccepted",
                "the initial names have been accepted",
            ),
        };
        set("Established", status, reason, message);
    }

    let conditions = object["status"]["conditions"].take();
    let same_names = old.as_object() == Some(&names);
    if same_names && conditions == definition.status["conditions"] {
        return None;
    }

    // Set the entries of `status.acceptedNames` that the CRD's spec no longer requests to null, so that the merge patch
    // removes them.
    for name in old.as_object().into_iter().flat_map(Map::keys) {
        names.entry(name.clone()).or_insert(Value::Null);
    }
    Some(json!({"acceptedNames": names, "conditions": conditions}))
}

/// Copies into `names` each requested name that no other CRD in the group uses. If several names conflict, returns the
/// last conflict, as Kubernetes does.
fn accept_names(
    requested: &Value,
    old: &Value,
    used_names: &UsedNames,
    names: &mut Map<String, Value>,
) -> Option<(&'static str, String)> {
    let mut conflict = None;
    let mut take = |field: &str| match requested.get(field) {
        Some(value) => names.insert(field.to_owned(), value.clone()),
        None => names.remove(field),
    };
    let in_use_message = |name: &str| format!("{name:?} is already in use");
    for (field, reason, used) in [
        ("plural", "PluralConflict", &used_names.resources),
        ("singular", "SingularConflict", &used_names.resources),
        ("shortNames", "ShortNamesConflict", &used_names.resources),
        ("kind", "KindConflict", &used_names.kinds),
        ("listKind", "ListKindConflict", &used_names.kinds),
    ] {
        let already_accepted: Vec<&str> = match field {
            "shortNames" => short_names(old).collect(),
            _ => old[field].as_str().into_iter().collect(),
        };
        let candidates: Vec<&str> = match field {
            "shortNames" => short_names(requested).collect(),
            _ => requested[field].as_str().into_iter().collect(),
        };
        let in_use = candidates
            .into_iter()
            .filter(|name| !already_accepted.contains(name) && used.contains(*name));
        let errors: Vec<String> = in_use.map(in_use_message).collect();
        match errors.as_slice() {
            [] => drop(take(field)),
            [one] => conflict = Some((reason, one.clone())),
            many => conflict = Some((reason, format!("[{}]", many.join(", ")))),
        }
    }
    take("categories");
    conflict
}
