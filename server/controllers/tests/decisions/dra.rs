//! Tests for DRA device allocation and the scheduling of pods with ResourceClaims.

use jiff::SignedDuration;
use serde_json::{Value, json};
use trireme_controllers::{ObjectKey, scheduler};
use trireme_model::kinds::{self, Kind};
use trireme_model::{patch, schema};
use trireme_reference_model::cluster::{World, at};

const ONE: &str = "{requests: [{name: r, exactly: {deviceClassName: any}}]}";

fn yaml(text: &str) -> Value {
    schema::parse_yaml(format!("value: {text}").as_bytes())
        .unwrap()
        .0["value"]
        .take()
}

fn object(kind: &Kind, name: &str, spec: Value) -> Value {
    let metadata = json!({"name": name, "namespace": "default"});
    json!({"apiVersion": kind.api_version(), "kind": kind.kind(), "metadata": metadata, "spec": spec})
}

fn pod_spec(more: &str) -> Value {
    patch::merge(&yaml("{containers: [{name: main, image: x}]}"), &yaml(more)).unwrap()
}

/// A test cluster with the nodes `a` and `b`, and the DeviceClass `any`.
struct Fixture(World);

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture(World::new(1));
        fixture.0.validates = true;
        fixture.0.add_namespace("default");
        for node in ["a", "b"] {
            fixture.0.add_node(node, "8", "8Gi");
        }
        fixture.create(kinds::DEVICE_CLASS, "any", json!({}));
        fixture
    }

    fn create(&mut self, kind: &Kind, name: &str, spec: Value) {
        self.0.create(kind, object(kind, name, spec)).unwrap();
        self.0.settle();
    }

    /// Creates a ResourceSlice. The first letter of `name` is used as the name of both the slice's pool and its node.
    fn slice(&mut self, name: &str, more: &str) {
        let node = &name[..1];
        let spec = json!({"driver": "x.io", "nodeName": node, "pool": {"name": node, "resourceSliceCount": 1}});
        self.create(
            kinds::RESOURCE_SLICE,
            name,
            patch::merge(&spec, &yaml(more)).unwrap(),
        );
    }

    fn pod(&mut self, name: &str, claim: &str, more: &str) {
        let mut spec = pod_spec(more);
        spec["resourceClaims"] = json!([{"name": "c", "resourceClaimName": claim}]);
        self.create(kinds::POD, name, spec);
    }

    /// Creates a ResourceClaim and a pod that uses it, both named `name`. Returns the scheduling result as text, as
    /// described at [`Fixture::outcome`].
    fn claim(&mut self, name: &str, devices: &str) -> String {
        self.create(
            kinds::RESOURCE_CLAIM,
            name,
            json!({"devices": yaml(devices)}),
        );
        self.pod(name, name, "{}");
        self.outcome(name)
    }

    fn request(&mut self, name: &str, more: &str) -> String {
        self.claim(name, &ONE.replace("any", &format!("any, {more}")))
    }

    fn field(&self, kind: &Kind, name: &str, pointer: &str) -> Value {
        at(self.0.get(kind, "default", name).unwrap(), pointer)
    }

    fn allocation(&self, name: &str) -> Value {
        self.field(kinds::RESOURCE_CLAIM, name, "/status/allocation")
    }

    fn node(&self, pod: &str) -> Value {
        self.field(kinds::POD, pod, "/spec/nodeName")
    }

    /// Describes the scheduling result for a pod. For a scheduled pod, returns its node and its allocated devices. For
    /// a pending pod, returns the reason that node `a` was rejected.
    fn outcome(&self, name: &str) -> String {
        if let Some(node) = self.node(name).as_str() {
            let allocation = self.allocation(name);
            let results = allocation["devices"]["results"]
                .as_array()
                .into_iter()
                .flatten();
            let devices: Vec<&str> = results.filter_map(|it| it["device"].as_str()).collect();
            return format!("{node}: {}", devices.join(" "));
        }
        let explanation =
            scheduler::explain(&self.0.view, &ObjectKey::new("default", name)).unwrap();
        match explanation
            .nodes
            .iter()
            .find(|it| it.node == "a")
            .unwrap()
            .reasons
            .first()
        {
            Some(it) if it.detail.is_empty() => it.reason.clone(),
            Some(it) => it.detail.replace("claim c, request r: ", ""),
            None => explanation.message.unwrap(),
        }
    }

    fn delete_pod(&mut self, pod: &str) {
        self.0
            .delete(
                kinds::POD,
                ObjectKey::new("default", pod),
                None,
                "Background",
            )
            .unwrap();
        self.0.settle();
    }

    fn has_event_containing(&self, text: &str) -> bool {
        self.0.events.iter().any(|(_, it)| it.contains(text))
    }
}

/// Returns a ResourceSlice spec with one device per entry of `values`. The devices are named `d0`, `d1` and so on, and
/// each has its value in the integer attribute `n`.
fn numbered(values: impl IntoIterator<Item = i64>) -> String {
    let device = |(index, n)| json!({"name": format!("d{index}"), "attributes": {"n": {"int": n}}});
    json!({"devices": values.into_iter().enumerate().map(device).collect::<Value>()}).to_string()
}

fn cel_selector(condition: &str) -> String {
    format!("selectors: [{{cel: {{expression: \"device.attributes['x.io'].{condition}\"}}}}]")
}

#[test]
fn pod_waits_for_matching_devices_and_reports_why() {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered([1, 2, 2]));
    fixture.slice("b", &numbered([1]));
    assert_eq!(
        fixture.request("p", &format!("count: 2, {}", cel_selector("n == 2"))),
        "a: d1 d2"
    );
    assert_eq!(
        fixture.request("q", &cel_selector("n == 2")),
        "requested 1, free 0 of 2"
    );
    assert!(fixture.has_event_containing("0/2 nodes are available: 2 cannot allocate all claims."));
    fixture.delete_pod("p");
    assert_eq!(fixture.outcome("q"), "a: d1");
    assert_eq!(
        fixture.request("r", &cel_selector("colour == 1")),
        "with device d0 of x.io"
    );
    assert!(fixture.has_event_containing("CEL runtime error: no such key: colour"));
    assert!(
        fixture
            .claim("s", &ONE.replace("any", "none"))
            .ends_with("device class none does not exist")
    );
    fixture.pod("t", "gone", "{}");
    assert!(
        fixture.has_event_containing("0/2 nodes are available: resourceclaim \"gone\" not found.")
    );
    fixture.0.assert_fixpoint();
}

#[test]
fn allocation_mode_all_needs_complete_pools_and_admin_access_consumes_nothing() {
    let mut fixture = Fixture::new();
    fixture.slice("a", "{devices: [{name: old}]}");
    fixture.slice(
        "a1",
        "{pool: {generation: 1, resourceSliceCount: 2}, devices: [{name: one}]}",
    );
    let admin = "allocationMode: All, adminAccess: true";
    assert_eq!(
        fixture.request("p", admin),
        "requested all, free 0 of 0; pool x.io/a is incomplete: 1 of its 2 ResourceSlices exist"
    );
    fixture.slice(
        "a2",
        "{pool: {generation: 1, resourceSliceCount: 2}, devices: [{name: two}]}",
    );
    assert_eq!(fixture.outcome("p"), "a: one two");
    assert_eq!(fixture.claim("q", ONE), "a: one");
    assert_eq!(
        fixture.request("r", "allocationMode: All"),
        "requested all, free 1 of 2"
    );
    assert_eq!(fixture.request("s", admin), "a: one two");
}

fn constrained(count: usize, sort: &str) -> String {
    let request = json!({"name": "r", "exactly": {"deviceClassName": "any", "count": count}});
    json!({"requests": [request], "constraints": [{sort: "x.io/n"}]}).to_string()
}

#[test]
fn constraints_cause_backtracking() {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered([0, 1, 1, 2, 2, 3, 4]));
    assert_eq!(
        fixture.claim("p", &constrained(2, "matchAttribute")),
        "a: d1 d2"
    );
    assert_eq!(
        fixture.claim("q", &constrained(3, "distinctAttribute")),
        "a: d0 d3 d5"
    );
    assert!(
        fixture
            .claim("r", &constrained(2, "matchAttribute"))
            .contains("no combination satisfies")
    );
}

#[test]
fn search_stops_at_step_limit() {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered((0..124).map(|it| it / 4)));
    assert_eq!(
        fixture.claim("p", &constrained(32, "distinctAttribute")),
        "the search exceeded the limit on device combinations for one node"
    );
}

#[test]
fn first_alternative_is_preferred_and_its_config_applied() {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered([0]));
    fixture.slice("b", &numbered([0, 0]));
    let opaque = "opaque: {driver: x.io, parameters: {}}";
    fixture.create(
        kinds::DEVICE_CLASS,
        "set",
        yaml(&format!("{{config: [{{{opaque}}}]}}")),
    );
    let alternatives =
        "[{name: two, deviceClassName: set, count: 2}, {name: one, deviceClassName: any}]";
    let devices = format!(
        "{{requests: [{{name: r, firstAvailable: {alternatives}}}], config: [{{requests: [r/one], {opaque}}}]}}"
    );
    for (name, outcome, source, request) in [
        ("p", "b: d0 d1", "FromClass", "r/two"),
        ("q", "a: d0", "FromClaim", "r/one"),
    ] {
        assert_eq!(fixture.claim(name, &devices), outcome);
        let config = yaml(&format!(
            "[{{source: {source}, requests: [{request}], {opaque}}}]"
        ));
        assert_eq!(fixture.allocation(name)["devices"]["config"], config);
    }
}

#[test]
fn pods_sharing_a_claim_run_where_its_devices_are_accessible() {
    let on_b = "{nodeSelector: {kubernetes.io/hostname: b}}";
    let only_a = "{nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [a]}]}]}";
    for (node_selection, second) in [
        ("allNodes: true", json!("b")),
        ("allNodes: true, bindsToNode: true", Value::Null),
        ("nodeName: a", Value::Null),
        (&format!("nodeSelector: {only_a}"), Value::Null),
    ] {
        let mut fixture = Fixture::new();
        fixture.slice(
            "net",
            &format!(
                "{{nodeName: null, perDeviceNodeSelection: true, devices: [{{name: d, {node_selection}}}]}}"
            ),
        );
        fixture.pod("p", "p", &on_b.replace(": b", ": a"));
        fixture.pod("q", "p", on_b);
        fixture.create(kinds::RESOURCE_CLAIM, "p", json!({"devices": yaml(ONE)}));
        assert_eq!(
            (fixture.node("p"), fixture.node("q")),
            (json!("a"), second),
            "{node_selection}"
        );
    }
}

#[test]
fn partitions_of_one_card_do_not_overlap() {
    let mut fixture = Fixture::new();
    let counters = |amount: u32| json!({"memory": {"value": amount}});
    let part = |name, amount| json!({"name": name, "consumesCounters": [{"counterSet": "card", "counters": counters(amount)}]});
    let pool = json!({"resourceSliceCount": 2});
    fixture.slice(
        "a1",
        &json!({"pool": pool, "sharedCounters": [{"name": "card", "counters": counters(8)}]})
            .to_string(),
    );
    fixture.slice(
        "a2",
        &json!({"pool": pool, "devices": [part("whole", 8), part("left", 4), part("right", 4)]})
            .to_string(),
    );
    assert_eq!(fixture.request("p", "count: 2"), "a: left right");
    assert_eq!(fixture.claim("q", ONE), "requested 1, free 0 of 3");
    fixture.delete_pod("p");
    assert_eq!(fixture.outcome("q"), "a: whole");
}

#[test]
fn shared_device_is_allocated_until_capacity_is_exhausted() {
    let mut fixture = Fixture::new();
    let policy = "{default: 1Gi, validRange: {min: 1Gi, step: 2Gi, max: 5Gi}}";
    let capacity = format!("{{m: {{value: 7Gi, requestPolicy: {policy}}}}}");
    fixture.slice(
        "a",
        &format!(
            "{{devices: [{{name: d, allowMultipleAllocations: true, capacity: {capacity}}}]}}"
        ),
    );
    for (name, requested, consumed) in [
        ("p", "m: 6Gi", None),
        ("q", "x.io/m: 4Gi", Some("5Gi")),
        ("r", "m: 2Gi", None),
        ("s", "", Some("1Gi")),
    ] {
        fixture.request(name, &format!("capacity: {{requests: {{{requested}}}}}"));
        assert_eq!(
            at(
                &fixture.allocation(name),
                "/devices/results/0/consumedCapacity/m"
            )
            .as_str(),
            consumed,
            "{requested}"
        );
    }
}

#[test]
fn tainted_device_requires_toleration() {
    let mut fixture = Fixture::new();
    fixture.slice("a", "{devices: [{name: d, taints: [{key: hot, value: very, effect: NoSchedule}, {key: old, effect: None}]}]}");
    assert_eq!(
        fixture.request("p", "tolerations: [{key: hot}]"),
        "requested 1, free 0 of 1; 1 tainted"
    );
    assert_eq!(
        fixture.request("q", "tolerations: [{key: hot, operator: Exists}]"),
        "a: d"
    );
}

#[test]
fn pod_is_bound_after_binding_conditions_are_met() {
    let mut fixture = Fixture::new();
    fixture.slice(
        "a",
        "{devices: [{name: d, bindingConditions: [Attached], bindingFailureConditions: [Stuck]}]}",
    );
    let waits = "the pod's claims must be assigned their devices on that node first";
    assert_eq!(fixture.claim("p", ONE), waits);
    fixture.0.advance(SignedDuration::from_secs(601));
    assert!(
        fixture
            .has_event_containing("timed out after 10m waiting for condition Attached of device d")
    );
    for (condition, outcome) in [("Stuck", waits), ("Attached", "a: d")] {
        let mut claim = fixture.field(kinds::RESOURCE_CLAIM, "p", "");
        let condition = json!({"type": condition, "status": "True", "reason": "R", "lastTransitionTime": fixture.0.now.to_string()});
        claim["status"]["devices"] =
            json!([{"driver": "x.io", "pool": "a", "device": "d", "conditions": [condition]}]);
        fixture
            .0
            .update_status(kinds::RESOURCE_CLAIM, claim)
            .unwrap();
        fixture.0.settle();
        assert_eq!(fixture.outcome("p"), outcome);
    }
    assert!(fixture.has_event_containing("device d reported the binding failure condition Stuck"));
}

#[test]
fn gang_allocates_devices_all_or_nothing() {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered([0]));
    fixture.create(
        kinds::POD_GROUP,
        "g",
        yaml("{schedulingPolicy: {gang: {minCount: 2}}}"),
    );
    for name in ["p", "q"] {
        fixture.create(kinds::RESOURCE_CLAIM, name, json!({"devices": yaml(ONE)}));
        fixture.pod(name, name, "{schedulingGroup: {podGroupName: g}}");
    }
    assert_eq!(fixture.claim("r", ONE), "a: d0");
    fixture.slice("b", &numbered([0, 0]));
    assert_eq!(
        [fixture.outcome("p"), fixture.outcome("q")],
        ["b: d0", "b: d1"]
    );
}

#[test]
fn extended_resource_uses_device_plugin_or_device_class() {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered([0, 0]));
    fixture.create(
        kinds::DEVICE_CLASS,
        "gpu",
        json!({"extendedResourceName": "x.io/gpu"}),
    );

    let container = |name, count: u32| json!({"name": name, "image": "x", "resources": {"limits": {"x.io/gpu": count}}});
    let spec = json!({"initContainers": [container("init", 2)], "containers": [container("one", 1), container("two", 1)]});
    fixture.create(kinds::POD, "p", spec.clone());
    fixture.create(kinds::POD, "q", spec);
    assert_eq!(
        [fixture.node("p"), fixture.node("q")],
        [json!("a"), Value::Null]
    );

    let status = fixture.field(kinds::POD, "p", "/status/extendedResourceClaimStatus");
    let mappings = status["requestMappings"].as_array().unwrap().iter();
    let mappings: Value = mappings
        .map(|it| json!([it["containerName"], it["requestName"]]))
        .collect();
    assert_eq!(
        mappings,
        yaml(
            "[[init, container-1-request-0], [init, container-2-request-0], \
             [one, container-1-request-0], [two, container-2-request-0]]"
        )
    );

    let mut node = fixture.0.get(kinds::NODE, "", "b").unwrap().clone();
    node["status"]["allocatable"]["x.io/gpu"] = "2".into();
    fixture.0.update_status(kinds::NODE, node).unwrap();
    fixture.0.settle();
    assert_eq!(fixture.node("q"), "b");
    fixture.delete_pod("p");
    assert!(fixture.0.all(kinds::RESOURCE_CLAIM).is_empty());
}

#[test]
fn what_if_allocates_each_device_once() {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered([0, 0]));
    let labels = json!({"app": "web"});
    let pod = pod_spec("{resourceClaims: [{name: c, resourceClaimTemplateName: x}]}");
    let set = json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let objects = [
        (
            kinds::RESOURCE_CLAIM_TEMPLATE,
            json!({"spec": {"devices": yaml(ONE)}}),
        ),
        (kinds::REPLICA_SET, set),
    ];
    let objects = objects.map(|(kind, spec)| (kind.clone(), object(kind, "x", spec)));
    let outcomes = scheduler::simulate(
        fixture.0.view.clone(),
        objects.into(),
        &|_| {},
        trireme_rules::OBJECT_RULES,
    )
    .unwrap();
    let mut nodes: Vec<_> = outcomes[0]
        .pods
        .iter()
        .map(|it| it.node.as_deref())
        .collect();
    nodes.sort();
    assert_eq!(nodes, [None, Some("a"), Some("a")]);
}

#[test]
fn selector_error_on_an_eligible_node_keeps_the_pod_pending() {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered([1]));
    fixture.slice("b", "{devices: [{name: plain}]}");
    assert_eq!(
        fixture.request("p", &cel_selector("n == 1")),
        "with device plain of x.io"
    );

    fixture.pod("q", "p", "{nodeSelector: {kubernetes.io/hostname: a}}");
    assert_eq!(fixture.node("q"), "a");
}

/// Returns a cluster in which the DeviceClass `gpu` provides four devices as the extended resource `x.io/gpu`.
fn gpu_fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.slice("a", &numbered([0; 4]));
    fixture.create(
        kinds::DEVICE_CLASS,
        "gpu",
        json!({"extendedResourceName": "x.io/gpu"}),
    );
    fixture
}

fn gpu_container(name: &str, count: u32) -> Value {
    json!({"name": name, "image": "x", "resources": {"limits": {"x.io/gpu": count}}})
}

#[test]
fn init_containers_share_one_request_for_additional_devices() {
    let mut fixture = gpu_fixture();
    let spec = json!({
        "initContainers": [gpu_container("small", 2), gpu_container("large", 4)],
        "containers": [gpu_container("main", 1)],
    });
    fixture.create(kinds::POD, "p", spec);
    assert_eq!(fixture.node("p"), "a");

    let claim = fixture.0.all(kinds::RESOURCE_CLAIM)[0];
    let requests = claim["spec"]["devices"]["requests"].as_array().unwrap();
    let counts: Value = requests
        .iter()
        .map(|request| json!([request["name"], request["exactly"]["count"]]))
        .collect();
    assert_eq!(
        counts,
        json!([["container-2-request-0", 1], ["container-1-request-0", 3]])
    );
}

#[test]
fn request_for_zero_devices_creates_no_claim() {
    let mut fixture = gpu_fixture();
    fixture.create(
        kinds::POD,
        "p",
        json!({"containers": [gpu_container("main", 0)]}),
    );
    assert!(fixture.node("p").is_string());
    assert!(fixture.0.all(kinds::RESOURCE_CLAIM).is_empty());
}

#[test]
fn quota_counts_each_device_once_under_every_name_of_its_class() {
    let amounts = |count: &str| {
        json!({
            "requests.x.io/gpu": count,
            "requests.deviceclass.resource.kubernetes.io/gpu": count,
            "gpu.deviceclass.resource.k8s.io/devices": count,
        })
    };
    let mut fixture = gpu_fixture();
    fixture.create(
        kinds::RESOURCE_QUOTA,
        "quota",
        json!({"hard": amounts("9")}),
    );
    fixture.create(
        kinds::POD,
        "p",
        json!({"containers": [gpu_container("main", 2)]}),
    );
    fixture.claim("q", &ONE.replace("any", "gpu, count: 1"));
    assert_eq!(
        fixture.field(kinds::RESOURCE_QUOTA, "quota", "/status/used"),
        amounts("3")
    );
}

#[test]
fn pod_gets_no_condition_before_its_claim_is_generated() {
    let mut fixture = Fixture::new();
    let spec = pod_spec("{resourceClaims: [{name: c, resourceClaimTemplateName: missing}]}");
    fixture.create(kinds::POD, "p", spec);
    assert_eq!(
        fixture.field(kinds::POD, "p", "/status/conditions"),
        Value::Null
    );
}
