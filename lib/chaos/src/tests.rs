//! Runs the controller on objects in memory, and plays the nodes' part.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::patch::merge;

use super::*;

const START: &str = "2026-01-01T00:00:00Z";

fn experiment(kind: &str, spec: Value) -> Value {
    let base = json!({
        "kind": kind, "metadata": {"name": "test", "namespace": "shop", "uid": "e", "creationTimestamp": START},
        "spec": {"mode": "all", "selector": {"labelSelectors": {"app": "web"}}},
    });
    merge(&base, &json!({"spec": spec})).unwrap()
}

struct Cluster {
    experiment: Value,
    pods: Vec<Value>,
    is_enabled: bool,
    now: Timestamp,
}

impl Cluster {
    fn new(kind: &str, spec: Value) -> Cluster {
        let pods = [("shop", "web"), ("shop", "web"), ("shop", "db"), ("other", "web")].iter().zip(0..).map(|((namespace, app), n)| {
            json!({
                "metadata": {"namespace": namespace, "name": format!("p{n}"), "uid": format!("u{n}"), "labels": {"app": app}},
                "spec": {"nodeName": format!("n{n}")}, "status": {"podIPs": [{"ip": format!("10.0.0.{n}")}]},
            })
        });
        let mut cluster = Cluster {
            experiment: experiment(kind, spec),
            pods: pods.collect(),
            is_enabled: true,
            now: START.parse().unwrap(),
        };
        cluster.settle();
        cluster
    }

    fn settle(&mut self) -> Plan {
        for _ in 0..10 {
            let get_node = &|name: &str| Some(json!({"metadata": {"labels": {"zone": name}}}));
            let plan = reconcile(&Inputs {
                experiment: &self.experiment,
                is_enabled: self.is_enabled,
                pods: Some(&self.pods),
                get_node,
                now: self.now,
            });
            if plan.writes.is_empty() {
                return plan;
            }

            for write in plan.writes {
                match write {
                    Write::PatchPod { name, patch } => {
                        let pod = self
                            .pods
                            .iter_mut()
                            .find(|pod| meta::name(pod) == name)
                            .unwrap();
                        *pod = merge(pod, &patch).unwrap();
                    }
                    Write::DeletePod { uid, .. } => self.pods.retain(|pod| meta::uid(pod) != uid),
                    Write::PatchExperiment { patch, .. } => {
                        self.experiment = merge(&self.experiment, &patch).unwrap()
                    }
                    Write::Event { .. } => {}
                }
            }
        }
        panic!("the controller does not converge");
    }

    fn faults(&self) -> Vec<(&str, Action)> {
        let fault = |pod| Fault::active(Some(&meta::annotations(pod)), Timestamp::MIN).pop();
        self.pods
            .iter()
            .filter_map(|pod| Some((meta::name(pod), fault(pod)?.1.action)))
            .collect()
    }
}

#[test]
fn a_fault_ends_on_expiry_pause_deletion_and_disabling() {
    let ends: [fn(&mut Cluster); 4] = [
        |cluster| cluster.now += Duration::from_secs(3600),
        |cluster| meta::set_annotation(&mut cluster.experiment, PAUSE_ANNOTATION, "true"),
        |cluster| meta::set_deletion(&mut cluster.experiment, cluster.now, 0),
        |cluster| cluster.is_enabled = false,
    ];
    for end in ends {
        let mut cluster = Cluster::new("PodChaos", json!({"action": "pod-failure"}));
        assert_eq!(
            cluster.faults(),
            [("p0", Action::PodFailure), ("p1", Action::PodFailure)]
        );
        end(&mut cluster);
        cluster.settle();
        assert_eq!(cluster.faults(), []);
    }
}

#[test]
fn pod_kill_spares_a_replacement_with_the_same_name() {
    let mut cluster = Cluster::new(
        "PodChaos",
        json!({"action": "pod-kill", "selector": {"nodeSelectors": {"zone": "n1"}}}),
    );
    assert_eq!(
        cluster.pods.iter().map(meta::name).collect::<Vec<_>>(),
        ["p0", "p2", "p3"]
    );
    cluster
        .pods
        .push(json!({"metadata": {"namespace": "shop", "name": "p1", "uid": "new"}}));
    // The leader failed between the deletion and the status update.
    cluster.experiment["status"]["experiment"]["containerRecords"][0] =
        json!({"id": "shop/p1", "uid": "u1"});
    assert!(cluster.settle().is_finished);
    assert_eq!(cluster.pods.len(), 4);
}

#[test]
fn the_condition_reports_the_result_of_the_node() {
    let mut cluster = Cluster::new(
        "PodChaos",
        json!({"action": "pod-failure", "selector": {"pods": {"shop": ["p2"]}}}),
    );
    for (result, expected) in [
        (
            "broken",
            json!({"type": "AllInjected", "status": "False", "reason": "shop/p2: broken"}),
        ),
        (INJECTED, json!({"type": "AllInjected", "status": "True"})),
    ] {
        meta::set_annotation(&mut cluster.pods[2], &format!("{RESULT_PREFIX}e"), result);
        cluster.settle();
        assert_eq!(cluster.experiment["status"]["conditions"][1], expected);
    }
}

#[test]
fn incoming_packets_are_shaped_at_their_sender() {
    let target = json!({"mode": "one", "selector": {"labelSelectors": {"app": "db"}}});
    let spec = json!({"action": "delay", "delay": {"latency": "10ms"}, "direction": "from", "target": target, "selector": {"nodes": ["n0"]}});
    let expected = NetworkFault {
        qdisc: Some("netem delay 10000us 0us 0%".into()),
        egress: vec!["10.0.0.0".into()],
        ingress: vec![],
    };
    assert_eq!(
        Cluster::new("NetworkChaos", spec).faults(),
        [("p2", Action::Network(expected))]
    );
}

#[test]
fn paths_match_with_wildcards() {
    for (path, expected) in [
        ("*", true),
        ("/a*c", true),
        ("/a?/*", true),
        ("/*b", false),
        ("/ab", false),
        ("/ab/abc*", true),
    ] {
        let Action::Http(fault) =
            Experiment::parse(&experiment("HTTPChaos", json!({"port": 80, "path": path})))
                .unwrap()
                .action
        else {
            panic!("wrong action")
        };
        assert_eq!(
            fault.matches_request(&::http::Method::GET, "/ab/abc", &Default::default()),
            expected,
            "{path}"
        );
    }
}

#[test]
fn errors_name_the_field() {
    for (kind, spec, field) in [
        ("PodChaos", json!({"action": "pod-freeze"}), "action"),
        (
            "PodChaos",
            json!({"action": "pod-failure", "duration": "25h"}),
            "duration",
        ),
        (
            "PodChaos",
            json!({"action": "pod-kill", "mode": "fixed"}),
            "value",
        ),
        (
            "PodChaos",
            json!({"action": "pod-kill", "selector": {"namespaces": ["other"]}}),
            "selector.namespaces",
        ),
        (
            "NetworkChaos",
            json!({"action": "partition", "target": {"selector": {"pods": {"other": ["a"]}}}}),
            "target.selector.pods",
        ),
        (
            "NetworkChaos",
            json!({"action": "partition", "externalTargets": ["1.1.1.1 }; flush"]}),
            "externalTargets",
        ),
        (
            "NetworkChaos",
            json!({"action": "loss", "loss": {"loss": "5 limit 1"}}),
            "loss.loss",
        ),
        (
            "StressChaos",
            json!({"stressngStressors": "--clone 2"}),
            "stressngStressors",
        ),
        (
            "StressChaos",
            json!({"stressors": {"memory": {"size": "lots"}}}),
            "stressors.memory.size",
        ),
        (
            "HTTPChaos",
            json!({"port": 80, "replace": {"headers": {"a": "b\r\nc: d"}}}),
            "replace.headers",
        ),
    ] {
        let error = Experiment::parse(&experiment(kind, spec))
            .err()
            .expect(field)
            .to_string();
        assert!(error.starts_with(&format!("spec.{field}:")), "{error}");
    }
}

#[test]
fn a_peer_can_have_a_prefix_and_a_port() {
    assert_eq!(
        split_peer("10.0.0.0/8:22"),
        Some(("10.0.0.0", Some(8), Some(22)))
    );
    assert_eq!(
        split_peer("example.com:443"),
        Some(("example.com", None, Some(443)))
    );
    assert_eq!(
        split_peer("[fd00::1]:80"),
        Some(("fd00::1", None, Some(80)))
    );
    assert_eq!(split_peer("::/0"), Some(("::", Some(0), None)));
    assert_eq!(
        ["10.0.0.0/33", "example.com/8", "a:65536"].map(split_peer),
        [None; 3]
    );
}
