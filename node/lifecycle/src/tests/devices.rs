//! Devices of plugins: before anything else of a pod, and until its last process has ended.

use super::world::{World, pod};
use crate::devices::{Health, Ids, Ledger, Order, is_extended, wanted};
use crate::{PodRuntime, Report};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Container;
use serde_json::json;
use std::collections::BTreeMap;

const DONGLE: &str = "example.com/dongle";

fn asking(count: &str) -> World {
    World::new(pod(json!({"containers": [{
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
fn a_pod_waits_for_its_devices_and_gives_them_back() {
    let mut world = asking("1");
    assert_eq!(world.begun(), ["AllocateDevices"]);
    assert_eq!(
        world.begun(),
        Vec::<String>::new(),
        "they are asked for once"
    );
    world.report(Report::DevicesGiven(health(Health::Healthy)));
    assert_eq!(
        world.begun(),
        [
            "PrepareVolumes",
            "CreateSandbox",
            "EnsureImage app x IfNotPresent"
        ]
    );
    world.report(Report::VolumesReady);
    world.sandbox_ready("10.42.0.5");
    world.image_ready("app");
    world.step();
    world.started("app", 0);
    world.report(Report::DeviceHealth(health(Health::Unhealthy)));
    assert_eq!(world.begun(), Vec::<String>::new(), "it runs on");
    let statuses = world.status().container_statuses.unwrap();
    let told = statuses[0].allocated_resources_status.as_ref().unwrap();
    let device = &told[0].resources.as_ref().unwrap()[0];
    assert_eq!(
        (
            &*told[0].name,
            &*device.resource_id,
            device.health.as_deref()
        ),
        (DONGLE, "d1", Some("Unhealthy"))
    );
    world.delete(0);
    world.step();
    world.exited("app", 0, 137);
    assert_eq!(world.begun(), ["ReturnDevices", "RemoveSandbox"]);
}

#[test]
fn a_pod_that_cannot_have_its_devices_is_refused_in_the_kubelets_words() {
    let mut world = asking("1");
    world.step();
    let cause = "no healthy devices present; cannot allocate unhealthy devices example.com/dongle";
    world.report(Report::DevicesRefused(cause.to_owned()));
    world.step();
    assert_eq!(world.phase(), "Failed");
    let status = world.status();
    let message = format!("Allocate failed due to {cause}, which is unexpected");
    assert_eq!(status.reason.as_deref(), Some("UnexpectedAdmissionError"));
    assert_eq!(status.message, Some(format!("Pod was rejected: {message}")));
    assert_eq!(status.container_statuses, None);
    assert_eq!(
        world.told(),
        [format!("Warning UnexpectedAdmissionError {message}")]
    );
}

#[test]
fn devices_are_looked_at_again_after_a_restart() {
    let mut world = asking("1");
    world.step();
    // The agent ends before it is answered; what it had taken note of is the next one's to find.
    world.runtime.adopt(|_, _| false);
    assert_eq!(world.begun(), ["AllocateDevices"]);
    world.report(Report::DevicesGiven(health(Health::Healthy)));
    world.step();
    world.sandbox_ready("10.42.0.5");
    // The machine was started anew.
    world.report(Report::SandboxLost);
    assert_eq!(world.begun(), ["AllocateDevices"]);
    world.report(Report::DevicesRefused("gone".to_owned()));
    world.step();
    assert_eq!(world.phase(), "Failed");
}

#[test]
fn records_of_older_agents_have_no_devices() {
    let runtime: PodRuntime = serde_json::from_value(json!({"host_ip": "10.0.0.1"})).unwrap();
    assert!(runtime.device_health.is_empty());
}

#[test]
fn only_resources_of_somebodys_domain_are_plugins() {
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
    assert_eq!(wanted(&container), BTreeMap::from([(DONGLE.to_owned(), 2)]));
}

fn ledger(devices: &[(&str, bool)]) -> Ledger {
    let mut ledger = Ledger::default();
    let devices = devices
        .iter()
        .map(|(id, healthy)| ((*id).to_owned(), *healthy));
    ledger.list(DONGLE, devices.collect());
    ledger
}

fn order<'a>(uid: &'a str, container: &'a str, count: usize, left: &'a Ids) -> Order<'a> {
    Order {
        uid,
        container,
        resource: DONGLE,
        count,
        left,
    }
}

fn ids(list: &[&str]) -> Ids {
    list.iter().map(|id| (*id).to_owned()).collect()
}

#[test]
fn a_device_is_one_containers() {
    let mut ledger = ledger(&[("a", true), ("b", true), ("c", true), ("broken", false)]);
    assert_eq!(ledger.amounts()[DONGLE], (4, 3));
    let none = Ids::new();
    let preferred = ["broken".to_owned(), "c".to_owned()];
    let first = ledger.take(&order("p1", "app", 2, &none), &preferred);
    assert_eq!(first, Ok(ids(&["a", "c"])), "preferred, where it is free");
    let again = ledger.take(&order("p1", "app", 2, &none), &[]);
    assert_eq!(again, first, "it keeps what it has");
    let second = ledger.take(&order("p2", "app", 2, &none), &[]);
    assert_eq!(
        second.unwrap_err().to_string(),
        "requested number of devices unavailable for example.com/dongle. Requested: 2, Available: 1"
    );
    ledger.give_back("p1");
    let second = ledger.take(&order("p2", "app", 2, &none), &[]);
    assert_eq!(second, Ok(ids(&["a", "b"])));
}

#[test]
fn what_an_init_container_had_is_left_to_the_next() {
    let mut ledger = ledger(&[("a", true), ("b", true)]);
    let none = Ids::new();
    let left = ledger.take(&order("p", "init", 1, &none), &[]).unwrap();
    let app = ledger.take(&order("p", "app", 2, &left), &[]);
    assert_eq!(app, Ok(ids(&["a", "b"])));
}

#[test]
fn devices_follow_their_plugin() {
    let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
    let mut ledger = ledger(&[("a", true), ("b", true)]);
    let none = Ids::new();
    ledger.take(&order("p", "app", 1, &none), &[]).unwrap();
    assert_eq!(ledger.health("p")["app"][DONGLE]["a"], Health::Healthy);
    assert_eq!(ledger.holders(DONGLE), ["p"]);

    ledger.list(DONGLE, BTreeMap::from([("b".to_owned(), true)]));
    assert_eq!(ledger.health("p")["app"][DONGLE]["a"], Health::Unhealthy);
    assert_eq!(
        ledger
            .offer(&order("p", "app", 1, &none))
            .unwrap_err()
            .to_string(),
        "previously allocated devices are no longer healthy; cannot allocate unhealthy devices example.com/dongle"
    );

    ledger.lose(DONGLE, now);
    assert_eq!(ledger.amounts()[DONGLE], (1, 0));
    assert_eq!(ledger.health("p")["app"][DONGLE]["a"], Health::Unknown);
    assert_eq!(
        ledger
            .offer(&order("q", "app", 1, &none))
            .unwrap_err()
            .to_string(),
        "no healthy devices present; cannot allocate unhealthy devices example.com/dongle"
    );
    let later = |seconds| now + SignedDuration::from_secs(seconds);
    assert!(ledger.given_up(later(300)).is_empty());
    assert_eq!(ledger.given_up(later(301)), [DONGLE]);
    ledger.forget(DONGLE);
    assert!(ledger.manages(DONGLE), "a pod still has one");
    assert_eq!(
        ledger
            .offer(&order("q", "app", 1, &none))
            .unwrap_err()
            .to_string(),
        "cannot allocate unregistered device example.com/dongle"
    );
}

#[test]
fn a_pod_with_claims_has_not_ended_before_they_are_given_up() {
    let mut world = World::running(pod(json!({
        "restartPolicy": "Never",
        "resourceClaims": [{"name": "card", "resourceClaimName": "card"}],
        "containers": [{"name": "app", "image": "x"}]
    })));
    world.pod.status = Some(world.status());
    world.exited("app", 0, 0);
    world.step();
    world.report(Report::SandboxRemoved);
    assert_eq!(world.begun(), ["RemoveVolumes"]);
    assert_eq!(world.phase(), "Running");
    world.report(Report::VolumesRemoved);
    world.step();
    assert_eq!(world.phase(), "Succeeded");
}
