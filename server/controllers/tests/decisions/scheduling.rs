//! Tests for the scheduler: its messages, its placement decisions, and that it never overcommits a node.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use proptest::prelude::*;
use serde_json::{Value, json};
use trireme_controllers::{Action, Change, ObjectKey, Plan, View, scheduler};
use trireme_model::kinds;

use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::{bound_once, not_overcommitted};

pub fn node(name: &str, extra: Value) -> Value {
    let mut node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "uid": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "10"}},
    });
    merge(&mut node, extra);
    node
}

pub fn pod(name: &str, spec: Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": "web"},
            "creationTimestamp": "2030-01-01T00:00:00Z"},
        "spec": {"containers": [{"name": "main", "image": "web:1"}]},
        "status": {"phase": "Pending"},
    });
    merge(&mut pod["spec"], spec);
    pod
}

fn merge(target: &mut Value, extra: Value) {
    match (target, extra) {
        (Value::Object(target), Value::Object(extra)) => {
            for (key, value) in extra {
                merge(target.entry(key).or_insert(Value::Null), value);
            }
        }
        (target, extra) => *target = extra,
    }
}

pub fn requesting(cpu: &str, memory: &str) -> Value {
    json!({"containers": [{"name": "main", "image": "web:1",
        "resources": {"requests": {"cpu": cpu, "memory": memory}}}]})
}

pub fn view(nodes: Vec<Value>, pods: Vec<Value>) -> View {
    let mut view = View::new("2030-01-01T01:00:00Z".parse::<Timestamp>().unwrap());
    for node in nodes {
        view.update(kinds::NODE, Change::Upsert(node)).unwrap();
    }
    for pod in pods {
        view.update(kinds::POD, Change::Upsert(pod)).unwrap();
    }
    view
}

pub fn bindings(plan: &Plan) -> Vec<(String, String)> {
    plan.intents
        .iter()
        .filter_map(|intent| match &intent.action {
            Action::Bind { name, node, .. } => Some((name.clone(), node.clone())),
            _ => None,
        })
        .collect()
}

/// Returns the only pending pod's condition message, and asserts that its event has the same message.
fn failure_message(view: &View) -> String {
    let plan = scheduler::plan(view, 7);
    assert_eq!(plan.intents.len(), 1, "{plan:?}");
    let event = plan.intents[0].event.as_ref().unwrap();
    assert_eq!(event.reason, "FailedScheduling");
    let Action::UpdateStatus { object, .. } = &plan.intents[0].action else {
        panic!("{plan:?}");
    };
    let condition = &object["status"]["conditions"][0];
    assert_eq!(condition["type"], "PodScheduled");
    assert_eq!(condition["status"], "False");
    assert_eq!(condition["reason"], "Unschedulable");
    assert_eq!(condition["message"], event.message.as_str());
    event.message.clone()
}

#[test]
fn failure_messages_match_kube_scheduler() {
    let tainted =
        json!({"spec": {"taints": [{"key": "node-role", "value": "x", "effect": "NoSchedule"}]}});
    let cases = [
        (vec![], json!({}), "no nodes available to schedule pods"),
        (
            vec![node("a", json!({})), node("b", tainted)],
            requesting("3", "1Gi"),
            "0/2 nodes are available: 1 Insufficient cpu, 1 node(s) had untolerated taint \
             {node-role: x}. preemption: 0/2 nodes are available: \
             2 Preemption is not helpful for scheduling.",
        ),
        (
            vec![
                node("a", json!({})),
                node("b", json!({"spec": {"unschedulable": true}})),
            ],
            json!({"nodeSelector": {"disk": "ssd"}}),
            "0/2 nodes are available: 1 node(s) didn't match Pod's node affinity/selector, \
             1 node(s) were unschedulable. preemption: 0/2 nodes are available: \
             2 Preemption is not helpful for scheduling.",
        ),
        (
            vec![node("a", json!({"status": {"allocatable": {"pods": "0"}}}))],
            requesting("3", "5Gi"),
            "0/1 nodes are available: 1 Insufficient cpu, 1 Insufficient memory, 1 Too many pods. \
             preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.",
        ),
        (
            vec![node("a", json!({}))],
            json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone",
                "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]}),
            "0/1 nodes are available: 1 node(s) didn't match pod topology spread constraints \
             (missing required label). preemption: 0/1 nodes are available: \
             1 Preemption is not helpful for scheduling.",
        ),
        (
            vec![node("a", json!({}))],
            json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
                {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}}]}}}),
            "0/1 nodes are available: 1 node(s) didn't match pod affinity rules. \
             preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.",
        ),
        (
            vec![node("a", json!({}))],
            json!({"preemptionPolicy": "Never", "nodeSelector": {"a": "b"}}),
            "0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector. \
             preemption: not eligible due to preemptionPolicy=Never.",
        ),
    ];
    for (nodes, spec, expected) in cases {
        assert_eq!(
            failure_message(&view(nodes, vec![pod("p", spec)])),
            expected
        );
    }
}

pub fn placed(mut pod: Value, node: &str) -> Value {
    pod["spec"]["nodeName"] = json!(node);
    pod["status"]["phase"] = json!("Running");
    pod
}

#[test]
fn failures_caused_by_other_pods_have_distinct_messages() {
    let first = placed(pod("first", requesting("1500m", "1Gi")), "a");
    let cluster = view(
        vec![node("a", json!({}))],
        vec![first, pod("p", requesting("1", "1Gi"))],
    );
    assert_eq!(
        failure_message(&cluster),
        "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: \
         1 No preemption victims found for incoming pod."
    );

    let port = json!({"containers": [{"name": "main", "image": "web:1",
        "ports": [{"containerPort": 80, "hostPort": 80}]}]});
    let first = placed(pod("first", port.clone()), "a");
    let cluster = view(vec![node("a", json!({}))], vec![first, pod("p", port)]);
    assert_eq!(
        failure_message(&cluster),
        "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports. \
         preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod."
    );

    let anti_affinity = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}}]}}});
    let first = placed(pod("first", anti_affinity.clone()), "a");
    let cluster = view(
        vec![node("a", json!({}))],
        vec![first.clone(), pod("p", json!({}))],
    );
    assert!(
        failure_message(&cluster)
            .contains("1 node(s) didn't satisfy existing pods anti-affinity rules")
    );

    let cluster = view(
        vec![node("a", json!({}))],
        vec![
            placed(pod("first", json!({})), "a"),
            pod("p", anti_affinity),
        ],
    );
    assert!(failure_message(&cluster).contains("1 node(s) didn't match pod anti-affinity rules"));
}

#[test]
fn unchanged_condition_is_not_rewritten() {
    let mut cluster = view(vec![], vec![pod("p", json!({}))]);
    let plan = scheduler::plan(&cluster, 1);
    let Action::UpdateStatus { object, .. } = &plan.intents[0].action else {
        panic!("{plan:?}");
    };
    cluster
        .update(kinds::POD, Change::Upsert(object.clone()))
        .unwrap();
    assert!(scheduler::plan(&cluster, 2).is_empty());
}

#[test]
fn gated_pods_wait_and_other_schedulers_pods_are_ignored() {
    let gated = pod("gated", json!({"schedulingGates": [{"name": "quota"}]}));
    let foreign = pod("foreign", json!({"schedulerName": "other"}));
    let plan = scheduler::plan(&view(vec![node("a", json!({}))], vec![gated, foreign]), 1);
    assert_eq!(plan.intents.len(), 1);
    let Action::UpdateStatus { object, .. } = &plan.intents[0].action else {
        panic!("{plan:?}");
    };
    assert_eq!(
        object["status"]["conditions"][0]["reason"],
        "SchedulingGated"
    );
}

#[test]
fn queue_is_ordered_by_priority_then_age() {
    let mut old = pod("old", requesting("2", "1Gi"));
    old["metadata"]["creationTimestamp"] = json!("2029-01-01T00:00:00Z");
    let mut important = pod("important", requesting("2", "1Gi"));
    important["spec"]["priority"] = json!(10);
    let young = pod("young", requesting("2", "1Gi"));
    let one = vec![node("a", json!({}))];
    let plan = scheduler::plan(&view(one, vec![old.clone(), important, young.clone()]), 1);
    assert_eq!(bindings(&plan), [("important".to_owned(), "a".to_owned())]);
    let plan = scheduler::plan(&view(vec![node("a", json!({}))], vec![young, old]), 1);
    assert_eq!(bindings(&plan), [("old".to_owned(), "a".to_owned())]);
}

#[test]
fn pods_of_one_service_are_spread_over_nodes_and_zones() {
    let zone = |name: &str, zone: &str| {
        node(
            name,
            json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}}),
        )
    };
    let nodes = vec![
        zone("a1", "a"),
        zone("a2", "a"),
        zone("a3", "a"),
        zone("b1", "b"),
    ];
    let pods = (0..4).map(|i| pod(&format!("p{i}"), json!({}))).collect();
    let mut cluster = view(nodes, pods);
    let service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "default", "uid": "web"},
        "spec": {"selector": {"app": "web"}}});
    cluster
        .update(kinds::SERVICE, Change::Upsert(service))
        .unwrap();
    for seed in 0..20 {
        let plan = scheduler::plan(&cluster, seed);
        let mut nodes: Vec<String> = bindings(&plan).into_iter().map(|(_, node)| node).collect();
        nodes.sort();
        nodes.dedup();
        assert!(nodes.len() >= 3, "seed {seed}: {nodes:?}");
        assert!(nodes.contains(&"b1".to_owned()), "seed {seed}: {nodes:?}");
    }
}

#[test]
fn hard_spread_keeps_the_skew() {
    let spread = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]});
    let nodes = vec![
        node("a", json!({})),
        node("b", json!({})),
        node("c", json!({})),
    ];
    let pods = (0..7)
        .map(|i| pod(&format!("p{i}"), spread.clone()))
        .collect();
    let plan = scheduler::plan(&view(nodes, pods), 3);
    let mut counts = std::collections::BTreeMap::new();
    for (_, node) in bindings(&plan) {
        *counts.entry(node).or_insert(0) += 1;
    }
    let mut counts: Vec<i32> = counts.into_values().collect();
    counts.sort();
    assert_eq!(counts, [2, 2, 3]);
}

#[test]
fn affinity_colocates_pods_with_the_first_one() {
    let affinity = json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}}]}}});
    let nodes = || {
        vec![
            node("a", json!({})),
            node("b", json!({})),
            node("c", json!({})),
        ]
    };
    let pods = (0..4)
        .map(|i| pod(&format!("p{i}"), affinity.clone()))
        .collect();
    let plan = scheduler::plan(&view(nodes(), pods), 3);
    let mut used: Vec<String> = bindings(&plan).into_iter().map(|(_, node)| node).collect();
    assert_eq!(used.len(), 4);
    used.dedup();
    assert_eq!(used.len(), 1);
    let apart = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}}]}}});
    let pods = (0..4)
        .map(|i| pod(&format!("p{i}"), apart.clone()))
        .collect();
    let plan = scheduler::plan(&view(nodes(), pods), 3);
    let mut used: Vec<String> = bindings(&plan).into_iter().map(|(_, node)| node).collect();
    used.sort();
    assert_eq!(used, ["a", "b", "c"]);
}

#[test]
fn preferences_affect_scores() {
    let prefer = json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 10, "preference": {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}}]}}});
    let fast = node("fast", json!({"metadata": {"labels": {"disk": "ssd"}}}));
    let cluster = view(
        vec![node("a", json!({})), fast, node("z", json!({}))],
        vec![pod("p", prefer)],
    );
    for seed in 0..10 {
        assert_eq!(bindings(&scheduler::plan(&cluster, seed))[0].1, "fast");
    }
    let discouraged = json!({"spec": {"taints": [{"key": "old", "effect": "PreferNoSchedule"}]}});
    let cluster = view(
        vec![node("a", discouraged), node("b", json!({}))],
        vec![pod("p", json!({}))],
    );
    for seed in 0..10 {
        assert_eq!(bindings(&scheduler::plan(&cluster, seed))[0].1, "b");
    }
    let image = json!({"status": {"images": [{"names": ["web:1"], "sizeBytes": 900_000_000}]}});
    let cluster = view(
        vec![node("a", json!({})), node("b", image)],
        vec![pod("p", json!({}))],
    );
    for seed in 0..10 {
        assert_eq!(bindings(&scheduler::plan(&cluster, seed))[0].1, "b");
    }
}

#[test]
fn preferred_terms_of_existing_pods_affect_scores() {
    let preferred_term = |field: &str| {
        let mut affinity = json!({});
        affinity[field] = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100,
            "podAffinityTerm": {"topologyKey": "kubernetes.io/hostname",
                "labelSelector": {"matchLabels": {"app": "web"}}}}]});
        json!({"affinity": affinity})
    };
    let mut attracting = pod("friend", preferred_term("podAffinity"));
    attracting["metadata"]["labels"] = json!({"app": "db"});
    let nodes = || vec![node("a", json!({})), node("b", json!({}))];
    let cluster = view(nodes(), vec![placed(attracting, "b"), pod("p", json!({}))]);
    for seed in 0..10 {
        assert_eq!(bindings(&scheduler::plan(&cluster, seed))[0].1, "b");
    }
    let mut repelling = pod("shy", preferred_term("podAntiAffinity"));
    repelling["metadata"]["labels"] = json!({"app": "db"});
    let cluster = view(
        nodes(),
        vec![
            placed(repelling, "b"),
            pod("p", preferred_term("podAffinity")),
        ],
    );
    for seed in 0..10 {
        assert_eq!(bindings(&scheduler::plan(&cluster, seed))[0].1, "a");
    }
}

#[test]
fn seed_only_breaks_ties() {
    let nodes: Vec<Value> = (0..8).map(|i| node(&format!("n{i}"), json!({}))).collect();
    let cluster = view(nodes, vec![pod("p", json!({}))]);
    let choices: std::collections::BTreeSet<String> = (0..64)
        .map(|seed| bindings(&scheduler::plan(&cluster, seed))[0].1.clone())
        .collect();
    assert!(choices.len() > 4, "{choices:?}");
    let again = |seed| bindings(&scheduler::plan(&cluster, seed));
    assert_eq!(again(5), again(5));
}

#[test]
fn equivalent_pods_spread_like_individual_ones() {
    for (pods, on_each) in [(40, 8), (51, 10)] {
        let nodes = ["a", "b", "c", "d", "e"].map(|name| node(name, json!({})));
        let pods =
            (0..pods).map(|number| pod(&format!("p{number:02}"), requesting("100m", "64Mi")));
        let cluster = view(nodes.to_vec(), pods.collect());
        let plan = scheduler::plan(&cluster, 3);
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for (_, node) in bindings(&plan) {
            *counts.entry(node).or_default() += 1;
        }
        assert_eq!(counts.into_values().collect::<Vec<_>>(), [on_each; 5]);
        let waits = plan.intents.last().unwrap();
        let unschedulable = matches!(waits.action, Action::UpdateStatus { .. });
        assert_eq!(
            unschedulable,
            on_each == 10,
            "only the pod that finds all nodes full may be unschedulable"
        );
    }
}

#[test]
fn assumed_pods_hold_resources_until_confirmed_or_forgotten() {
    let key = ObjectKey::new("default", "first");
    let mut cluster = view(
        vec![node("a", json!({}))],
        vec![pod("first", requesting("2", "1Gi"))],
    );
    cluster.assume(&key, "first", "a");
    assert!(scheduler::plan(&cluster, 1).is_empty());
    cluster
        .update(
            kinds::POD,
            Change::Upsert(pod("second", requesting("1", "1Gi"))),
        )
        .unwrap();
    assert!(failure_message(&cluster).contains("1 Insufficient cpu"));

    // Simulate a watch event from before the pod `first` was bound, in which the pod is still unbound. The scheduler
    // must still treat the pod as bound.
    cluster
        .update(
            kinds::POD,
            Change::Upsert(pod("first", requesting("2", "1Gi"))),
        )
        .unwrap();
    assert!(failure_message(&cluster).contains("1 Insufficient cpu"));

    // Simulate a failed binding of the pod `first`. Its resources become free for the pod `second`, and `first` is
    // retried with exponential backoff.
    cluster.forget_assumed(&key);
    assert_eq!(
        bindings(&scheduler::plan(&cluster, 1)),
        [("second".to_owned(), "a".to_owned())]
    );
    cluster
        .update(
            kinds::POD,
            Change::Delete(ObjectKey::new("default", "second")),
        )
        .unwrap();

    let plan = scheduler::plan(&cluster, 1);
    assert!(plan.is_empty());
    assert_eq!(plan.requeue_after, Some(SignedDuration::from_secs(1)));
    cluster.set_now(cluster.now() + SignedDuration::from_secs(1));
    assert_eq!(bindings(&scheduler::plan(&cluster, 1)).len(), 1);
    cluster.assume(&key, "first", "a");
    cluster.forget_assumed(&key);
    assert_eq!(
        scheduler::plan(&cluster, 1).requeue_after,
        Some(SignedDuration::from_secs(2))
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    /// No node is overcommitted and no pod is bound twice, even if the scheduler's cache is stale.
    #[test]
    fn nothing_is_overcommitted(
        seed in any::<u64>(),
        nodes in 1usize..6,
        pods in 1usize..40,
        crashes in 0usize..3,
    ) {
        let mut world = World::new(seed);
        world.add_namespace("default");
        for number in 0..nodes {
            let cpu = 1 + world.random(3);
            world.add_node(&format!("n{number}"), &format!("{cpu}"), "4Gi");
        }
        for number in 0..pods {
            let cpu = format!("{}m", 100 * (1 + world.random(8)));
            let mut object = pod(&format!("p{number}"), requesting(&cpu, "64Mi"));
            object["metadata"].as_object_mut().unwrap().remove("uid");
            world.create(kinds::POD, object).unwrap();
            for _ in 0..world.random(6) {
                world.step();
            }
            if number < crashes {
                world.crash();
            }
        }
        world.settle();
        prop_assert_eq!(bound_once(&world), Ok(()));
        prop_assert_eq!(not_overcommitted(&world), Ok(()));
        world.assert_fixpoint();
    }
}

#[test]
fn pod_level_huge_pages_must_fit() {
    let allocatable = json!({"status": {"allocatable": {"hugepages-2Mi": "4Mi"}}});
    for (request, bound) in [("4Mi", 1), ("6Mi", 0)] {
        let spec = json!({"resources": {"requests": {"hugepages-2Mi": request}}});
        let view = view(vec![node("a", allocatable.clone())], vec![pod("new", spec)]);
        assert_eq!(bindings(&scheduler::plan(&view, 7)).len(), bound);
    }
}

/// The pod cannot run on the empty node `b`. If that node counts as a domain, a second pod on `a` exceeds the skew.
#[test]
fn node_inclusion_policies_select_the_spread_domains() {
    let in_pool = json!({"metadata": {"labels": {"pool": "web"}}});
    let mut tainted = in_pool.clone();
    tainted["spec"] = json!({"taints": [{"key": "reserved", "effect": "NoSchedule"}]});

    for (field, excluded) in [
        ("nodeAffinityPolicy", json!({})),
        ("nodeTaintsPolicy", tainted),
    ] {
        for (policy, bound) in [("Honor", 1), ("Ignore", 0)] {
            let spec = json!({"nodeSelector": {"pool": "web"}, "topologySpreadConstraints": [{
                "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
                "labelSelector": {"matchLabels": {"app": "web"}}, field: policy,
            }]});
            let nodes = vec![node("a", in_pool.clone()), node("b", excluded.clone())];
            let pods = vec![pod("old", json!({"nodeName": "a"})), pod("new", spec)];
            let plan = scheduler::plan(&view(nodes, pods), 7);
            assert_eq!(bindings(&plan).len(), bound, "{field}: {policy}");
        }
    }
}

#[test]
fn pod_avoids_a_node_that_declares_only_other_features() {
    let rule =
        json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
    let spec =
        json!({"containers": [{"name": "main", "image": "web:1", "restartPolicyRules": [rule]}]});
    for (status, bound) in [
        (json!({}), 1),
        (
            json!({"declaredFeatures": ["RestartAllContainersOnContainerExits"]}),
            1,
        ),
        (
            json!({"declaredFeatures": ["ExtendWebSocketsToKubelet"]}),
            0,
        ),
    ] {
        let nodes = vec![node("a", json!({"status": status}))];
        let plan = scheduler::plan(&view(nodes, vec![pod("new", spec.clone())]), 7);
        assert_eq!(bindings(&plan).len(), bound, "{status}");
    }
}
