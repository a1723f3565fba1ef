//! Tests for gang scheduling.

use serde_json::{Value, json};
use trireme_controllers::{Action, Change, ObjectKey, Plan, View, scheduler};
use trireme_model::kinds::{self, Kind, POD_GROUP_LABEL};
use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::{bound_once, not_overcommitted};

use crate::scheduling::{bindings, node, placed, pod, requesting, view};

fn group(name: &str, min_count: i64) -> Value {
    json!({
        "apiVersion": "scheduling.k8s.io/v1alpha2", "kind": "PodGroup",
        "metadata": {
            "name": name, "namespace": "default", "uid": name, "creationTimestamp": "2030-01-01T00:00:00Z",
        },
        "spec": {"schedulingPolicy": {"gang": {"minCount": min_count}}},
    })
}

fn member(group: &str, name: &str, cpu: &str) -> Value {
    let mut pod = pod(name, requesting(cpu, "1Mi"));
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

/// Returns the message and the nominated node of each unschedulable pod.
fn unschedulable(plan: &Plan) -> Vec<(String, Option<String>)> {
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
fn gang_is_scheduled_all_or_nothing() {
    let other = placed(pod("other", requesting("1", "1Mi")), "a");
    let pods = [members("train", 4), vec![other]].concat();
    let mut cluster = view(nodes(&["a", "b"]), pods);
    add(&mut cluster, kinds::POD_GROUP, group("train", 4));
    let plan = scheduler::plan(&cluster, 1);
    assert!(bindings(&plan).is_empty());
    let message = "PodGroup default/train requires 4 pods, but only 3 fit. For the next pod, 0/2 nodes are available: 2 \
         Insufficient cpu.";
    assert_eq!(unschedulable(&plan), vec![(message.to_owned(), None); 4]);
    // A gang (PodGroup) that does not fit reserves no resources while it is pending, so an unrelated small pod is still
    // scheduled.
    let small = pod("small", requesting("1", "1Mi"));
    add(&mut cluster, kinds::POD, small);
    let bound = bindings(&scheduler::plan(&cluster, 1));
    assert_eq!(bound.len(), 1);
    assert_eq!(bound[0].0, "small");
    let key = ObjectKey::new("default", "small");
    cluster.update(kinds::POD, Change::Delete(key)).unwrap();
    add(&mut cluster, kinds::NODE, node("c", json!({})));
    for seed in 0..20 {
        assert_eq!(bindings(&scheduler::plan(&cluster, seed)).len(), 4);
    }
}

#[test]
fn incomplete_gang_reports_what_is_missing() {
    let mut labelled = pod("labelled", requesting("1", "1Mi"));
    labelled["metadata"]["labels"][POD_GROUP_LABEL] = json!("plugin");
    let pods = [members("train", 2), vec![labelled]].concat();
    let mut cluster = view(nodes(&["a", "b"]), pods);
    let explain = |cluster: &View, pod: &str| {
        let explanation = scheduler::explain(cluster, &ObjectKey::new("default", pod)).unwrap();
        (explanation.message.unwrap(), explanation.help)
    };
    let (message, help) = explain(&cluster, "train-0");
    assert_eq!(message, "PodGroup default/train not found");
    assert_eq!(help, ["create PodGroup default/train"]);
    add(&mut cluster, kinds::POD_GROUP, group("train", 3));

    let (message, help) = explain(&cluster, "train-1");
    assert_eq!(
        message,
        "PodGroup default/train requires 3 pods, but has only 2"
    );
    assert_eq!(help, ["PodGroup default/train needs 1 more member pod(s)"]);

    // A scheduler-plugins (coscheduling) PodGroup with `minResources` is scheduled only if the cluster as a whole has
    // those resources free.
    let mut plugin = group("plugin", 0);
    plugin["spec"] = json!({"minMember": 2, "minResources": {"cpu": "9"}});
    let kind = kinds::COSCHEDULING_POD_GROUP;
    add(&mut cluster, kind, plugin.clone());

    let mut second = pod("second", requesting("1", "1Mi"));
    second["metadata"]["labels"][POD_GROUP_LABEL] = json!("plugin");
    add(&mut cluster, kinds::POD, second);
    assert_eq!(
        explain(&cluster, "labelled").0,
        "PodGroup default/plugin requires more cpu than the cluster has available: requested 9, free 4 of 4"
    );
    plugin["spec"]["minResources"]["cpu"] = json!("4");
    add(&mut cluster, kind, plugin);

    let mut bound = bindings(&scheduler::plan(&cluster, 1));
    bound.sort();
    let bound: Vec<&str> = bound.iter().map(|(pod, _)| pod.as_str()).collect();
    assert_eq!(bound, ["labelled", "second"]);
}

#[test]
fn no_preemption_unless_the_whole_gang_fits() {
    let low = |name: &str, node: &str| placed(pod(name, requesting("2", "1Mi")), node);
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
    let plan = scheduler::plan(&cluster, 1);
    assert_eq!(victims(&plan), [""; 0]);
    assert!(unschedulable(&plan).iter().all(|(_, node)| node.is_none()));
    let mut cluster = view(nodes(&["a", "b"]), [full(), important(3)].concat());
    add(&mut cluster, kinds::POD_GROUP, group("train", 3));
    let plan = scheduler::plan(&cluster, 1);
    assert_eq!(victims(&plan), ["one", "two"]);
    assert!(
        bindings(&plan).is_empty(),
        "no pod may be bound until all of them fit"
    );
    assert!(unschedulable(&plan).iter().all(|(_, node)| node.is_some()));
}

#[test]
fn older_incomplete_gang_preempts_younger_one() {
    let running_member =
        |group: &str, node: &str| placed(member(group, &format!("{group}-there"), "1"), node);
    let mut pods = vec![running_member("older", "a"), running_member("younger", "b")];
    for group in ["older", "younger"] {
        pods.push(member(group, &format!("{group}-back"), "2"));
    }
    let mut cluster = view(nodes(&["a", "b"]), pods);
    let mut younger = group("younger", 2);
    younger["metadata"]["creationTimestamp"] = json!("2030-01-01T00:30:00Z");
    add(&mut cluster, kinds::POD_GROUP, group("older", 2));
    add(&mut cluster, kinds::POD_GROUP, younger);
    let plan = scheduler::plan(&cluster, 1);
    assert_eq!(victims(&plan), ["younger-there"]);
    assert!(bindings(&plan).is_empty());
}

#[test]
fn two_gangs_do_not_deadlock() {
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
        // Delete the pods of the gang that was scheduled first. The other gang then fits and is scheduled.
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
fn what_if_applies_gang_scheduling() {
    let cluster = view(nodes(&["a", "b"]), Vec::new());
    let outcome = |parallelism: usize| {
        let mut job = json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": "train", "namespace": "default"},
            "spec": {"template": {"spec": requesting("1", "1Mi")}},
        });
        job["spec"]["parallelism"] = json!(parallelism);
        job["spec"]["completions"] = json!(parallelism);
        let spec = &mut job["spec"]["template"]["spec"];
        spec["restartPolicy"] = json!("Never");
        spec["schedulingGroup"] = json!({"podGroupName": "train"});
        let group = group("train", i64::try_from(parallelism).unwrap());
        let objects = vec![(kinds::POD_GROUP.clone(), group), (kinds::JOB.clone(), job)];
        let mut outcomes = scheduler::simulate(
            cluster.clone(),
            objects,
            &|_| {},
            trireme_rules::OBJECT_RULES,
        )
        .unwrap();
        assert_eq!(
            outcomes.len(),
            1,
            "a PodGroup must not get an outcome of its own"
        );
        outcomes.remove(0)
    };

    let fits = outcome(4);
    assert_eq!(fits.pods.len(), 4);
    assert!(fits.pods.iter().all(|pod| pod.node.is_some()));
    let waits = outcome(5);
    assert!(waits.pods.iter().all(|pod| pod.node.is_none()));
    let message = waits.obstacle.unwrap().message.unwrap();
    assert!(message.contains("only 4 fit"), "{message}");
}
