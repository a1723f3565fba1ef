//! API Priority and Fairness configuration controller. It recreates the default FlowSchemas and
//! PriorityLevelConfigurations, and updates them to this release's defaults unless the user has disabled auto-update.
//! It also sets each FlowSchema's `Dangling` condition.

use std::sync::Arc;

use k8s_openapi::api::flowcontrol::v1::{FlowSchema, FlowSchemaCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;
use trireme_model::flowcontrol::{AUTO_UPDATE, default_object, is_mandatory};
use trireme_model::kinds::{self, FLOW_SCHEMA, Kind, PRIORITY_LEVEL_CONFIGURATION};
use trireme_model::meta;
use trireme_model::typed::{Typed, Written};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use crate::encoding::{object_value, truncate_to_seconds};
use crate::view::{Object, View};

const NAME: &str = "flow-control-controller";

/// The controller for API Priority and Fairness configuration. Its reconciliation key is a name, which covers both the
/// FlowSchema and the PriorityLevelConfiguration of that name.
pub(crate) struct FlowControlController;

fn level_of(schema: &FlowSchema) -> &str {
    let spec = schema.spec.as_ref();
    spec.map_or("", |spec| spec.priority_level_configuration.name.as_str())
}

impl Controller for FlowControlController {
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
        if ![FLOW_SCHEMA, PRIORITY_LEVEL_CONFIGURATION].contains(&kind) {
            return Vec::new();
        }
        let Some(key) = before.or(after).map(Object::key) else {
            return Vec::new();
        };
        let mut keys = vec![key.clone()];
        if kind == PRIORITY_LEVEL_CONFIGURATION {
            let schemas = view.objects.flow_schemas.iter();
            let of_level = schemas.filter(|(_, schema)| level_of(schema) == key.name);
            keys.extend(of_level.map(|(key, _)| key.clone()));
        }
        keys
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let level = view.objects.priority_levels.get(key);
        plan.intents
            .extend(ensure_default(PRIORITY_LEVEL_CONFIGURATION, key, level));
        let schema = view.objects.flow_schemas.get(key);
        let maintained = ensure_default(FLOW_SCHEMA, key, schema);
        // If this reconciliation already writes the FlowSchema to match its default, leave its `Dangling` status
        // condition to the next reconciliation.
        let status_update = match (&maintained, schema) {
            (None, Some(schema)) => update_dangling_condition(view, schema),
            _ => None,
        };
        plan.intents.extend(maintained.or(status_update));
        plan
    }
}

/// Creates, updates or deletes a default FlowSchema or priority level.
fn ensure_default<T: Typed + Written>(
    kind: &Kind,
    key: &ObjectKey,
    stored: Option<&Arc<T>>,
) -> Option<Intent> {
    let desired = default_object(kind, &key.name);
    let Some(stored) = stored.map(|stored| object_value(&**stored)) else {
        let action = Action::Create {
            kind: kind.clone(),
            namespace: String::new(),
            object: desired?,
        };
        return Some(Intent::new(
            NAME,
            "a default flow control object is missing",
            action,
        ));
    };
    if meta::deletion_timestamp(&stored).is_some() {
        return None;
    }

    let annotation = meta::annotation(&stored, AUTO_UPDATE);
    let Some(desired) = desired else {
        let action = Action::Delete {
            kind: kind.clone(),
            namespace: String::new(),
            name: key.name.clone(),
            uid: meta::uid(&stored).to_owned(),
            resource_version: Some(meta::resource_version(&stored).to_owned()),
            grace_seconds: None,
            propagation: Propagation::Background,
        };
        let reason = "the flow control object has auto-update enabled but is not one of this release's default objects";
        return (annotation == Some("true")).then(|| Intent::new(NAME, reason, action));
    };

    // The `exempt` priority level is mandatory, but the administrator may still configure how many seats it lends to
    // other levels.
    let is_fixed = is_mandatory(&key.name) && desired["spec"]["exempt"].is_null();
    let auto_update = match annotation {
        _ if is_fixed => true,
        Some("true") => true,
        Some("false") => false,
        // Without the annotation, auto-update the object only if its spec was never modified.
        _ => meta::generation(&stored) == 1,
    };
    let mut updated = stored.clone();
    meta::set_annotation(&mut updated, AUTO_UPDATE, &auto_update.to_string());
    if auto_update {
        // Deserialize and reserialize the default object, so that it has the same JSON form as the stored object and
        // the comparison finds only real differences.
        let desired: Value = T::read(desired)
            .map(|desired| object_value(&desired))
            .ok()?;
        updated["spec"] = desired["spec"].clone();
    }

    let reason = match auto_update {
        true => {
            "the flow control object has auto-update enabled and differs from this release's default"
        }
        false => "the object is user-managed but lacks the auto-update annotation",
    };
    let action = Action::Update {
        kind: kind.clone(),
        object: updated.clone(),
    };
    (updated != stored).then(|| Intent::new(NAME, reason, action))
}

/// Returns a status update for the FlowSchema's `Dangling` condition, which reports whether the FlowSchema's priority
/// level exists. The condition has the same message as in Kubernetes.
fn update_dangling_condition(view: &View, schema: &Arc<FlowSchema>) -> Option<Intent> {
    if schema.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let level = level_of(schema);
    let found = view
        .objects
        .priority_levels
        .contains_key(&ObjectKey::cluster(level));
    let (status, reason, suffix) = match found {
        true => ("False", "Found", "and it exists"),
        false => ("True", "NotFound", "but there is no such object"),
    };
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {level:?} {suffix}"
    );
    let mut updated = FlowSchema::clone(schema);
    let conditions = &mut updated.status.get_or_insert_default().conditions;
    let conditions = conditions.get_or_insert_default();
    let type_ = kinds::FLOW_SCHEMA_DANGLING;
    let position = conditions
        .iter()
        .position(|condition| condition.type_.as_deref() == Some(type_));
    let position = position.unwrap_or_else(|| {
        conditions.push(FlowSchemaCondition::default());
        conditions.len() - 1
    });
    let condition = &mut conditions[position];
    let since = match condition.status.as_deref() == Some(status) {
        true => condition.last_transition_time.clone(),
        false => Some(Time(truncate_to_seconds(view.now()))),
    };
    *condition = FlowSchemaCondition {
        last_transition_time: since,
        message: Some(message.clone()),
        reason: Some(reason.to_owned()),
        status: Some(status.to_owned()),
        type_: Some(type_.to_owned()),
    };

    let action = Action::UpdateStatus {
        kind: FLOW_SCHEMA.clone(),
        object: object_value(&updated),
    };
    (updated != **schema).then(|| Intent::new(NAME, message, action))
}
