//! What the parts of a status say of each other: each fault is refused by its field, unless it was stored already.

use serde_json::{Value, json};

use super::{ephemeral_containers_update, status_update};
use crate::kinds::{JOB, Kind, NAMESPACE, POD, STATEFUL_SET};

fn judged(kind: &Kind, spec: Value, cases: &[(Value, &str)]) {
    let with = |status: &Value| json!({"metadata": {"name": "a"}, "spec": spec, "status": status});
    for (status, wanted) in cases {
        let faults = status_update(kind, &with(status), &with(&json!({})));
        let fields: Vec<&str> = faults.iter().map(|it| it.field.as_str()).collect();
        assert_eq!(fields.join(" "), *wanted, "{status}");
        let mut changed = status.clone();
        changed["message"] = "later".into();
        assert_eq!(status_update(kind, &with(&changed), &with(status)), []);
    }
}

#[test]
fn a_job_ends_in_order() {
    let time = "2026-01-01T00:00:00Z";
    let holds = |types: &[&str]| -> Vec<Value> {
        let one = |name| json!({"type": name, "status": "True"});
        types.iter().map(one).collect()
    };
    let (complete, failed) = (
        holds(&["SuccessCriteriaMet", "Complete"]),
        holds(&["FailureTarget", "Failed"]),
    );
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
            json!({"conditions": holds(&["Failed"]), "startTime": time}),
            "status.conditions",
        ),
    ];
    judged(
        JOB,
        json!({"completionMode": "Indexed", "completions": 5}),
        &cases,
    );
}

#[test]
fn a_pod_names_one_host_and_its_own_claims() {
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
    ];
    judged(POD, json!({"resourceClaims": [{"name": "gpu"}]}), &cases);
}

#[test]
fn counts_and_phases_fit() {
    let counts = json!({"replicas": 1, "currentReplicas": 2});
    judged(
        STATEFUL_SET,
        json!({}),
        &[(counts, "status.currentReplicas")],
    );
    let phases = [
        (json!({"phase": "Active"}), ""),
        (json!({"phase": "Terminating"}), "status.Phase"),
    ];
    judged(NAMESPACE, json!({}), &phases);
}

#[test]
fn a_pod_that_was_stored_with_a_fault_can_be_looked_into() {
    let pod = |visitors: Value| {
        let spec = json!({"preemptionPolicy": "", "containers": [{"name": "a", "image": "a:1"}], "ephemeralContainers": visitors});
        let mut pod = json!({"metadata": {"name": "a"}, "spec": spec});
        crate::defaults::apply(POD, &mut pod);
        pod
    };
    let faults = |name: &str| {
        let visited = pod(json!([{"name": name, "image": "a:1"}]));
        ephemeral_containers_update(&visited, &pod(json!([]))).len()
    };
    assert_eq!([faults("look"), faults("Look")], [0, 1]);
}
