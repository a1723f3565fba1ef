//! Tests for scheduling explanations and what-if simulation.

use serde_json::{Value, json};
use trireme_controllers::scheduler::{self, Explanation, Outcome};
use trireme_controllers::{Change, ObjectKey, View};
use trireme_model::kinds::{self, Kind};
use trireme_model::volumes::{DIRECTORY, LOCAL_PATH};

use crate::scheduling::{bindings, node, placed, pod, requesting, view};

fn explain(view: &View, pod: &str) -> Explanation {
    scheduler::explain(view, &ObjectKey::new("default", pod)).unwrap()
}

/// Returns one line for each rejected node, with all its reasons.
fn rejections(explanation: &Explanation) -> Vec<String> {
    let rejected = explanation.nodes.iter().filter(|it| !it.reasons.is_empty());
    rejected
        .map(|node| {
            let reasons = node.reasons.iter();
            let reasons = reasons.map(|it| format!("{}: {}", it.reason, it.detail));
            format!("{}: {}", node.node, reasons.collect::<Vec<_>>().join("; "))
        })
        .collect()
}

#[test]
fn an_explanation_gives_every_node_its_reason_or_score() {
    let tainted =
        json!({"spec": {"taints": [{"key": "role", "value": "x", "effect": "NoSchedule"}]}});
    let cluster = view(
        vec![
            node("a", json!({})),
            node("b", tainted),
            node("c", json!({})),
        ],
        vec![
            placed(pod("other", requesting("1", "1Gi")), "c"),
            pod("p", requesting("1", "1Gi")),
        ],
    );

    let explanation = scheduler::explain(&cluster, &ObjectKey::new("default", "p")).unwrap();
    assert_eq!(explanation.message, None);
    let names: Vec<&str> = explanation
        .nodes
        .iter()
        .map(|it| it.node.as_str())
        .collect();
    assert_eq!(names, ["a", "c", "b"]);
    assert!(explanation.nodes[0].total > explanation.nodes[1].total);

    let score = |node: usize, plugin: &str| {
        let scores = &explanation.nodes[node].scores;
        scores.iter().find(|it| it.plugin == plugin).unwrap().score
    };

    // `NodeResourcesFit` averages the free percentages of CPU and memory. With the pod on it, node `a` would have 1 of
    // 2 CPUs free (50%) and 3 of 4 GiB free (75%).
    assert_eq!(score(0, "NodeResourcesFit"), (50 + 75) / 2);
    assert_eq!(score(1, "NodeResourcesFit"), 25, "(0 + 50) / 2");
    let reason = &explanation.nodes[2].reasons[0];
    assert_eq!(reason.plugin, "TaintToleration");
    assert_eq!(reason.reason, "node(s) had untolerated taint {role: x}");
}

#[test]
fn every_reason_has_its_amounts_labels_and_names() {
    let mut hard = requesting("3", "1Gi");
    hard["nodeSelector"] = json!({"disk": "ssd"});
    hard["priority"] = json!(5);
    let slow = json!({"metadata": {"labels": {"disk": "hdd"}},
        "spec": {"taints": [{"key": "role", "value": "x", "effect": "NoSchedule"}]}});
    let fast =
        json!({"metadata": {"labels": {"disk": "ssd"}}, "status": {"allocatable": {"cpu": "4"}}});
    let mut other = placed(pod("other", requesting("2800m", "1Gi")), "b");
    other["spec"]["priority"] = json!(7);
    let cluster = view(
        vec![node("a", slow), node("b", fast)],
        vec![other, pod("p", hard)],
    );
    let explanation = explain(&cluster, "p");
    assert_eq!(
        rejections(&explanation),
        [
            "a: node(s) had untolerated taint {role: x}: NoSchedule, which the pod does not tolerate; node(s) \
             didn't match Pod's node affinity/selector: requires disk=ssd, node has hdd; Insufficient cpu: \
             requested 3, free 2 of 2",
            "b: Insufficient cpu: requested 3, free 1.2 of 4",
        ]
    );
    assert_eq!(
        explanation.help,
        ["the pod would fit on b by preempting default/other, which requires a priority above 7"]
    );
}

#[test]
fn explanation_matches_scheduler_plan() {
    // The scheduling explanation for a pod must account for the pods ahead of it in the queue. Here, a higher-priority
    // pod takes capacity that currently looks free.
    let mut important = pod("important", requesting("2", "1Gi"));
    important["spec"]["priority"] = json!(10);
    let cluster = view(
        vec![node("a", json!({})), node("b", json!({}))],
        vec![
            important,
            pod("p", requesting("2", "1Gi")),
            pod("q", requesting("1", "1Gi")),
        ],
    );
    for (name, node) in bindings(&scheduler::plan(&cluster, 0)) {
        assert_eq!(explain(&cluster, &name).next, Some(node));
    }
    let pending = explain(&cluster, "q");
    assert_eq!(pending.next, None);
    assert!(pending.message.unwrap().contains("2 Insufficient cpu"));
}

#[test]
fn bound_pod_is_scored_without_its_own_usage() {
    let cluster = view(
        vec![node("a", json!({})), node("b", json!({}))],
        vec![placed(pod("p", requesting("2", "1Gi")), "b")],
    );
    let explanation = explain(&cluster, "p");
    assert_eq!(explanation.node.as_deref(), Some("b"));
    assert_eq!(explanation.nodes[0].total, explanation.nodes[1].total);
}

#[test]
fn blocked_pods_get_suggestions() {
    let gated = pod("gated", json!({"schedulingGates": [{"name": "quota"}]}));
    let claims = |name: &str| json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]});
    let mut cluster = view(
        vec![node("a", json!({}))],
        vec![
            gated,
            pod("missing", claims("none")),
            pod("unbound", claims("data")),
        ],
    );
    let claim = json!({"metadata": {"name": "data", "namespace": "default", "uid": "data"},
        "spec": {"storageClassName": "fast", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    cluster.update(kind, Change::Upsert(claim)).unwrap();
    let help = |pod: &str| explain(&cluster, pod).help;
    assert_eq!(
        help("gated"),
        ["remove the scheduling gate quota, or wait for its controller to remove it"]
    );
    assert_eq!(
        help("missing"),
        ["create PersistentVolumeClaim default/none"]
    );
    assert_eq!(
        help("unbound"),
        ["claim default/data uses StorageClass fast, which does not exist"]
    );
}

fn simulate(view: &View, objects: Vec<(&Kind, Value)>) -> Vec<Outcome> {
    let objects = objects.into_iter().map(|(kind, mut object)| {
        object["apiVersion"] = kind.api_version().into();
        object["kind"] = kind.kind().into();
        object["metadata"]["namespace"] = json!("default");
        (kind.clone(), object)
    });
    scheduler::simulate(
        view.clone(),
        objects.collect(),
        &|_| {},
        trireme_rules::OBJECT_RULES,
    )
    .unwrap()
}

fn workload(name: &str, replicas: i32, cpu: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {
        "replicas": replicas,
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": requesting(cpu, "64Mi")},
    }})
}

fn node_names(outcome: &Outcome) -> Vec<&str> {
    let nodes = outcome
        .pods
        .iter()
        .map(|pod| pod.node.as_deref().unwrap_or("-"));
    let mut nodes: Vec<&str> = nodes.collect();
    nodes.sort();
    nodes
}

#[test]
fn what_if_runs_workload_controllers() {
    let with_local_path = json!({"metadata": {"annotations": {DIRECTORY: "/volumes"}}});
    let mut cluster = view(
        vec![
            node("a", with_local_path.clone()),
            node("b", with_local_path),
        ],
        vec![placed(pod("old", requesting("1", "1Gi")), "a")],
    );
    let class = json!({"metadata": {"name": "local-path", "uid": "class",
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": LOCAL_PATH, "volumeBindingMode": "WaitForFirstConsumer"});
    cluster
        .update(kinds::STORAGE_CLASS, Change::Upsert(class))
        .unwrap();

    let mut agent = workload("agent", 0, "100m");
    agent["spec"].as_object_mut().unwrap().remove("replicas");
    let mut database = workload("db", 2, "100m");
    database["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]);

    let job = json!({"metadata": {"name": "once"}, "spec": {"completions": 5, "parallelism": 2,
        "template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "web:1"}]}}}});
    let outcomes = simulate(
        &cluster,
        vec![
            (kinds::DEPLOYMENT, workload("web", 3, "700m")),
            (kinds::DAEMON_SET, agent),
            (kinds::STATEFUL_SET, database),
            (kinds::JOB, job),
            (
                kinds::POD,
                json!({"metadata": {"name": "huge"}, "spec": requesting("3", "1Gi")}),
            ),
        ],
    );
    assert_eq!(
        node_names(&outcomes[0]),
        ["a", "b", "b"],
        "node a has one free CPU and node b has two"
    );
    assert_eq!(node_names(&outcomes[1]), ["a", "b"]);
    assert_eq!(outcomes[2].pods.len(), 2);
    assert!(outcomes[2].pods.iter().all(|pod| pod.node.is_some()));
    assert_eq!(
        outcomes[3].pods.len(),
        2,
        "the Job must have as many pods as its parallelism"
    );
    assert_eq!(node_names(&outcomes[4]), ["-"]);
    let obstacle = outcomes[4].obstacle.as_ref().unwrap();
    assert!(rejections(obstacle)[0].contains("Insufficient cpu: requested 3"));
}

#[test]
fn what_if_updates_existing_workloads() {
    let cluster = view(vec![node("a", json!({})), node("b", json!({}))], vec![]);
    let outcome = |cluster: &View, replicas: i32, cpu: &str| {
        let web = (kinds::REPLICA_SET, workload("web", replicas, cpu));
        simulate(cluster, vec![web]).remove(0)
    };
    assert_eq!(node_names(&outcome(&cluster, 2, "1500m")), ["a", "b"]);
    let mut set = workload("web", 1, "1500m");
    set["metadata"]["namespace"] = json!("default");
    set["metadata"]["uid"] = json!("web");
    let mut running = placed(pod("web-1", requesting("1500m", "64Mi")), "b");
    running["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet",
        "name": "web", "uid": "web", "controller": true}]);
    let mut cluster = view(
        vec![node("a", json!({})), node("b", json!({}))],
        vec![running],
    );
    cluster
        .update(kinds::REPLICA_SET, Change::Upsert(set))
        .unwrap();
    let grown = outcome(&cluster, 3, "1500m");
    assert_eq!(
        node_names(&grown),
        ["-", "a", "b"],
        "the second pod must be added next to the running one"
    );
    assert!(outcome(&cluster, 0, "1500m").pods.is_empty());
}
