//! Tests for quota usage calculation.

use serde_json::json;

use super::*;

fn used(kind: &Kind, object: Value) -> BTreeMap<String, String> {
    let now = "2026-01-01T00:00:00Z".parse().unwrap();
    let amounts = Subject::read(kind, &object, |subject| usage(kind, subject, now)).unwrap();
    let text = |(name, amount): (String, Quantity)| (name, amount.to_string());
    amounts.into_iter().map(text).collect()
}

fn expected(list: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(name, amount): &(&str, &str)| ((*name).to_owned(), (*amount).to_owned());
    list.iter().map(owned).collect()
}

fn container(name: &str, cpu: &str) -> Value {
    json!({"name": name, "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": "1"}}})
}

#[test]
fn pod_usage_is_its_peak_requirement() {
    let mut sidecar = container("sidecar", "100m");
    sidecar["restartPolicy"] = "Always".into();
    let pod = json!({"metadata": {}, "spec": {
        "initContainers": [sidecar, container("prepare", "900m")],
        "containers": [container("a", "300m"), container("b", "200m")]}});
    let amounts = [
        ("count/pods", "1"),
        ("cpu", "1"),
        ("limits.cpu", "3"),
        ("pods", "1"),
        ("requests.cpu", "1"),
    ];
    assert_eq!(used(kinds::POD, pod.clone()), expected(&amounts));
    // A terminated pod still counts as an object.
    let mut terminated = pod.clone();
    terminated["status"] = json!({"phase": "Succeeded"});
    assert_eq!(used(kinds::POD, terminated), expected(&amounts[..1]));
    let mut stuck = pod;
    stuck["metadata"] =
        json!({"deletionTimestamp": "2025-12-31T23:00:00Z", "deletionGracePeriodSeconds": 30});
    assert_eq!(used(kinds::POD, stuck), expected(&amounts[..1]));
}

#[test]
fn services_and_claims_are_counted_by_type_and_class() {
    let service = json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80}, {"port": 443}]}});
    let amounts = [
        ("count/services", "1"),
        ("services", "1"),
        ("services.loadbalancers", "1"),
        ("services.nodeports", "2"),
    ];
    assert_eq!(used(kinds::SERVICE, service), expected(&amounts));
    let claim = json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "2Gi"}}}});
    let amounts = [
        ("count/persistentvolumeclaims", "1"),
        (
            "fast.storageclass.storage.k8s.io/persistentvolumeclaims",
            "1",
        ),
        ("fast.storageclass.storage.k8s.io/requests.storage", "2Gi"),
        ("persistentvolumeclaims", "1"),
        ("requests.storage", "2Gi"),
    ];
    assert_eq!(
        used(kinds::PERSISTENT_VOLUME_CLAIM, claim),
        expected(&amounts)
    );
}

#[test]
fn usage_is_charged_to_the_objects_kind() {
    let service = json!({"spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    let claim =
        json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "1"}}}});
    let pod = json!({"spec": {"containers": [{"name": "a", "resources": {
        "requests": {"cpu": "1", "hugepages-2Mi": "2Mi", "example.com/gpu": "1", "ephemeral-storage": "1Gi"},
        "limits": {"memory": "1"}}}]}});
    for (kind, object) in [
        (kinds::SERVICE, service),
        (kinds::PERSISTENT_VOLUME_CLAIM, claim),
        (kinds::POD, pod),
        (kinds::SECRET, json!({})),
    ] {
        for name in used(kind, object).keys() {
            assert!(charges(kind, name), "{kind:?} {name}");
            assert!(!charges(kinds::DEPLOYMENT, name), "{name}");
        }
    }
    assert!(charges(kinds::DEPLOYMENT, "count/deployments.apps"));
}

#[test]
fn scopes_select_pods() {
    let pod = |spec: Value| Pod::read(json!({"spec": spec})).unwrap();
    let quota = |spec: Value| serde_json::from_value::<ResourceQuotaSpec>(spec).unwrap();
    let plain = pod(json!({"containers": [{"name": "a"}]}));
    let gold = pod(
        json!({"priorityClassName": "gold", "activeDeadlineSeconds": 5,
        "containers": [{"name": "a", "resources": {"limits": {"cpu": "1"}}}]}),
    );
    let class = |operator: &str, values: &[&str]| {
        quota(json!({"scopeSelector": {"matchExpressions": [
            {"scopeName": "PriorityClass", "operator": operator, "values": values}]}}))
    };
    for (quota, of_plain, of_gold) in [
        (quota(json!({})), true, true),
        (quota(json!({"scopes": ["BestEffort"]})), true, false),
        (
            quota(json!({"scopes": ["NotBestEffort", "Terminating"]})),
            false,
            true,
        ),
        (class("In", &["gold"]), false, true),
        (class("NotIn", &["gold"]), true, false),
        (class("Exists", &[]), false, true),
        (class("DoesNotExist", &[]), true, false),
    ] {
        assert_eq!(selects(&quota, Subject::Pod(&plain)), of_plain, "{quota:?}");
        assert_eq!(selects(&quota, Subject::Pod(&gold)), of_gold, "{quota:?}");
        let is_unscoped = quota == ResourceQuotaSpec::default();
        assert_eq!(selects(&quota, Subject::Other), is_unscoped);
    }
}

#[test]
fn a_claim_is_in_the_scope_of_its_old_and_its_new_attributes_class() {
    let claim = json!({
        "metadata": {},
        "spec": {"volumeAttributesClassName": "fast"},
        "status": {"currentVolumeAttributesClassName": "slow"},
    });
    let claim = PersistentVolumeClaim::read(claim).unwrap();
    for (class, expected) in [("fast", true), ("slow", true), ("other", false)] {
        let requirement =
            json!({"scopeName": "VolumeAttributesClass", "operator": "In", "values": [class]});
        let quota =
            json!({"metadata": {}, "spec": {"scopeSelector": {"matchExpressions": [requirement]}}});
        let spec = Quota::read(quota).unwrap().spec.unwrap();
        assert_eq!(selects(&spec, Subject::Claim(&claim)), expected, "{class}");
        assert!(!selects(
            &spec,
            Subject::Claim(&PersistentVolumeClaim::default())
        ));
    }
}

#[test]
fn containers_must_specify_constrained_resources() {
    let pod =
        Pod::read(json!({"spec": {"containers": [container("a", "1"), {"name": "b"}]}})).unwrap();
    let names = ["limits.cpu", "memory", "pods", "requests.storage"];
    assert_eq!(
        missing_requirements(&pod, names.into_iter()).as_deref(),
        Some("must specify limits.cpu for: b; memory for: a,b")
    );
    assert_eq!(missing_requirements(&pod, ["pods"].into_iter()), None);
}

#[test]
fn tally_reports_zero_for_unused_resources() {
    let spec = ResourceQuotaSpec::default();
    let names = ["pods", "secrets", "count/unknown.example.com"];
    let mut tally = Tally::new(&spec, names.into_iter());
    assert!(tally.track(kinds::POD) && tally.track(kinds::SECRET));
    assert!(!tally.track(kinds::SERVICE));
    tally.add(kinds::SECRET, Subject::Other, Timestamp::UNIX_EPOCH);
    let used: Vec<(String, String)> = tally
        .used()
        .into_iter()
        .map(|(name, amount)| (name, amount.to_string()))
        .collect();
    assert_eq!(
        used,
        [("pods".into(), "0".into()), ("secrets".into(), "1".into())]
    );
}

#[test]
fn claim_is_charged_for_the_larger_of_request_and_allocation() {
    for (requested, charged) in [("2Gi", "5Gi"), ("8Gi", "8Gi")] {
        let claim = json!({
            "spec": {"resources": {"requests": {"storage": requested}}},
            "status": {"allocatedResources": {"storage": "5Gi"}},
        });
        let usage = used(kinds::PERSISTENT_VOLUME_CLAIM, claim);
        assert_eq!(usage["requests.storage"], charged);
    }
}
