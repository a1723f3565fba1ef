//! Gang scheduling workload: a PodGroup in a cluster that initially lacks the capacity for all of its pods.

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::gang::all_or_none;
use trireme_model::kinds;
use trireme_reference_model::cluster::World;

use super::action::UserAction;
use super::drive::{Pause, Workload, invariant};
use super::observe;
use super::violation::Violation;

const GROUP: &str = "train";
const PODS: [&str; 3] = ["one", "two", "three"];
const MIN_COUNT: i64 = 3;

fn pod(name: &str, cpu: &str, extra_spec: Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": {"app": GROUP}},
        "spec": {"containers": [{
            "name": "main", "image": "train:1", "resources": {"requests": {"cpu": cpu}},
        }]},
    });
    for (field, value) in extra_spec.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod
}

fn bound_pod_count(world: &World) -> i64 {
    let pods = world.all(kinds::POD).into_iter();
    let of_group = pods.filter(|pod| !pod["spec"]["schedulingGroup"].is_null());
    of_group
        .filter(|pod| !pod["spec"]["nodeName"].is_null())
        .count() as i64
}

fn check_final_state(world: &World) -> Result<String, Violation> {
    let group = world.get(kinds::POD_GROUP, "default", GROUP);
    let condition = group.map(|group| &group["status"]["conditions"][0]["status"]);
    let ready = observe::ready(world, GROUP);
    match ready == MIN_COUNT && condition.is_some_and(|status| status == "True") {
        true => Ok(format!("{ready} pods are scheduled together")),
        false => Err(Violation::GangNotScheduled {
            ready,
            condition: condition.cloned(),
        }),
    }
}

pub fn gang_scheduling(random: &mut ChaCha8Rng) -> Workload {
    let group = json!({
        "apiVersion": "scheduling.k8s.io/v1alpha2", "kind": "PodGroup",
        "metadata": {"name": GROUP, "namespace": "default"},
        "spec": {"schedulingPolicy": {"gang": {"minCount": MIN_COUNT}}},
    });
    let created = PODS.map(|name| {
        let extra_spec = json!({"schedulingGroup": {"podGroupName": GROUP}});
        UserAction::Create(pod(name, "1", extra_spec))
    });
    let deleted = PODS.map(|name| UserAction::Delete(kinds::POD, name));

    // The unrelated pod `large` occupies one of the two nodes. Until it is deleted, only two of the PodGroup's three
    // pods fit, so none of them may be bound.
    let freed = UserAction::Delete(kinds::POD, "large");
    let actions = created.into_iter().chain([freed]);
    Workload {
        name: "gang scheduling",
        controllers: &["pod-group-controller"],
        nodes: 2,
        cores: "2",
        tasks: Vec::new(),
        objects: vec![group, pod("large", "2", json!({}))],
        actions: actions
            .map(|action| (action, Pause::steps(random.random_range(0..=30))))
            .collect(),
        convergence_s: 60,
        late_writes: false,
        invariant: invariant(|world| {
            // Check the all-or-nothing binding of the PodGroup only in runs without a leader crash. A leader that
            // crashes midway may have bound only some of the pods, and the next leader binds the rest.
            let no_crash = world.crashes == 0 && world.crash_after != Some(0);
            let group_exists = world.get(kinds::POD_GROUP, "default", GROUP).is_some();
            let lacks_room = world
                .active_pods()
                .iter()
                .any(|pod| pod["metadata"]["name"] == "large");
            match (no_crash || lacks_room) && group_exists {
                true => all_or_none(bound_pod_count(world), MIN_COUNT).map_err(Violation::reported),
                false => Ok(()),
            }
        }),
        final_state: Box::new(check_final_state),
        cleanup: [UserAction::Delete(kinds::POD_GROUP, GROUP)]
            .into_iter()
            .chain(deleted)
            .collect(),
        cleaned_kinds: vec![kinds::POD_GROUP, kinds::POD],
    }
}
