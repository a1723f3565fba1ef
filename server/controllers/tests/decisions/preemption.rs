//! Tests for pod priority and preemption.

use jiff::SignedDuration;
use serde_json::{Value, json};
use trireme_controllers::{Action, Change, Plan, View, scheduler};
use trireme_model::kinds;
use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::{bound_once, not_overcommitted};

use crate::scheduling::{bindings, node, pod, requesting, view};

fn on(name: &str, node: &str, cpu: &str, priority: i32) -> Value {
    let mut pod = waiting(name, cpu, priority);
    pod["spec"]["nodeName"] = node.into();
    pod["status"]["phase"] = "Running".into();
    pod
}

fn waiting(name: &str, cpu: &str, priority: i32) -> Value {
    let mut spec = requesting(cpu, "1Mi");
    spec["priority"] = priority.into();
    pod(name, spec)
}

/// Returns two lists for a scheduling pass: the names of the pods that it preempts, and the names of the nodes that it
/// nominates for the preempting pods.
fn preempted(plan: &Plan) -> (Vec<String>, Vec<String>) {
    let mut victims = Vec::new();
    let mut nominated = Vec::new();
    for intent in &plan.intents {
        match &intent.action {
            Action::Delete { name, .. } => {
                assert_eq!(intent.event.as_ref().unwrap().reason, "Preempted");
                victims.push(name.clone());
            }
            Action::UpdateStatus { object, .. } => {
                let node = object["status"]["nominatedNodeName"].as_str();
                nominated.extend(node.map(str::to_owned));
            }
            _ => {}
        }
    }
    victims.sort();
    (victims, nominated)
}

fn two_nodes() -> Vec<Value> {
    vec![node("a", json!({})), node("b", json!({}))]
}

#[test]
fn preempts_minimal_set_of_lowest_priority_pods() {
    let pods = vec![
        on("a1", "a", "1", 5),
        on("a2", "a", "1", 5),
        on("b1", "b", "500m", 1),
        on("b2", "b", "500m", 2),
        on("b3", "b", "500m", 1),
        on("b4", "b", "500m", 9),
        waiting("important", "1", 10),
    ];
    let plan = scheduler::plan(&view(two_nodes(), pods), 7);
    let expected = (vec!["b1".to_owned(), "b3".to_owned()], vec!["b".to_owned()]);
    assert_eq!(preempted(&plan), expected);
}

#[test]
fn no_preemption_at_equal_priority_or_with_policy_never() {
    let full = || vec![on("a1", "a", "2", 5), on("b1", "b", "2", 5)];
    let mut never = waiting("never", "1", 10);
    never["spec"]["preemptionPolicy"] = "Never".into();
    for pod in [waiting("equal", "1", 5), never, waiting("huge", "3", 10)] {
        let mut pods = full();
        pods.push(pod);
        let plan = scheduler::plan(&view(two_nodes(), pods), 7);
        assert_eq!(preempted(&plan), (vec![], vec![]));
    }
}

#[test]
fn preemption_prefers_nodes_without_pdb_violations() {
    let mut guarded = on("a1", "a", "2", 1);
    guarded["metadata"]["labels"] = json!({"app": "guarded"});
    let pods = vec![
        guarded,
        on("b1", "b", "2", 5),
        waiting("important", "1", 10),
    ];
    let mut view = view(two_nodes(), pods);
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": "guard", "namespace": "default", "uid": "guard"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "guarded"}}},
        "status": {"disruptionsAllowed": 0, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": 1}});
    let change = Change::Upsert(budget);
    view.update(kinds::POD_DISRUPTION_BUDGET, change).unwrap();
    assert_eq!(preempted(&scheduler::plan(&view, 7)).0, ["b1"]);
}

#[test]
fn preemption_resolves_anti_affinity() {
    let anti_affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "loud"}}}]}});
    let loud = |mut pod: Value| {
        pod["metadata"]["labels"] = json!({"app": "loud"});
        pod
    };
    let mut incoming = waiting("shy", "1m", 10);
    incoming["spec"]["affinity"] = anti_affinity.clone();

    let near = || {
        vec![
            loud(on("a1", "a", "1m", 7)),
            loud(on("b1", "b", "1m", 3)),
            on("b2", "b", "1m", 1),
        ]
    };
    let expected = (vec!["b1".to_owned()], vec!["b".to_owned()]);
    let pods = [near(), vec![incoming]].concat();
    let plan = scheduler::plan(&view(two_nodes(), pods), 7);
    assert_eq!(preempted(&plan), expected);

    // The same pods are preempted if the anti-affinity term is on the existing pods instead of on the pod being
    // scheduled.
    let with_anti_affinity = near().into_iter().map(|mut pod| {
        if pod["metadata"]["labels"]["app"] == "loud" {
            pod["spec"]["affinity"] = anti_affinity.clone();
        }
        pod
    });
    let pods = with_anti_affinity.chain([loud(waiting("one more", "1m", 10))]);
    let plan = scheduler::plan(&view(two_nodes(), pods.collect()), 7);
    assert_eq!(preempted(&plan), expected);
}

#[test]
fn preemption_resolves_topology_skew() {
    let mut even = waiting("even", "1", 10);
    even["spec"]["topologySpreadConstraints"] = json!([{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]);
    let pods = vec![
        on("a1", "a", "100m", 3),
        // The pod `b1` fills node `b` and has too high a priority to be preempted, so preemption can help only on node
        // `a`.
        on("b1", "b", "2", 20),
        on("a2", "a", "100m", 1),
        even,
    ];
    let plan = scheduler::plan(&view(two_nodes(), pods), 7);
    assert_eq!(
        preempted(&plan),
        (vec!["a2".to_owned()], vec!["a".to_owned()])
    );
}

#[test]
fn freed_resources_are_reserved_for_nominated_pod() {
    let mut terminating = on("a1", "a", "2", 1);
    terminating["metadata"]["deletionTimestamp"] = "2030-01-01T01:00:30Z".into();
    let pods = vec![
        terminating,
        on("a2", "a", "0", 1),
        waiting("important", "2", 10),
        waiting("small", "1", 1),
    ];
    let mut view: View = view(vec![node("a", json!({}))], pods);
    let plan = scheduler::plan(&view, 7);
    // The terminating pod will free enough resources, so no further pods are preempted.
    assert_eq!(preempted(&plan), (vec![], vec!["a".to_owned()]));
    let key = trireme_controllers::ObjectKey::new("default", "a1");
    view.update(kinds::POD, Change::Delete(key)).unwrap();
    let plan = scheduler::plan(&view, 7);
    assert_eq!(bindings(&plan), [("important".to_owned(), "a".to_owned())]);
}

#[test]
fn higher_priority_pods_eventually_run() {
    for seed in 0..20 {
        let mut world = World::new(seed);
        world.add_namespace("default");
        world.add_node("a", "2", "4Gi");
        world.add_node("b", "2", "4Gi");
        for index in 0..4 {
            let low = waiting(&format!("low{index}"), "1", 1);
            world.create(kinds::POD, low).unwrap();
        }

        world.settle();
        for index in 0..3 {
            let high = waiting(&format!("high{index}"), "1", 10);
            world.create(kinds::POD, high).unwrap();
        }

        world.settle();
        world.advance(SignedDuration::from_secs(60));
        bound_once(&world).unwrap();
        not_overcommitted(&world).unwrap();
        let names: Vec<&str> = world
            .active_pods()
            .into_iter()
            .filter_map(|pod| pod["metadata"]["name"].as_str())
            .collect();
        assert_eq!(names.len(), 4, "{names:?}");
        assert_eq!(
            names.iter().filter(|name| name.starts_with("high")).count(),
            3
        );
        world.assert_fixpoint();
    }
}

#[test]
fn victim_gets_disruption_target_before_deletion() {
    let pods = vec![
        on("a1", "a", "2", 1),
        on("b1", "b", "2", 5),
        waiting("important", "1", 10),
    ];
    let plan = scheduler::plan(&view(two_nodes(), pods), 7);
    let [_, mark, delete] = &plan.intents[..] else {
        panic!("{plan:?}")
    };
    let Action::Patch { name, patch, .. } = &mark.action else {
        panic!("{mark:?}")
    };
    let condition = &patch["status"]["conditions"][0];
    assert_eq!(
        json!([name, condition["type"], condition["reason"]]),
        json!(["a1", "DisruptionTarget", "PreemptionByScheduler"])
    );
    assert!(mark.wave < delete.wave);
}
