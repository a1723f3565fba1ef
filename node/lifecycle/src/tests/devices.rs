//! Tests of device plugin allocation. Devices are allocated before all other pod setup and are held until the last
//! container exits.

use super::harness::{Harness, pod};
use crate::devices::{DeviceIds, DeviceRequest, Health, Ledger, is_extended, requested};
use crate::{PodRuntime, Report};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Container;
use serde_json::json;
use std::collections::BTreeMap;

const DONGLE: &str = "example.com/dongle";

fn requesting(count: &str) -> Harness {
    Harness::new(pod(json!({"containers": [{
        "name": "app", "image": "x", "imagePullPolicy": "IfNotPresent",
        "resources": {"limits": {DONGLE: count, "cpu": "1"}}
    }]})))
}

fn health(health: Health) -> crate::devices::DeviceHealth {
    let devices = BTreeMap::from([("d1".to_owned(), health)]);
    let resources = BTreeMap::from([(DONGLE.to_owned(), devices)]);
    BTreeMap::from([("app".to_owned(), resources)])
}

#[test]
fn pod_waits_for_devices_and_releases_them() {
    let mut harness = requesting("1");
    assert_eq!(harness.actions(), ["AllocateDevices"]);
    assert_eq!(
        harness.actions(),
        Vec::<String>::new(),
        "devices must be allocated only once"
    );
    harness.report(Report::DevicesAllocated(health(Health::Healthy)));
    assert_eq!(
        harness.actions(),
        [
            "PrepareVolumes",
            "CreateSandbox",
            "EnsureImage app x IfNotPresent"
        ]
    );
    harness.report(Report::VolumesReady);
    harness.sandbox_ready("10.42.0.5");
    harness.image_ready("app");
    harness.step();
    harness.started("app", 0);
    harness.report(Report::DeviceHealth(health(Health::Unhealthy)));
    assert_eq!(
        harness.actions(),
        Vec::<String>::new(),
        "the pod must keep running"
    );

    let statuses = harness.status().container_statuses.unwrap();
    let reported = statuses[0].allocated_resources_status.as_ref().unwrap();
    let device = &reported[0].resources.as_ref().unwrap()[0];
    assert_eq!(
        (
            &*reported[0].name,
            &*device.resource_id,
            device.health.as_deref()
        ),
        (DONGLE, "d1", Some("Unhealthy"))
    );
    harness.delete(0);
    harness.step();
    harness.exited("app", 0, 137);
    assert_eq!(harness.actions(), ["ReleaseDevices", "RemoveSandbox"]);
}

#[test]
fn failed_allocation_rejects_pod_with_kubelet_message() {
    let mut harness = requesting("1");
    harness.step();
    let cause = "no healthy devices present; cannot allocate unhealthy devices example.com/dongle";
    harness.report(Report::DeviceAllocationFailed(cause.to_owned()));
    harness.step();
    assert_eq!(harness.phase(), "Failed");
    let status = harness.status();
    let message = format!("Allocate failed due to {cause}, which is unexpected");
    assert_eq!(status.reason.as_deref(), Some("UnexpectedAdmissionError"));
    assert_eq!(status.message, Some(format!("Pod was rejected: {message}")));
    assert_eq!(status.container_statuses, None);
    assert_eq!(
        harness.events(),
        [format!("Warning UnexpectedAdmissionError {message}")]
    );
}

#[test]
fn devices_are_reallocated_after_restart() {
    let mut harness = requesting("1");
    harness.step();
    // The agent restarts before the allocation is reported, so the new agent repeats the allocation.
    harness.runtime.adopt(|_, _| false);
    assert_eq!(harness.actions(), ["AllocateDevices"]);
    harness.report(Report::DevicesAllocated(health(Health::Healthy)));
    harness.step();
    harness.sandbox_ready("10.42.0.5");
    // Simulate a reboot by reporting the pod's sandbox as lost. The pod's devices must then be allocated again.
    harness.report(Report::SandboxLost);
    assert_eq!(harness.actions(), ["AllocateDevices"]);
    harness.report(Report::DeviceAllocationFailed("gone".to_owned()));
    harness.step();
    assert_eq!(harness.phase(), "Failed");
}

#[test]
fn old_checkpoints_load_without_devices() {
    let runtime: PodRuntime = serde_json::from_value(json!({"host_ip": "10.0.0.1"})).unwrap();
    assert!(runtime.device_health.is_empty());
}

#[test]
fn only_extended_resources_use_plugins() {
    for (name, extended) in [
        (DONGLE, true),
        ("cpu", false),
        ("hugepages-2Mi", false),
        ("kubernetes.io/x", false),
        ("requests.example.com/dongle", false),
        ("example.com/", false),
        ("example.com/two words", false),
    ] {
        assert_eq!(is_extended(name), extended, "{name}");
    }
    let container: Container = serde_json::from_value(json!({"name": "a", "resources": {
        "limits": {DONGLE: "2", "example.com/none": "0", "memory": "1Gi"}}}))
    .unwrap();
    assert_eq!(
        requested(&container),
        BTreeMap::from([(DONGLE.to_owned(), 2)])
    );
}

fn ledger(devices: &[(&str, bool)]) -> Ledger {
    let mut ledger = Ledger::default();
    let devices = devices
        .iter()
        .map(|(id, healthy)| ((*id).to_owned(), *healthy));
    ledger.update_devices(DONGLE, devices.collect());
    ledger
}

fn request<'a>(
    uid: &'a str,
    container: &'a str,
    count: usize,
    reusable: &'a DeviceIds,
) -> DeviceRequest<'a> {
    DeviceRequest {
        uid,
        container,
        resource: DONGLE,
        count,
        reusable,
    }
}

fn ids(list: &[&str]) -> DeviceIds {
    list.iter().map(|id| (*id).to_owned()).collect()
}

#[test]
fn device_allocation_is_exclusive() {
    let mut ledger = ledger(&[("a", true), ("b", true), ("c", true), ("broken", false)]);
    assert_eq!(ledger.counts()[DONGLE], (4, 3));
    let none = DeviceIds::new();
    let preferred = ["broken".to_owned(), "c".to_owned()];
    let first = ledger.allocate(&request("p1", "app", 2, &none), &preferred);
    assert_eq!(
        first,
        Ok(ids(&["a", "c"])),
        "a preferred device is chosen if it is free"
    );
    let again = ledger.allocate(&request("p1", "app", 2, &none), &[]);
    assert_eq!(again, first, "a repeated request returns the same devices");
    let second = ledger.allocate(&request("p2", "app", 2, &none), &[]);
    assert_eq!(
        second.unwrap_err().to_string(),
        "requested number of devices unavailable for example.com/dongle. Requested: 2, Available: 1"
    );
    ledger.release("p1");
    let second = ledger.allocate(&request("p2", "app", 2, &none), &[]);
    assert_eq!(second, Ok(ids(&["a", "b"])));
}

#[test]
fn init_container_devices_are_reused() {
    let mut ledger = ledger(&[("a", true), ("b", true)]);
    let none = DeviceIds::new();
    let reusable = ledger
        .allocate(&request("p", "init", 1, &none), &[])
        .unwrap();
    let app = ledger.allocate(&request("p", "app", 2, &reusable), &[]);
    assert_eq!(app, Ok(ids(&["a", "b"])));
}

#[test]
fn device_health_follows_plugin_state() {
    let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
    let mut ledger = ledger(&[("a", true), ("b", true)]);
    let none = DeviceIds::new();
    ledger
        .allocate(&request("p", "app", 1, &none), &[])
        .unwrap();
    assert_eq!(ledger.health("p")["app"][DONGLE]["a"], Health::Healthy);
    assert_eq!(ledger.holders(DONGLE), ["p"]);

    ledger.update_devices(DONGLE, BTreeMap::from([("b".to_owned(), true)]));
    assert_eq!(ledger.health("p")["app"][DONGLE]["a"], Health::Unhealthy);
    assert_eq!(
        ledger
            .offer(&request("p", "app", 1, &none))
            .unwrap_err()
            .to_string(),
        "previously allocated devices are no longer healthy; cannot allocate unhealthy devices example.com/dongle"
    );

    ledger.disconnect(DONGLE, now);
    assert_eq!(ledger.counts()[DONGLE], (1, 0));
    assert_eq!(ledger.health("p")["app"][DONGLE]["a"], Health::Unknown);
    assert_eq!(
        ledger
            .offer(&request("q", "app", 1, &none))
            .unwrap_err()
            .to_string(),
        "no healthy devices present; cannot allocate unhealthy devices example.com/dongle"
    );
    let later = |seconds| now + SignedDuration::from_secs(seconds);
    assert!(ledger.expired(later(300)).is_empty());
    assert_eq!(ledger.expired(later(301)), [DONGLE]);
    ledger.remove(DONGLE);
    assert!(ledger.manages(DONGLE), "a pod still has a device");
    assert_eq!(
        ledger
            .offer(&request("q", "app", 1, &none))
            .unwrap_err()
            .to_string(),
        "cannot allocate unregistered device example.com/dongle"
    );
}

#[test]
fn terminal_phase_waits_for_claim_release() {
    let mut harness = Harness::running(pod(json!({
        "restartPolicy": "Never",
        "resourceClaims": [{"name": "card", "resourceClaimName": "card"}],
        "containers": [{"name": "app", "image": "x"}]
    })));
    harness.pod.status = Some(harness.status());
    harness.exited("app", 0, 0);
    harness.step();
    harness.report(Report::SandboxRemoved);
    assert_eq!(harness.actions(), ["RemoveVolumes"]);
    assert_eq!(harness.phase(), "Running");
    harness.report(Report::VolumesRemoved);
    harness.step();
    assert_eq!(harness.phase(), "Succeeded");
}
