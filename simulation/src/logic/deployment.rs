//! Test scenarios in which Deployments interact with other features. These are eviction under a PodDisruptionBudget,
//! preemption, ResourceQuota and the HorizontalPodAutoscaler.

use std::collections::BTreeMap;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::autoscaling;
use trireme_check::budget::{within_disruption_budget, within_quota};
use trireme_model::kinds;
use trireme_reference_model::cluster::invariants::{Bounds, within_bounds};
use trireme_reference_model::cluster::is_terminated;

use super::action::UserAction;
use super::drive::{FinalStateCheck, Pause, Workload, invariant_while_exists, with_pauses};
use super::manifests::{object, pod, pod_controller, pod_spec_with_cpu};
use super::observe;
use super::violation::Violation;

fn deployment(app: &str, replicas: i64, cpu: &str) -> Value {
    let spec = json!({"replicas": replicas});
    let pod = pod_spec_with_cpu("web:1", cpu);
    pod_controller(kinds::DEPLOYMENT, app, pod, spec)
}

fn budget(app: &str, mut spec: Value) -> Value {
    spec["selector"] = json!({"matchLabels": {"app": app}});
    object(kinds::POD_DISRUPTION_BUDGET, app, spec)
}

fn uncordon(node: &'static str) -> UserAction {
    UserAction::patch_spec(kinds::NODE, node, json!({"unschedulable": null}))
}

fn workload(name: &'static str, objects: Vec<Value>) -> Workload {
    Workload {
        name,
        controllers: &["deployment-controller", "replicaset-controller"],
        objects,
        cleanup: vec![UserAction::Delete(kinds::DEPLOYMENT, "web")],
        cleaned_kinds: vec![kinds::DEPLOYMENT, kinds::REPLICA_SET, kinds::POD],
        ..Workload::default()
    }
}

fn all_ready(app: &'static str, expected: i64) -> FinalStateCheck {
    Box::new(move |world| {
        let pods = observe::pods(world, app).len() as i64;
        let ready = observe::ready(world, app);
        match pods == expected && ready == expected {
            true => Ok(format!("{ready} pods of {app} are ready")),
            false => Err(Violation::WrongPodCount {
                app,
                pods,
                ready,
                expected,
            }),
        }
    })
}

/// Returns a workload that drains the nodes one after the other, as fast as the disruption budget allows.
pub fn node_drain(random: &mut ChaCha8Rng) -> Workload {
    let replicas = random.random_range(3..=5);
    let max_unavailable = random.random_range(1..=2);
    let rule = match random.random_bool(0.5) {
        true => json!({"maxUnavailable": max_unavailable}),
        false => json!({"minAvailable": replicas - max_unavailable}),
    };
    let objects = vec![deployment("web", replicas, "100m"), budget("web", rule)];
    let mut workload = workload("node drain", objects);
    workload.controllers = &["disruption-controller", "replicaset-controller"];
    workload.late_writes = true;
    for node in ["n1", "n2"] {
        let drain = UserAction::Drain(node);
        let attempts = vec![drain.clone(); 8];
        workload.actions.extend(with_pauses(attempts, random, 15));
        workload.actions.push((drain, Pause::seconds(60)));
        workload.actions.push((uncordon(node), Pause::steps(0)));
    }

    workload.invariant = invariant_while_exists(kinds::DEPLOYMENT, "web", move |world, _| {
        within_disruption_budget(observe::ready(world, "web"), replicas - max_unavailable)
    });
    workload.final_state = all_ready("web", replicas);
    workload
        .cleanup
        .push(UserAction::Delete(kinds::POD_DISRUPTION_BUDGET, "web"));
    workload
}

/// Returns a workload in which high-priority pods preempt other pods. The preempted pods are those that no
/// PodDisruptionBudget protects.
pub fn preemption(random: &mut ChaCha8Rng) -> Workload {
    let objects = vec![
        deployment("guarded", 2, "1"),
        deployment("web", 2, "1"),
        budget("guarded", json!({"maxUnavailable": 0})),
    ];
    let mut workload = workload("preemption", objects);
    workload.cores = "2";
    let mut spec = pod_spec_with_cpu("web:1", "1");
    spec["priority"] = json!(10);
    let create = |name| UserAction::Create(pod(name, "important", spec.clone()));
    workload.actions = with_pauses([create("first"), create("second")], random, 40);

    workload.invariant = invariant_while_exists(kinds::DEPLOYMENT, "guarded", |world, _| {
        within_disruption_budget(observe::ready(world, "guarded"), 2)
    });
    workload.final_state = Box::new(|world| {
        let ready = ["important", "guarded", "web"].map(|app| observe::ready(world, app));
        match ready {
            [2, 2, 0] => Ok(format!("ready: {ready:?}")),
            _ => Err(Violation::WrongPodsPreempted { ready }),
        }
    });
    workload.cleanup.extend([
        UserAction::Delete(kinds::DEPLOYMENT, "guarded"),
        UserAction::Delete(kinds::POD, "first"),
        UserAction::Delete(kinds::POD, "second"),
        UserAction::Delete(kinds::POD_DISRUPTION_BUDGET, "guarded"),
    ]);
    workload
}

/// Returns a workload whose ResourceQuota is too small for its Deployment, and is increased later.
pub fn resource_quota(random: &mut ChaCha8Rng) -> Workload {
    let max_pods: u32 = random.random_range(1..=4);
    let hard = json!({"pods": max_pods.to_string(), "requests.cpu": "350m"});
    let quota = object(kinds::RESOURCE_QUOTA, "all", json!({"hard": hard}));
    let mut workload = workload("ResourceQuota", vec![quota]);
    workload.controllers = &["resourcequota-controller", "replicaset-controller"];

    let create = UserAction::Create(deployment("web", 5, "100m"));
    let raised = json!({"hard": {"pods": "8", "requests.cpu": "800m"}});
    let raise_quota = UserAction::patch_spec(kinds::RESOURCE_QUOTA, "all", raised);
    workload.actions = vec![
        (create, Pause::random_steps(random, 80)),
        // Drain a node while the ResourceQuota is exhausted. Each evicted pod frees quota for exactly one replacement
        // pod.
        (UserAction::Drain("n1"), Pause::seconds(50)),
        (uncordon("n1"), Pause::random_steps(random, 40)),
        (raise_quota, Pause::random_steps(random, 40)),
    ];
    workload.convergence_s = 90;
    workload.invariant = invariant_while_exists(kinds::RESOURCE_QUOTA, "all", |world, quota| {
        let hard = |name: &str| -> i64 {
            let text = quota["spec"]["hard"][name].as_str().unwrap_or_default();
            text.trim_end_matches('m').parse().unwrap_or(0)
        };
        let pods = observe::pods(world, "web").into_iter();
        let pods = pods.filter(|pod| !is_terminated(pod)).count() as i64;
        let amounts = |pods: i64, cpu: i64| -> BTreeMap<String, i64> {
            [("pods".to_owned(), pods), ("requests.cpu".to_owned(), cpu)].into()
        };
        let hard = amounts(hard("pods"), hard("requests.cpu"));
        within_quota(&amounts(pods, 100 * pods), &hard)
    });
    workload.final_state = all_ready("web", 5);
    workload
        .cleanup
        .push(UserAction::Delete(kinds::RESOURCE_QUOTA, "all"));
    workload.cleaned_kinds.push(kinds::RESOURCE_QUOTA);
    workload
}

/// Returns a HorizontalPodAutoscaler test scenario. The pods' CPU usage is first twice the autoscaler's target, and
/// then almost zero.
pub fn autoscaling_workload(random: &mut ChaCha8Rng) -> Workload {
    let min_replicas = 2;
    let max_replicas = random.random_range(5..=8);
    let spec = json!({
        "minReplicas": min_replicas, "maxReplicas": max_replicas,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
        "metrics": [{"type": "Resource", "resource": {
            "name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50},
        }}],
    });
    let autoscaler = object(kinds::HORIZONTAL_POD_AUTOSCALER, "web", spec);

    let objects = vec![deployment("web", min_replicas, "100m"), autoscaler];
    let mut workload = workload("HorizontalPodAutoscaler", objects);
    workload.controllers = &["horizontal-pod-autoscaler", "deployment-controller"];
    workload.actions = vec![
        (UserAction::SetCpuUsage("web", 100), Pause::seconds(120)),
        // Wait for twice the scale-down stabilization window, because the window starts again when a new leader takes
        // over after a crash.
        (UserAction::SetCpuUsage("web", 10), Pause::seconds(640)),
        // Finally, set the CPU usage to the autoscaler's target, so that the replica count stays stable.
        (UserAction::SetCpuUsage("web", 50), Pause::seconds(0)),
    ];

    let mut before = min_replicas;
    let mut highest = min_replicas;
    workload.invariant = invariant_while_exists(kinds::DEPLOYMENT, "web", move |_, web| {
        let now = observe::number(web, "/spec/replicas");
        let found =
            autoscaling::step(before, now, min_replicas, max_replicas).map_err(Violation::reported);
        before = now;
        highest = highest.max(now);
        // Scaling down may start only after the Deployment has reached `maxReplicas`.
        match now < highest && highest < max_replicas {
            true => Err(Violation::EarlyScaleDown {
                highest,
                max_replicas,
            }),
            false => found,
        }
    });
    workload.final_state = all_ready("web", min_replicas);
    workload
        .cleanup
        .push(UserAction::Delete(kinds::HORIZONTAL_POD_AUTOSCALER, "web"));
    workload
}

/// Returns a workload of overlapping rollouts, which must stay within `maxSurge` and `maxUnavailable`.
pub fn rolling_update(random: &mut ChaCha8Rng) -> Workload {
    let replicas = random.random_range(3..=6);
    let surge = random.random_range(0..=2);
    let unavailable = random.random_range(i64::from(surge == 0)..=1);
    let mut web = deployment("web", replicas, "100m");
    web["spec"]["strategy"] =
        json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});

    let mut workload = workload("Deployment rolling update", vec![web]);
    for number in 2..=6 {
        let annotations = json!({"release": number.to_string()});
        let spec = json!({"template": {"metadata": {"annotations": annotations}}});
        let release = UserAction::patch_spec(kinds::DEPLOYMENT, "web", spec);
        let pause = Pause::random_steps(random, 100);
        workload.actions.push((release, pause));
    }

    let bounds = Bounds {
        replicas,
        surge,
        unavailable,
    };
    workload.invariant = invariant_while_exists(kinds::DEPLOYMENT, "web", move |world, _| {
        within_bounds(world, "web", bounds)
    });
    workload.final_state = all_ready("web", replicas);
    workload
}
