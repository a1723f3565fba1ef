//! Tests for status validation that involves several fields. They check that each error names the field that causes it.
//! They also check that an update is not rejected for an error that the stored object already has.

use serde_json::{Value, json};
use trireme_model::kinds::ENDPOINTS;
use trireme_model::kinds::{JOB, Kind, NAMESPACE, POD, STATEFUL_SET};

use super::update;
use super::{ephemeral_containers_update, status_update};

fn assert_status_errors(kind: &Kind, spec: Value, cases: &[(Value, &str)]) {
    let with = |status: &Value| json!({"metadata": {"name": "a"}, "spec": spec, "status": status});
    for (status, expected) in cases {
        let errors = status_update(kind, &with(status), &with(&json!({})));
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields.join(" "), *expected, "{status}");
        let mut changed = status.clone();
        changed["message"] = "later".into();
        assert_eq!(status_update(kind, &with(&changed), &with(status)), []);
    }
}

#[test]
fn job_status_must_be_consistent() {
    let time = "2026-01-01T00:00:00Z";
    let true_conditions = |types: &[&str]| -> Vec<Value> {
        let one = |name| json!({"type": name, "status": "True"});
        types.iter().map(one).collect()
    };
    let complete = true_conditions(&["SuccessCriteriaMet", "Complete"]);
    let failed = true_conditions(&["FailureTarget", "Failed"]);
    let cases = [
        (
            json!({"active": 2, "ready": 2, "completedIndexes": "0,2-4"}),
            "",
        ),
        (json!({"ready": 1}), "status.ready"),
        (json!({"completedIndexes": "5"}), "status.completedIndexes"),
        (
            json!({"conditions": complete, "startTime": time, "completionTime": time}),
            "",
        ),
        (
            json!({"conditions": complete}),
            "status.completionTime status.startTime",
        ),
        (json!({"completionTime": time}), "status.completionTime"),
        (
            json!({"conditions": failed, "startTime": time, "active": 1}),
            "status.active",
        ),
        (
            json!({"conditions": true_conditions(&["Failed"]), "startTime": time}),
            "status.conditions",
        ),
    ];
    assert_status_errors(
        JOB,
        json!({"completionMode": "Indexed", "completions": 5}),
        &cases,
    );
}

#[test]
fn pod_host_ips_and_claim_statuses_must_match() {
    let cases = [
        (json!({"hostIP": "10.0.0.1"}), ""),
        (
            json!({"hostIP": "10.0.0.1", "hostIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]}),
            "",
        ),
        (
            json!({"hostIP": "10.0.0.1", "hostIPs": [{"ip": "10.0.0.2"}]}),
            "status.hostIPs[0].ip",
        ),
        (
            json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "a"}]}),
            "",
        ),
        (
            json!({"resourceClaimStatuses": [{"name": "other"}]}),
            "status.resourceClaimStatuses[0].name",
        ),
        (
            json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "-"}]}),
            "status.resourceClaimStatuses[0].resourceClaimName",
        ),
    ];
    assert_status_errors(POD, json!({"resourceClaims": [{"name": "gpu"}]}), &cases);
}

#[test]
fn replica_counts_and_namespace_phase_must_be_consistent() {
    let counts = json!({"replicas": 1, "currentReplicas": 2});
    assert_status_errors(
        STATEFUL_SET,
        json!({}),
        &[(counts, "status.currentReplicas")],
    );
    let phases = [
        (json!({"phase": "Active"}), ""),
        (json!({"phase": "Terminating"}), "status.Phase"),
    ];
    assert_status_errors(NAMESPACE, json!({}), &phases);
}

#[test]
fn ephemeral_containers_can_be_added_to_an_invalid_stored_pod() {
    let pod = |ephemeral: Value| {
        let spec = json!({"preemptionPolicy": "", "containers": [{"name": "a", "image": "a:1"}], "ephemeralContainers": ephemeral});
        let mut pod = json!({"metadata": {"name": "a"}, "spec": spec});
        crate::defaults::apply(POD, &mut pod);
        pod
    };
    let errors = |name: &str| {
        let updated = pod(json!([{"name": name, "image": "a:1"}]));
        ephemeral_containers_update(&updated, &pod(json!([]))).len()
    };
    assert_eq!([errors("look"), errors("Look")], [0, 1]);
}

#[test]
fn existing_errors_are_ratcheted_and_new_ones_rejected() {
    let endpoints = |hostname: &str, label: &str| {
        json!({"metadata": {"name": "a", "namespace": "b", "labels": {"c": label}},
                "subsets": [{"addresses": [{"ip": "10.0.0.1", "hostname": hostname}]}]})
    };
    let problems = |new, old| update(ENDPOINTS, &new, &old).len();
    assert_eq!(problems(endpoints("A", "new"), endpoints("A", "old")), 0);
    assert_eq!(problems(endpoints("B", "old"), endpoints("A", "old")), 1);
    assert_eq!(problems(endpoints("A", "old"), endpoints("a", "old")), 1);
}

#[test]
fn status_field_formats_are_checked() {
    let at = |address: &str| json!({"metadata": {"name": "a", "namespace": "b"}, "status": {"podIP": address}});
    let problems = status_update(POD, &at("10.0.0"), &at("10.0.0.1"));
    let fields: Vec<&str> = problems.iter().map(|error| error.field.as_str()).collect();
    assert_eq!(fields, ["status.podIP"]);
    assert_eq!(status_update(POD, &at("10.0.0"), &at("10.0.0")), []);
}

#[test]
fn host_network_port_mismatch_names_the_host_port() {
    let ports = json!([{"containerPort": 80, "hostPort": 8080}]);
    let mut pod = json!({
        "metadata": {"name": "a", "namespace": "default"},
        "spec": {"hostNetwork": true, "containers": [{"name": "a", "image": "a:1", "ports": ports}]},
    });
    crate::defaults::apply(POD, &mut pod);
    let errors = crate::validate::create(POD, &pod);
    assert_eq!(errors[0].field, "spec.containers[0].ports[0].hostPort");
}
