//! Gang scheduling workload: a PodGroup in a cluster that initially lacks the capacity for all of its pods.

use rand_chacha::ChaCha8Rng;
use serde_json::json;
use trireme_check::gang::all_or_none;
use trireme_model::kinds;
use trireme_reference_model::cluster::World;

use super::action::UserAction;
use super::drive::{Workload, invariant_while_exists, with_pauses};
use super::manifests::{object, pod, pod_spec_with_cpu};
use super::observe;
use super::violation::Violation;

const GROUP: &str = "train";
const PODS: [&str; 3] = ["one", "two", "three"];
const MIN_COUNT: i64 = 3;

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
    let spec = json!({"schedulingPolicy": {"gang": {"minCount": MIN_COUNT}}});
    let group = object(kinds::POD_GROUP, GROUP, spec);
    let large = pod("large", GROUP, pod_spec_with_cpu("train:1", "2"));
    let mut member = pod_spec_with_cpu("train:1", "1");
    member["schedulingGroup"] = json!({"podGroupName": GROUP});
    let created = PODS.map(|name| UserAction::Create(pod(name, GROUP, member.clone())));
    let deleted = PODS.map(|name| UserAction::Delete(kinds::POD, name));

    // The unrelated pod `large` occupies one of the two nodes. Until it is deleted, only two of the PodGroup's three
    // pods fit, so none of them may be bound.
    let freed = UserAction::Delete(kinds::POD, "large");
    let actions = created.into_iter().chain([freed]);
    Workload {
        name: "gang scheduling",
        controllers: &["pod-group-controller"],
        cores: "2",
        objects: vec![group, large],
        actions: with_pauses(actions, random, 30),
        invariant: invariant_while_exists(kinds::POD_GROUP, GROUP, |world, _| {
            // Check the all-or-nothing binding of the PodGroup only in runs without a leader crash. A leader that
            // crashes midway may have bound only some of the pods, and the next leader binds the rest.
            let no_crash = world.crashes == 0 && world.crash_after != Some(0);
            let pods = world.active_pods();
            let lacks_capacity = pods.iter().any(|pod| pod["metadata"]["name"] == "large");
            match no_crash || lacks_capacity {
                true => all_or_none(bound_pod_count(world), MIN_COUNT),
                false => Ok(()),
            }
        }),
        final_state: Box::new(check_final_state),
        cleanup: [UserAction::Delete(kinds::POD_GROUP, GROUP)]
            .into_iter()
            .chain(deleted)
            .collect(),
        cleaned_kinds: vec![kinds::POD_GROUP, kinds::POD],
        ..Workload::default()
    }
}
