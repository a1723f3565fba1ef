//! Pods of a group get nodes together, or wait together.

use serde_json::{Value, json};
use trireme_controllers::{Action, Change, ObjectKey, Plan, View, schedule};
use trireme_model::kinds::{self, Kind, POD_GROUP_LABEL};
use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::{bound_once, not_overcommitted};

use crate::scheduling::{asks, chosen, node, placed, pod, view};

fn group(name: &str, least: i64) -> Value {
    json!({
        "apiVersion": "scheduling.k8s.io/v1alpha2", "kind": "PodGroup",
        "metadata": {
            "name": name, "namespace": "default", "uid": name, "creationTimestamp": "2030-01-01T00:00:00Z",
        },
        "spec": {"schedulingPolicy": {"gang": {"minCount": least}}},
    })
}

fn member(group: &str, name: &str, cpu: &str) -> Value {
    let mut pod = pod(name, asks(cpu, "1Mi"));
    pod["spec"]["schedulingGroup"] = json!({"podGroupName": group});
    pod
}

fn members(group: &str, count: usize) -> Vec<Value> {
    let names = (0..count).map(|number| format!("{group}-{number}"));
    names.map(|name| member(group, &name, "1")).collect()
}

fn add(view: &mut View, kind: &Kind, object: Value) {
    view.update(kind, Change::Upsert(object)).unwrap();
}

fn nodes(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| node(name, json!({}))).collect()
}

/// Why pods wait, each with the node where room is made for it.
fn waits(plan: &Plan) -> Vec<(String, Option<String>)> {
    let intents = plan.intents.iter();
    intents
        .filter_map(|intent| match &intent.action {
            Action::UpdateStatus { object, .. } => {
                let status = &object["status"];
                let message = status["conditions"][0]["message"].as_str()?.to_owned();
                let node = status["nominatedNodeName"].as_str();
                Some((message, node.map(str::to_owned)))
            }
            _ => None,
        })
        .collect()
}

fn victims(plan: &Plan) -> Vec<String> {
    let intents = plan.intents.iter();
    let names = intents.filter_map(|intent| match &intent.action {
        Action::Delete { name, .. } => Some(name.clone()),
        _ => None,
    });
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

#[test]
fn all_get_their_nodes_or_none() {
    let other = placed(pod("other", asks("1", "1Mi")), "a");
    let pods = [members("train", 4), vec![other]].concat();
    let mut cluster = view(nodes(&["a", "b"]), pods);
    add(&mut cluster, kinds::POD_GROUP, group("train", 4));
    let plan = schedule::plan(&cluster, 1);
    assert!(chosen(&plan).is_empty());
    let message = "PodGroup default/train needs 4 pods at once, and there is room for 3. \
        For the next, 0/2 nodes are available: 2 Insufficient cpu.";
    assert_eq!(waits(&plan), vec![(message.to_owned(), None); 4]);
    // It holds no room meanwhile.
    let small = pod("small", asks("1", "1Mi"));
    add(&mut cluster, kinds::POD, small);
    let bound = chosen(&schedule::plan(&cluster, 1));
    assert_eq!(bound.len(), 1);
    assert_eq!(bound[0].0, "small");
    let gone = ObjectKey::new("default", "small");
    cluster.update(kinds::POD, Change::Delete(gone)).unwrap();
    add(&mut cluster, kinds::NODE, node("c", json!({})));
    for seed in 0..20 {
        assert_eq!(chosen(&schedule::plan(&cluster, seed)).len(), 4);
    }
}

#[test]
fn a_group_that_is_not_complete_says_what_it_lacks() {
    let mut labelled = pod("labelled", asks("1", "1Mi"));
    labelled["metadata"]["labels"][POD_GROUP_LABEL] = json!("plugin");
    let pods = [members("train", 2), vec![labelled]].concat();
    let mut cluster = view(nodes(&["a", "b"]), pods);
    let said = |cluster: &View, pod: &str| {
        let explanation = schedule::explain(cluster, &ObjectKey::new("default", pod)).unwrap();
        (explanation.message.unwrap(), explanation.help)
    };
    let (message, help) = said(&cluster, "train-0");
    assert_eq!(message, "PodGroup default/train not found");
    assert_eq!(help, ["there has to be a PodGroup default/train"]);
    add(&mut cluster, kinds::POD_GROUP, group("train", 3));
    let (message, help) = said(&cluster, "train-1");
    assert_eq!(
        message,
        "PodGroup default/train needs 3 pods at once, and has 2"
    );
    assert_eq!(help, ["PodGroup default/train needs 1 more that name it"]);
    // One of scheduler plugins can ask for room in the whole cluster.
    let mut plugin = group("plugin", 0);
    plugin["spec"] = json!({"minMember": 2, "minResources": {"cpu": "9"}});
    let kind = kinds::COSCHEDULING_POD_GROUP;
    add(&mut cluster, kind, plugin.clone());
    let mut second = pod("second", asks("1", "1Mi"));
    second["metadata"]["labels"][POD_GROUP_LABEL] = json!("plugin");
    add(&mut cluster, kinds::POD, second);
    assert_eq!(
        said(&cluster, "labelled").0,
        "PodGroup default/plugin wants more cpu than the cluster has for it: wants 9, free 4 of 4"
    );
    plugin["spec"]["minResources"]["cpu"] = json!("4");
    add(&mut cluster, kind, plugin);
    let mut bound = chosen(&schedule::plan(&cluster, 1));
    bound.sort();
    let bound: Vec<&str> = bound.iter().map(|(pod, _)| pod.as_str()).collect();
    assert_eq!(bound, ["labelled", "second"]);
}

#[test]
fn nobody_goes_for_a_group_that_has_no_room_even_then() {
    let low = |name: &str, node: &str| placed(pod(name, asks("2", "1Mi")), node);
    let important = |count: usize| {
        let pods = members("train", count).into_iter();
        let pods = pods.map(|mut pod| {
            pod["spec"]["priority"] = json!(10);
            pod
        });
        pods.collect::<Vec<Value>>()
    };
    let full = || vec![low("one", "a"), low("two", "b")];
    let mut cluster = view(nodes(&["a", "b"]), [full(), important(5)].concat());
    add(&mut cluster, kinds::POD_GROUP, group("train", 5));
    let plan = schedule::plan(&cluster, 1);
    assert_eq!(victims(&plan), [""; 0]);
    assert!(waits(&plan).iter().all(|(_, node)| node.is_none()));
    let mut cluster = view(nodes(&["a", "b"]), [full(), important(3)].concat());
    add(&mut cluster, kinds::POD_GROUP, group("train", 3));
    let plan = schedule::plan(&cluster, 1);
    assert_eq!(victims(&plan), ["one", "two"]);
    assert!(chosen(&plan).is_empty(), "they go when all have room");
    assert!(waits(&plan).iter().all(|(_, node)| node.is_some()));
}

#[test]
fn of_two_groups_that_lost_pods_the_older_gets_the_others_room() {
    let there =
        |group: &str, node: &str| placed(member(group, &format!("{group}-there"), "1"), node);
    let mut pods = vec![there("older", "a"), there("younger", "b")];
    for group in ["older", "younger"] {
        pods.push(member(group, &format!("{group}-back"), "2"));
    }
    let mut cluster = view(nodes(&["a", "b"]), pods);
    let mut younger = group("younger", 2);
    younger["metadata"]["creationTimestamp"] = json!("2030-01-01T00:30:00Z");
    add(&mut cluster, kinds::POD_GROUP, group("older", 2));
    add(&mut cluster, kinds::POD_GROUP, younger);
    let plan = schedule::plan(&cluster, 1);
    assert_eq!(victims(&plan), ["younger-there"]);
    assert!(chosen(&plan).is_empty());
}

#[test]
fn two_groups_never_hold_half_of_a_cluster_each() {
    for seed in 0..20 {
        let mut world = World::new(seed);
        world.add_namespace("default");
        world.add_node("a", "2", "4Gi");
        world.add_node("b", "2", "4Gi");
        for name in ["one", "two"] {
            world.create(kinds::POD_GROUP, group(name, 3)).unwrap();
        }
        for (one, two) in members("one", 3).into_iter().zip(members("two", 3)) {
            world.create(kinds::POD, one).unwrap();
            world.create(kinds::POD, two).unwrap();
        }
        let on_nodes = |world: &World| {
            let pods = world.active_pods().into_iter();
            let pods = pods.filter(|pod| pod["spec"]["nodeName"].is_string());
            let names = pods.filter_map(|pod| pod["metadata"]["name"].as_str());
            names.map(str::to_owned).collect::<Vec<String>>()
        };
        world.settle();
        let first = on_nodes(&world);
        assert_eq!(first.len(), 3, "{first:?}");
        assert!(first.iter().all(|name| name[..3] == first[0][..3]));
        // The other has its turn when the first is done.
        for name in &first {
            let key = ObjectKey::new("default", name.clone());
            world.delete(kinds::POD, key, None, "Background").unwrap();
        }
        world.settle();
        let second = on_nodes(&world);
        assert_eq!(second.len(), 3, "{second:?}");
        assert!(second.iter().all(|name| !first.contains(name)));
        bound_once(&world).unwrap();
        not_overcommitted(&world).unwrap();
        world.assert_fixpoint();
    }
}

#[test]
fn a_rehearsal_places_a_group_as_the_scheduler_would() {
    let cluster = view(nodes(&["a", "b"]), Vec::new());
    let outlook = |parallelism: usize| {
        let mut job = json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": "train", "namespace": "default"},
            "spec": {"template": {"spec": asks("1", "1Mi")}},
        });
        job["spec"]["parallelism"] = json!(parallelism);
        job["spec"]["completions"] = json!(parallelism);
        let spec = &mut job["spec"]["template"]["spec"];
        spec["restartPolicy"] = json!("Never");
        spec["schedulingGroup"] = json!({"podGroupName": "train"});
        let group = group("train", i64::try_from(parallelism).unwrap());
        let objects = vec![(kinds::POD_GROUP.clone(), group), (kinds::JOB.clone(), job)];
        let mut outlooks = schedule::rehearse(cluster.clone(), objects, &|_| {}).unwrap();
        assert_eq!(outlooks.len(), 1, "a group has no pods of its own");
        outlooks.remove(0)
    };
    let fits = outlook(4);
    assert_eq!(fits.pods.len(), 4);
    assert!(fits.pods.iter().all(|pod| pod.node.is_some()));
    let waits = outlook(5);
    assert!(waits.pods.iter().all(|pod| pod.node.is_none()));
    let message = waits.obstacle.unwrap().message.unwrap();
    assert!(message.contains("room for 4"), "{message}");
}
