//! Tests of the pod status: conditions, IP addresses, the QoS class and exit reasons.

use super::harness::{Harness, pod};
use crate::{Report, eviction, qos};
use serde_json::json;

#[test]
fn transition_times_change_only_with_condition_status() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    let first = harness.status();
    harness.advance_s(100);
    harness.step();
    assert_eq!(
        harness.status(),
        first,
        "the status must not change when nothing happens"
    );
}

#[test]
fn both_addresses_are_reported() {
    let mut harness = Harness::new(pod(
        json!({"containers": [{"name": "app", "image": "nginx"}]}),
    ));
    harness.runtime.second_host_ip = Some("fd00::2".to_owned());
    harness.step();
    harness.report(Report::SandboxReady {
        ip: "10.42.0.5".to_owned(),
        second_ip: Some("fd42::5".to_owned()),
    });
    harness.step();

    let status = harness.status();
    assert_eq!(status.pod_ip.as_deref(), Some("10.42.0.5"));
    assert_eq!(status.host_ip.as_deref(), Some("192.168.1.2"));
    let pod_ips: Vec<String> = status
        .pod_ips
        .unwrap()
        .into_iter()
        .map(|entry| entry.ip)
        .collect();
    let host_ips: Vec<String> = status
        .host_ips
        .unwrap()
        .into_iter()
        .map(|entry| entry.ip)
        .collect();
    assert_eq!(pod_ips, ["10.42.0.5", "fd42::5"]);
    assert_eq!(host_ips, ["192.168.1.2", "fd00::2"]);

    // A sandbox that was created without IPv6 has only one address.
    harness.sandbox_ready("10.42.0.6");
    harness.step();
    assert_eq!(harness.status().pod_ips.unwrap().len(), 1);
}

#[test]
fn computes_qos_class() {
    let of = |resources: serde_json::Value| {
        qos::class(&pod(
            json!({"containers": [{"name": "a", "resources": resources}]}),
        ))
    };
    assert_eq!(of(json!({})), "BestEffort");
    assert_eq!(
        of(json!({"limits": {"cpu": "1", "memory": "1Gi"}})),
        "Guaranteed"
    );
    assert_eq!(
        of(
            json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}})
        ),
        "Guaranteed"
    );
    assert_eq!(of(json!({"requests": {"cpu": "1"}})), "Burstable");
    assert_eq!(of(json!({"limits": {"memory": "1Gi"}})), "Burstable");
}

#[test]
fn keeps_qos_class_from_api_server() {
    let mut api_pod = pod(json!({"containers": [{
        "name": "app", "image": "x", "imagePullPolicy": "IfNotPresent",
        "resources": {"requests": {"cpu": "100m"}}
    }]}));
    api_pod.status.get_or_insert_default().qos_class = Some("BestEffort".to_owned());
    let status = Harness::running(api_pod).status();
    assert_eq!(status.qos_class.as_deref(), Some("BestEffort"));
}

#[test]
fn oom_kill_is_reported() {
    let mut harness = Harness::running(pod(json!({
        "restartPolicy": "Never",
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.report(Report::Exited {
        container: "app".to_owned(),
        attempt: 0,
        exit_code: 137,
        signal: Some(9),
        oom_killed: true,
        message: "last words".to_owned(),
        at: harness.now,
    });
    harness.step();
    let status = harness.status();
    let terminated = status.container_statuses.unwrap()[0]
        .state
        .clone()
        .unwrap()
        .terminated
        .unwrap();
    assert_eq!(terminated.reason.as_deref(), Some("OOMKilled"));
    assert_eq!(terminated.message.as_deref(), Some("last words"));
    assert_eq!(terminated.exit_code, 137);
    assert!(!harness.actions().iter().any(|a| a.starts_with("Start")));
}

#[test]
fn node_shutdown_is_a_disruption() {
    let mut harness = Harness::running(pod(json!({"containers": [{"name": "app", "image": "x"}]})));
    assert_eq!(harness.condition("DisruptionTarget"), "");

    harness.report(Report::Evicted(eviction::node_shutdown()));
    harness.step();
    assert_eq!(
        harness.condition("DisruptionTarget"),
        "True TerminationByKubelet"
    );
}
