//! Pod: containers that run together on one node.

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::meta::{self, map_mut};
use trireme_model::mirror_pod;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::FieldFormats;

use crate::checks::{index_by, pod as validate, pod_status};
use crate::defaulting;
use crate::kinds::rules::{Grants, Rules};
use crate::printing::{Column, pod as table};
use crate::qos::quality_of_service;

pub(in crate::kinds) struct Pod;

/// Restores `observedGeneration` in a status and its conditions where an update omits it, as clients do that predate the
/// field (KEP-5067).
fn keep_observed_generations(new: &mut Value, old: &Value) {
    let keep = |new: &mut Value, old: &Value| {
        let is_omitted = new["observedGeneration"].as_i64().unwrap_or(0) == 0;
        if is_omitted && let Some(generation) = old.get("observedGeneration") {
            map_mut(new).insert("observedGeneration".to_owned(), generation.clone());
        }
    };
    keep(new, old);
    let old_conditions = index_by(&old["conditions"], "type");
    for condition in defaulting::each(new.as_object_mut(), "conditions") {
        if let Some(old_condition) = old_conditions.get(text(condition, "type")) {
            keep(condition, old_condition);
        }
    }
}

impl Rules for Pod {
    fn default(&self, object: &mut Value) {
        defaulting::pod::pod(object);
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, object: &Value) -> Option<Value> {
        let mut status = json!({"phase": "Pending", "qosClass": quality_of_service(object)});
        // kube-scheduler does not report gated pods, so the pods of a second scheduler get this condition only here.
        if !items(&object["spec"]["schedulingGates"]).is_empty() {
            status["conditions"] = json!([{
                "type": "PodScheduled",
                "status": "False",
                "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates",
                "lastTransitionTime": meta::creation_timestamp(object),
            }]);
        }
        Some(status)
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        defaulting::pod_resources::keep_stored(new, old);
    }

    /// Adjusts an update of a pod's status. If the update omits `qosClass`, the stored value is kept. If `podIP` and
    /// `podIPs` disagree, `podIP` takes precedence, because older clients set only that field. A missing `podIP` is
    /// taken from `podIPs`.
    fn prepare_status(&self, new: &mut Value, old: &Value) {
        let address = text(&new["status"], "podIP");
        let first = &new["status"]["podIPs"][0];
        if !address.is_empty() && first["ip"] != address {
            new["status"]["podIPs"] = json!([{"ip": address}]);
        } else if address.is_empty() && first["ip"].is_string() {
            let primary = first["ip"].clone();
            new["status"]["podIP"] = primary;
        }
        if new["status"].get("qosClass").is_none() {
            let class = old
                .get("status")
                .and_then(|status| status.get("qosClass"))
                .cloned();
            map_mut(&mut new["status"]).insert(
                "qosClass".to_owned(),
                class.unwrap_or_else(|| quality_of_service(old).into()),
            );
        }
        keep_observed_generations(&mut new["status"], &old["status"]);
    }

    fn field_formats(&self) -> FieldFormats {
        pod_status::FIELD_FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        validate::spec(&object["spec"], "spec", errors);
    }

    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        if !items(&object["spec"]["ephemeralContainers"]).is_empty() {
            errors.push(FieldError::forbidden(
                "spec.ephemeralContainers",
                "cannot be set on create",
            ));
        }
        let spec = &object["spec"];
        if !text(spec, "nodeName").is_empty() && !items(&spec["schedulingGates"]).is_empty() {
            errors.push(FieldError::forbidden(
                "spec.nodeName",
                "cannot be set until all schedulingGates have been cleared",
            ));
        }
        mirror_pod::check_create(object, errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        validate::update(new, old, errors);
        mirror_pod::check_update(new, old, errors);
    }

    fn validate_status(&self, new: &Value, old: &Value, errors: &mut Errors) {
        pod_status::update(new, old, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Ready", "Ready containers out of all containers."),
            Column::text("Status", "The aggregate status of the pod's containers."),
            Column::text(
                "Restarts",
                "The number of container restarts and the time since the last one.",
            ),
            Column::AGE,
            Column::wide("IP", "The IP address of the pod."),
            Column::wide("Node", "The node on which the pod runs."),
            Column::wide(
                "Nominated Node",
                "The node on which the pod waits for preemption to free resources.",
            ),
            Column::wide(
                "Readiness Gates",
                "Satisfied readiness gates out of all readiness gates.",
            ),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        table::cells(object, now)
    }

    fn row_conditions(&self, object: &Value) -> Option<Value> {
        table::row_conditions(object)
    }

    fn empty_object(&self) -> Value {
        json!({"metadata": {}, "spec": {"containers": []}, "status": {}})
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["pods", "pods/log", "pods/status"],
            edit_reads: &["pods/attach", "pods/exec", "pods/portforward", "pods/proxy"],
            edit: &[
                "pods",
                "pods/attach",
                "pods/exec",
                "pods/portforward",
                "pods/proxy",
            ],
            edit_creates: &["pods/eviction"],
            ..Grants::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_ip_defaults_to_the_first_of_pod_ips() {
        let old = json!({"status": {"qosClass": "BestEffort"}});
        let mut new = json!({"status": {"podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]}});
        Pod.prepare_status(&mut new, &old);
        assert_eq!(new["status"]["podIP"], "10.0.0.1");
    }
}
