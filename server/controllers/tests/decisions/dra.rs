//! Which devices claims get, and where their pods go.

use jiff::SignedDuration;
use serde_json::{Value, json};
use trireme_controllers::{ObjectKey, schedule};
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

/// The nodes `a` and `b`, and the class `any`.
struct Lab(World);

impl Lab {
    fn new() -> Lab {
        let mut lab = Lab(World::new(1));
        lab.0.admits = true;
        lab.0.add_namespace("default");
        for node in ["a", "b"] {
            lab.0.add_node(node, "8", "8Gi");
        }
        lab.make(kinds::DEVICE_CLASS, "any", json!({}));
        lab
    }

    fn make(&mut self, kind: &Kind, name: &str, spec: Value) {
        self.0.create(kind, object(kind, name, spec)).unwrap();
        self.0.settle();
    }

    /// Of the pool and the node that its name begins with.
    fn slice(&mut self, name: &str, more: &str) {
        let node = &name[..1];
        let spec = json!({"driver": "x.io", "nodeName": node, "pool": {"name": node, "resourceSliceCount": 1}});
        self.make(
            kinds::RESOURCE_SLICE,
            name,
            patch::merge(&spec, &yaml(more)).unwrap(),
        );
    }

    fn pod(&mut self, name: &str, claim: &str, more: &str) {
        let mut spec = pod_spec(more);
        spec["resourceClaims"] = json!([{"name": "c", "resourceClaimName": claim}]);
        self.make(kinds::POD, name, spec);
    }

    /// Makes a claim and a pod of one name; answers as [`Lab::outcome`].
    fn claim(&mut self, name: &str, devices: &str) -> String {
        self.make(
            kinds::RESOURCE_CLAIM,
            name,
            json!({"devices": yaml(devices)}),
        );
        self.pod(name, name, "{}");
        self.outcome(name)
    }

    fn ask(&mut self, name: &str, more: &str) -> String {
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

    /// The pod's node and devices, or what an explanation has against node `a`.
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
        let told = schedule::explain(&self.0.view, &ObjectKey::new("default", name)).unwrap();
        match told
            .nodes
            .iter()
            .find(|it| it.node == "a")
            .unwrap()
            .reasons
            .first()
        {
            Some(it) if it.detail.is_empty() => it.reason.clone(),
            Some(it) => it.detail.replace("claim c, request r: ", ""),
            None => told.message.unwrap(),
        }
    }

    fn end(&mut self, pod: &str) {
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

    fn has_told(&self, words: &str) -> bool {
        self.0.events.iter().any(|(_, it)| it.contains(words))
    }
}

/// Devices `d0`, `d1`, … with these values of the attribute `n`.
fn numbered(values: impl IntoIterator<Item = i64>) -> String {
    let device = |(index, n)| json!({"name": format!("d{index}"), "attributes": {"n": {"int": n}}});
    json!({"devices": values.into_iter().enumerate().map(device).collect::<Value>()}).to_string()
}

fn selecting(condition: &str) -> String {
    format!("selectors: [{{cel: {{expression: \"device.attributes['x.io'].{condition}\"}}}}]")
}

#[test]
fn a_pod_waits_for_devices_that_suit_it_and_is_told_why() {
    let mut lab = Lab::new();
    lab.slice("a", &numbered([1, 2, 2]));
    lab.slice("b", &numbered([1]));
    assert_eq!(
        lab.ask("p", &format!("count: 2, {}", selecting("n == 2"))),
        "a: d1 d2"
    );
    assert_eq!(lab.ask("q", &selecting("n == 2")), "wants 1, free 0 of 2");
    assert!(lab.has_told("0/2 nodes are available: 2 cannot allocate all claims."));
    lab.end("p");
    assert_eq!(lab.outcome("q"), "a: d1");
    assert_eq!(
        lab.ask("r", &selecting("colour == 1")),
        "with device d0 of x.io"
    );
    assert!(lab.has_told("CEL runtime error: no such key: colour"));
    assert!(
        lab.claim("s", &ONE.replace("any", "none"))
            .ends_with("device class none does not exist")
    );
    lab.pod("t", "gone", "{}");
    assert!(lab.has_told("0/2 nodes are available: resourceclaim \"gone\" not found."));
    lab.0.assert_fixpoint();
}

#[test]
fn all_means_all_of_whole_pools_and_admins_take_nothing_away() {
    let mut lab = Lab::new();
    lab.slice("a", "{devices: [{name: old}]}");
    lab.slice(
        "a1",
        "{pool: {generation: 1, resourceSliceCount: 2}, devices: [{name: one}]}",
    );
    let admin = "allocationMode: All, adminAccess: true";
    assert_eq!(
        lab.ask("p", admin),
        "wants all, free 0 of 0; pool x.io/a has 1 of 2 slices"
    );
    lab.slice(
        "a2",
        "{pool: {generation: 1, resourceSliceCount: 2}, devices: [{name: two}]}",
    );
    assert_eq!(lab.outcome("p"), "a: one two");
    assert_eq!(lab.claim("q", ONE), "a: one");
    assert_eq!(
        lab.ask("r", "allocationMode: All"),
        "wants all, free 1 of 2"
    );
    assert_eq!(lab.ask("s", admin), "a: one two");
}

fn constrained(count: usize, sort: &str) -> String {
    let request = json!({"name": "r", "exactly": {"deviceClassName": "any", "count": count}});
    json!({"requests": [request], "constraints": [{sort: "x.io/n"}]}).to_string()
}

#[test]
fn constraints_make_the_search_go_back() {
    let mut lab = Lab::new();
    lab.slice("a", &numbered([0, 1, 1, 2, 2, 3, 4]));
    assert_eq!(
        lab.claim("p", &constrained(2, "matchAttribute")),
        "a: d1 d2"
    );
    assert_eq!(
        lab.claim("q", &constrained(3, "distinctAttribute")),
        "a: d0 d3 d5"
    );
    assert!(
        lab.claim("r", &constrained(2, "matchAttribute"))
            .contains("no choice of them")
    );
}

#[test]
fn a_search_without_end_is_given_up() {
    let mut lab = Lab::new();
    lab.slice("a", &numbered((0..124).map(|it| it / 4)));
    assert_eq!(
        lab.claim("p", &constrained(32, "distinctAttribute")),
        "there are too many combinations to try"
    );
}

#[test]
fn the_first_alternative_draws_the_pod_and_brings_its_configuration() {
    let mut lab = Lab::new();
    lab.slice("a", &numbered([0]));
    lab.slice("b", &numbered([0, 0]));
    let opaque = "opaque: {driver: x.io, parameters: {}}";
    lab.make(
        kinds::DEVICE_CLASS,
        "set",
        yaml(&format!("{{config: [{{{opaque}}}]}}")),
    );
    let ways = "[{name: two, deviceClassName: set, count: 2}, {name: one, deviceClassName: any}]";
    let devices = format!(
        "{{requests: [{{name: r, firstAvailable: {ways}}}], config: [{{requests: [r/one], {opaque}}}]}}"
    );
    for (name, outcome, source, request) in [
        ("p", "b: d0 d1", "FromClass", "r/two"),
        ("q", "a: d0", "FromClaim", "r/one"),
    ] {
        assert_eq!(lab.claim(name, &devices), outcome);
        let config = yaml(&format!(
            "[{{source: {source}, requests: [{request}], {opaque}}}]"
        ));
        assert_eq!(lab.allocation(name)["devices"]["config"], config);
    }
}

#[test]
fn pods_of_one_claim_go_where_its_devices_are_reached() {
    let on_b = "{nodeSelector: {kubernetes.io/hostname: b}}";
    let only_a = "{nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [a]}]}]}";
    for (reach, second) in [
        ("allNodes: true", json!("b")),
        ("allNodes: true, bindsToNode: true", Value::Null),
        ("nodeName: a", Value::Null),
        (&format!("nodeSelector: {only_a}"), Value::Null),
    ] {
        let mut lab = Lab::new();
        lab.slice(
            "net",
            &format!(
                "{{nodeName: null, perDeviceNodeSelection: true, devices: [{{name: d, {reach}}}]}}"
            ),
        );
        lab.pod("p", "p", &on_b.replace(": b", ": a"));
        lab.pod("q", "p", on_b);
        lab.make(kinds::RESOURCE_CLAIM, "p", json!({"devices": yaml(ONE)}));
        assert_eq!(
            (lab.node("p"), lab.node("q")),
            (json!("a"), second),
            "{reach}"
        );
    }
}

#[test]
fn partitions_of_one_card_do_not_overlap() {
    let mut lab = Lab::new();
    let counters = |amount: u32| json!({"memory": {"value": amount}});
    let part = |name, amount| json!({"name": name, "consumesCounters": [{"counterSet": "card", "counters": counters(amount)}]});
    let pool = json!({"resourceSliceCount": 2});
    lab.slice(
        "a1",
        &json!({"pool": pool, "sharedCounters": [{"name": "card", "counters": counters(8)}]})
            .to_string(),
    );
    lab.slice(
        "a2",
        &json!({"pool": pool, "devices": [part("whole", 8), part("left", 4), part("right", 4)]})
            .to_string(),
    );
    assert_eq!(lab.ask("p", "count: 2"), "a: left right");
    assert_eq!(lab.claim("q", ONE), "wants 1, free 0 of 3");
    lab.end("p");
    assert_eq!(lab.outcome("q"), "a: whole");
}

#[test]
fn a_shared_device_is_given_in_portions_until_none_is_left() {
    let mut lab = Lab::new();
    let policy = "{default: 1Gi, validRange: {min: 1Gi, step: 2Gi, max: 5Gi}}";
    let capacity = format!("{{m: {{value: 7Gi, requestPolicy: {policy}}}}}");
    lab.slice(
        "a",
        &format!(
            "{{devices: [{{name: d, allowMultipleAllocations: true, capacity: {capacity}}}]}}"
        ),
    );
    for (name, wanted, given) in [
        ("p", "m: 6Gi", None),
        ("q", "x.io/m: 4Gi", Some("5Gi")),
        ("r", "m: 2Gi", None),
        ("s", "", Some("1Gi")),
    ] {
        lab.ask(name, &format!("capacity: {{requests: {{{wanted}}}}}"));
        assert_eq!(
            at(
                &lab.allocation(name),
                "/devices/results/0/consumedCapacity/m"
            )
            .as_str(),
            given,
            "{wanted}"
        );
    }
}

#[test]
fn a_tainted_device_is_for_who_tolerates_it() {
    let mut lab = Lab::new();
    lab.slice("a", "{devices: [{name: d, taints: [{key: hot, value: very, effect: NoSchedule}, {key: old, effect: None}]}]}");
    assert_eq!(
        lab.ask("p", "tolerations: [{key: hot}]"),
        "wants 1, free 0 of 1; 1 tainted"
    );
    assert_eq!(
        lab.ask("q", "tolerations: [{key: hot, operator: Exists}]"),
        "a: d"
    );
}

#[test]
fn a_pod_is_bound_when_the_driver_has_made_its_device_ready() {
    let mut lab = Lab::new();
    lab.slice(
        "a",
        "{devices: [{name: d, bindingConditions: [Attached], bindingFailureConditions: [Stuck]}]}",
    );
    let waits = "its claims get their devices there first";
    assert_eq!(lab.claim("p", ONE), waits);
    lab.0.pass(SignedDuration::from_secs(601));
    assert!(lab.has_told("condition Attached of device d did not come within 10m"));
    for (condition, outcome) in [("Stuck", waits), ("Attached", "a: d")] {
        let mut claim = lab.field(kinds::RESOURCE_CLAIM, "p", "");
        let condition = json!({"type": condition, "status": "True", "reason": "R", "lastTransitionTime": lab.0.now.to_string()});
        claim["status"]["devices"] =
            json!([{"driver": "x.io", "pool": "a", "device": "d", "conditions": [condition]}]);
        lab.0.update_status(kinds::RESOURCE_CLAIM, claim).unwrap();
        lab.0.settle();
        assert_eq!(lab.outcome("p"), outcome);
    }
    assert!(lab.has_told("device d has the condition Stuck"));
}

#[test]
fn a_group_holds_no_device_until_all_of_it_can_have_one() {
    let mut lab = Lab::new();
    lab.slice("a", &numbered([0]));
    lab.make(
        kinds::POD_GROUP,
        "g",
        yaml("{schedulingPolicy: {gang: {minCount: 2}}}"),
    );
    for name in ["p", "q"] {
        lab.make(kinds::RESOURCE_CLAIM, name, json!({"devices": yaml(ONE)}));
        lab.pod(name, name, "{schedulingGroup: {podGroupName: g}}");
    }
    assert_eq!(lab.claim("r", ONE), "a: d0");
    lab.slice("b", &numbered([0, 0]));
    assert_eq!([lab.outcome("p"), lab.outcome("q")], ["b: d0", "b: d1"]);
}

#[test]
fn an_extended_resource_comes_from_a_plugin_or_from_its_class() {
    let mut lab = Lab::new();
    lab.slice("a", &numbered([0, 0]));
    lab.make(
        kinds::DEVICE_CLASS,
        "gpu",
        json!({"extendedResourceName": "x.io/gpu"}),
    );
    let container = |name, count: u32| json!({"name": name, "image": "x", "resources": {"limits": {"x.io/gpu": count}}});
    let spec = json!({"initContainers": [container("init", 2)], "containers": [container("one", 1), container("two", 1)]});
    lab.make(kinds::POD, "p", spec.clone());
    lab.make(kinds::POD, "q", spec);
    assert_eq!([lab.node("p"), lab.node("q")], [json!("a"), Value::Null]);
    let status = lab.field(kinds::POD, "p", "/status/extendedResourceClaimStatus");
    let mappings = status["requestMappings"].as_array().unwrap().iter();
    let mappings: Value = mappings
        .map(|it| json!([it["containerName"], it["requestName"]]))
        .collect();
    assert_eq!(
        mappings,
        yaml("[[init, device-0], [init, device-1], [one, device-0], [two, device-1]]")
    );
    let mut node = lab.0.get(kinds::NODE, "", "b").unwrap().clone();
    node["status"]["allocatable"]["x.io/gpu"] = "2".into();
    lab.0.update_status(kinds::NODE, node).unwrap();
    lab.0.settle();
    assert_eq!(lab.node("q"), "b");
    lab.end("p");
    assert!(lab.0.all(kinds::RESOURCE_CLAIM).is_empty());
}

#[test]
fn a_rehearsal_gives_each_device_once() {
    let mut lab = Lab::new();
    lab.slice("a", &numbered([0, 0]));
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
    let outlooks = schedule::rehearse(lab.0.view.clone(), objects.into(), &|_| {}).unwrap();
    let mut nodes: Vec<_> = outlooks[0]
        .pods
        .iter()
        .map(|it| it.node.as_deref())
        .collect();
    nodes.sort();
    assert_eq!(nodes, [None, Some("a"), Some("a")]);
}
