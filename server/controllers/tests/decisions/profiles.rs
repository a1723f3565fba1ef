//! Tests for scheduler profiles: each pod is scheduled by the profile in its `spec.schedulerName`.

use serde_json::{Value, json};
use trireme_controllers::{Action, Change, ObjectKey, View, scheduler};
use trireme_model::kinds;
use trireme_model::scheduler::{CONFIG_MAP, CONFIG_NAMESPACE};

use crate::scheduling::{bindings, node, placed, pod, requesting, view};

/// Adds the scheduler ConfigMap with these profiles.
fn configure(view: &mut View, profiles: &str) {
    let file = format!(
        "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\nprofiles:\n{profiles}"
    );
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": CONFIG_MAP, "namespace": CONFIG_NAMESPACE, "uid": "config"},
        "data": {"config.yaml": file},
    });
    view.update(kinds::CONFIG_MAP, Change::Upsert(object))
        .unwrap();
    let names: Vec<&str> = view.schedulers().names().collect();
    assert!(names.len() > 1, "the scheduler configuration is invalid");
}

fn pod_with_scheduler(scheduler: &str, name: &str, spec: Value) -> Value {
    let mut pod = pod(name, spec);
    pod["spec"]["schedulerName"] = scheduler.into();
    pod
}

/// Returns the condition message of the only pending pod.
fn failure_message(view: &View) -> String {
    let plan = scheduler::plan(view, 1);
    assert_eq!(plan.intents.len(), 1, "{plan:?}");
    match &plan.intents[0].action {
        Action::UpdateStatus { object, .. } => {
            let message = &object["status"]["conditions"][0]["message"];
            message.as_str().unwrap().to_owned()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_profile_has_its_own_scoring_strategy() {
    let nodes = ["empty", "full"].map(|name| node(name, json!({})));
    let existing = placed(pod("there", requesting("1", "2Gi")), "full");
    let mut cluster = view(
        nodes.to_vec(),
        vec![
            existing,
            pod_with_scheduler("packed", "dense", requesting("500m", "1Gi")),
            pod_with_scheduler("default-scheduler", "wide", requesting("500m", "1Gi")),
        ],
    );
    let placements = |view: &View| {
        let mut pods = bindings(&scheduler::plan(view, 1));
        pods.sort();
        pods
    };

    // The scheduler profile `packed` does not exist yet. The pod `dense`, which requests that profile, is therefore
    // ignored and gets no event or condition.
    assert_eq!(
        placements(&cluster),
        [("wide".to_owned(), "empty".to_owned())]
    );

    let explanation = scheduler::explain(&cluster, &ObjectKey::new("default", "dense")).unwrap();
    let message = explanation.message.unwrap();
    assert_eq!(
        message,
        "the pod requests scheduler packed, which is not a built-in scheduler profile"
    );
    assert!(explanation.help[0].ends_with("existing profiles: default-scheduler"));
    configure(
        &mut cluster,
        "
- schedulerName: packed
  plugins: {score: {disabled: [{name: NodeResourcesBalancedAllocation}]}}
  pluginConfig:
  - {name: NodeResourcesFit, args: {scoringStrategy: {type: MostAllocated}}}
",
    );

    let expected = [("dense", "full"), ("wide", "empty")];
    let expected = expected.map(|(pod, node)| (pod.to_owned(), node.to_owned()));
    assert_eq!(placements(&cluster), expected);
    let explanation = scheduler::explain(&cluster, &ObjectKey::new("default", "dense")).unwrap();
    let scores = &explanation.nodes[0].scores;
    assert!(
        !scores
            .iter()
            .any(|it| it.plugin == "NodeResourcesBalancedAllocation")
    );

    // With the pod on it, the node has 1.5 of 2 CPUs and 3 of 4 GiB requested. This profile favors full nodes, so the
    // `NodeResourcesFit` score is 75.
    let fit = scores.iter().find(|it| it.plugin == "NodeResourcesFit");
    assert_eq!(fit.unwrap().score, 75);
}

#[test]
fn filters_and_preemption_can_be_disabled() {
    let tainted =
        json!({"spec": {"taints": [{"key": "role", "value": "x", "effect": "NoSchedule"}]}});
    let small = placed(pod("small", requesting("1500m", "1Gi")), "b");
    let mut important = pod_with_scheduler("calm", "important", requesting("1", "1Gi"));
    important["spec"]["priority"] = json!(9);
    let mut cluster = view(vec![node("b", json!({}))], vec![small, important]);
    configure(
        &mut cluster,
        "
- schedulerName: calm
  plugins: {postFilter: {disabled: [{name: '*'}]}}
- schedulerName: bold
  plugins: {filter: {disabled: [{name: TaintToleration}]}}
",
    );
    assert_eq!(
        failure_message(&cluster),
        "0/1 nodes are available: 1 Insufficient cpu."
    );
    let key = ObjectKey::new("default", "important");
    cluster.update(kinds::POD, Change::Delete(key)).unwrap();
    let node = Change::Upsert(node("a", tainted));
    cluster.update(kinds::NODE, node).unwrap();
    for (scheduler, bound) in [("bold", 1), ("calm", 0)] {
        let pod = pod_with_scheduler(scheduler, "p", requesting("1", "1Gi"));
        cluster.update(kinds::POD, Change::Upsert(pod)).unwrap();
        assert_eq!(bindings(&scheduler::plan(&cluster, 1)).len(), bound);
    }
}

#[test]
fn profile_adds_node_affinity_and_default_spread() {
    let zoned = |name: &str, pool: &str| {
        let labels = json!({"pool": pool, "zone": name});
        node(name, json!({"metadata": {"labels": labels}}))
    };
    let nodes = ["a", "b", "c"].map(|name| zoned(name, if name == "c" { "web" } else { "batch" }));
    let pods =
        ["one", "two"].map(|name| pod_with_scheduler("batch", name, requesting("100m", "1Gi")));
    let existing = placed(pod("there", requesting("100m", "1Gi")), "a");
    let mut cluster = view(nodes.to_vec(), [vec![existing], pods.to_vec()].concat());
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "default", "uid": "service"},
        "spec": {"selector": {"app": "web"}},
    });
    cluster
        .update(kinds::SERVICE, Change::Upsert(service))
        .unwrap();
    configure(
        &mut cluster,
        "
- schedulerName: batch
  pluginConfig:
  - name: NodeAffinity
    args:
      addedAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: In, values: [batch]}]}]
  - name: PodTopologySpread
    args:
      defaultingType: List
      defaultConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]
",
    );

    // Only one pod is scheduled. Zone `c` counts for the topology spread constraint but stays empty, so a second pod in
    // any other zone would exceed the maximum skew.
    let plan = scheduler::plan(&cluster, 1);
    assert_eq!(bindings(&plan), [("one".to_owned(), "b".to_owned())]);
    let message = plan.intents.iter().find_map(|it| {
        it.event
            .as_ref()
            .filter(|it| it.reason == "FailedScheduling")
    });
    assert_eq!(
        message.unwrap().message,
        "0/3 nodes are available: 1 node(s) didn't match scheduler-enforced node affinity, \
         2 node(s) didn't match pod topology spread constraints. preemption: 0/3 nodes are available: \
         1 Preemption is not helpful for scheduling, 2 No preemption victims found for incoming pod."
    );
}
