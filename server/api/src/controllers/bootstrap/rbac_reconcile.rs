//! RBAC reconciliation: built-in roles that an older release created may lack newer rules. Each time a server becomes
//! the leader, the server adds the missing rules.
//!
//! As in Kubernetes, rules are never removed, and a role is skipped unless its
//! `rbac.authorization.kubernetes.io/autoupdate` annotation is `true`.

use trireme_model::kinds::CLUSTER_ROLE;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::admission::covered;
use crate::auth::authorize::rbac::rules_in;
use crate::registry::verb::Caller;
use crate::registry::verb::update::{UpdateRequest, update};
use crate::request::params::WriteOptions;
use crate::request::route::Target;

const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// Returns the stored ClusterRole `role` with the rules of `desired` that it lacks added. Returns `None` if no rule is
/// missing, or if the role must not be updated automatically.
fn with_missing_rules(role: &Value, desired: &Value) -> Option<Value> {
    // The rules of aggregated roles are maintained by the aggregation controller.
    let aggregates = desired.get("aggregationRule").is_some();
    if aggregates || meta::annotation(role, AUTO_UPDATE) != Some("true") {
        return None;
    }
    let existing_rules = rules_in(role);
    let granted = desired["rules"].as_array()?.iter().zip(rules_in(desired));
    let missing: Vec<Value> = granted
        .filter(|(_, rule)| !covered(&existing_rules, rule))
        .map(|(written, _)| written.clone())
        .collect();
    if missing.is_empty() {
        return None;
    }
    let mut role = role.clone();
    let mut rules = role["rules"].as_array().cloned().unwrap_or_default();
    rules.extend(missing);
    role["rules"] = Value::Array(rules);
    Some(role)
}

/// Adds any missing rules to a stored ClusterRole. `desired` is the built-in definition of that role.
pub(super) async fn reconcile(caller: &Caller<'_>, desired: &Value) -> Result<(), Status> {
    let target = Target::object(CLUSTER_ROLE, "", meta::name(desired));
    let Some(role) = caller.registry.store.read_value(&target.key())? else {
        return Ok(());
    };
    let Some(object) = with_missing_rules(&role, desired) else {
        return Ok(());
    };
    let request = UpdateRequest {
        target,
        object,
        duplicates: Vec::new(),
        options: WriteOptions {
            field_manager: "trireme".to_owned(),
            ..WriteOptions::default()
        },
    };
    match update(caller, request).await {
        Ok(_) => Ok(()),
        // The role was changed concurrently. The next leader reconciles it again.
        Err(status) if status.reason == "Conflict" => Ok(()),
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn role(resources: &[&str], auto_update: &str) -> Value {
        json!({"metadata": {"name": "r", "annotations": {AUTO_UPDATE: auto_update}},
            "rules": [{"verbs": ["get"], "apiGroups": [""], "resources": resources}]})
    }

    #[test]
    fn missing_rules_are_added_and_existing_rules_kept() {
        let desired = role(&["pods", "replicationcontrollers"], "true");
        let reconciled = with_missing_rules(&role(&["pods", "secrets"], "true"), &desired).unwrap();
        let resources = |index: usize| &reconciled["rules"][index]["resources"];
        assert_eq!(resources(0), &json!(["pods", "secrets"]));
        assert_eq!(resources(1), &json!(["pods", "replicationcontrollers"]));
        assert_eq!(with_missing_rules(&reconciled, &desired), None);
        assert_eq!(
            with_missing_rules(&role(&["pods"], "false"), &desired),
            None
        );
    }
}
