//! Tests of the defaults and validation of status updates.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_rules::{defaults, strategy, validate};

/// Replaces the status of `old`. Returns the status that would be stored, and the paths of the invalid fields.
fn update_status(kind: &Kind, mut old: Value, status: Value) -> (Value, Vec<String>) {
    old["metadata"] = json!({"name": "a", "resourceVersion": "1"});
    if kind.is_namespaced() {
        old["metadata"]["namespace"] = json!("default");
    }
    let mut new = old.clone();
    new["status"] = status;
    defaults::apply(kind, &mut new);
    strategy::prepare_status_update(kind, &mut new, &old);
    let errors = validate::status_update(kind, &new, &old);
    (
        new["status"].take(),
        errors.into_iter().map(|error| error.field).collect(),
    )
}

#[test]
fn pod_keeps_observed_generations_that_a_client_omits() {
    let old = json!({"status": {"observedGeneration": 2, "conditions": [
        {"type": "Ready", "status": "True", "observedGeneration": 2},
        {"type": "Initialized", "status": "True", "observedGeneration": 1}]}});
    let conditions = json!([
        {"type": "Initialized", "status": "True", "observedGeneration": 3},
        {"type": "Ready", "status": "False"},
        {"type": "DisruptionTarget", "status": "True"}]);
    let (status, _) = update_status(kinds::POD, old, json!({"conditions": conditions}));
    assert_eq!(status["observedGeneration"], 2);
    let generations =
        [0, 1, 2].map(|index| status["conditions"][index]["observedGeneration"].as_i64());
    assert_eq!(generations, [Some(3), Some(2), None]);
}

#[test]
fn pod_has_one_ip_per_family() {
    let (status, errors) = update_status(kinds::POD, json!({}), json!({"podIP": "10.0.0.1"}));
    assert_eq!(status["podIPs"], json!([{"ip": "10.0.0.1"}]));
    assert_eq!(errors, [""; 0]);

    let with_second =
        |ip: &str| json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}, {"ip": ip}]});
    assert_eq!(
        update_status(kinds::POD, json!({}), with_second("fd00::1")).1,
        [""; 0]
    );
    assert_eq!(
        update_status(kinds::POD, json!({}), with_second("10.0.0.2")).1,
        ["status.podIPs"]
    );
}

#[test]
fn load_balancer_ip_mode_defaults_to_vip() {
    let old = json!({"spec": {"type": "LoadBalancer"}});
    let ingress = json!([{"ip": "10.0.0.1"}, {"hostname": "a.example.com"}]);
    let (status, _) = update_status(
        kinds::SERVICE,
        old,
        json!({"loadBalancer": {"ingress": ingress}}),
    );
    let expected = json!([{"ip": "10.0.0.1", "ipMode": "VIP"}, {"hostname": "a.example.com"}]);
    assert_eq!(status["loadBalancer"]["ingress"], expected);
}

#[test]
fn phases_have_defaults() {
    assert_eq!(
        update_status(kinds::NAMESPACE, json!({}), json!({})).0["phase"],
        "Active"
    );
    assert_eq!(
        update_status(kinds::PERSISTENT_VOLUME, json!({}), json!({})).0["phase"],
        "Pending"
    );
}

#[test]
fn job_records_a_pod_once_and_only_until_it_finishes() {
    let twice = json!({"uncountedTerminatedPods": {"succeeded": ["a"], "failed": ["a"]}});
    let (_, errors) = update_status(kinds::JOB, json!({}), twice);
    assert_eq!(errors, ["status.uncountedTerminatedPods.failed[0]"]);

    let finished = json!({"startTime": "2026-01-01T00:00:00Z", "uncountedTerminatedPods": {"failed": ["a"]},
        "conditions": [{"type": "FailureTarget", "status": "True"}, {"type": "Failed", "status": "True"}]});
    let (_, errors) = update_status(kinds::JOB, json!({}), finished);
    assert_eq!(errors, ["status.uncountedTerminatedPods"]);
}

#[test]
fn storage_is_the_only_built_in_resource_of_a_claim() {
    for (name, error_count) in [("storage", 0), ("example.com/iops", 0), ("cpu", 2)] {
        let status = json!({"allocatedResourceStatuses": {name: "NodeResizePending"}, "allocatedResources": {name: "1"}});
        let (_, fields) = update_status(kinds::PERSISTENT_VOLUME_CLAIM, json!({}), status);
        assert_eq!(fields.len(), error_count, "{name}");
    }
}

#[test]
fn conditions_of_an_admission_policy_are_validated() {
    let condition = json!({"type": "A", "status": "True", "reason": "*", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let status = json!({"conditions": [condition]});
    let (_, fields) = update_status(kinds::VALIDATING_ADMISSION_POLICY, json!({}), status);
    assert_eq!(fields, ["status.conditions[0].reason"]);
}

#[test]
fn error_code_of_an_attachment_is_not_negative() {
    let status = json!({"attachError": {"errorCode": -1}, "detachError": {"errorCode": 0}});
    let (_, fields) = update_status(kinds::VOLUME_ATTACHMENT, json!({}), status);
    assert_eq!(fields, ["status.attachError.errorCode"]);
}

#[test]
fn terminating_replicas_are_not_negative() {
    let (_, fields) = update_status(
        kinds::DEPLOYMENT,
        json!({}),
        json!({"terminatingReplicas": -1}),
    );
    assert_eq!(fields, ["status.terminatingReplicas"]);
}
