//! Reads the state of the simulated cluster, and converts it to the input types of the invariant checks in
//! `tests/checkers`.

use std::collections::BTreeMap;

use serde_json::Value;
use trireme_check::daemonset::NodePods;
use trireme_check::job::{Progress, Verdict};
use trireme_check::statefulset::{Member, Running};
use trireme_check::storage;
use trireme_model::json::items;
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{World, has_condition, is_ready, is_terminated};

const INDEX: &str = "apps.kubernetes.io/pod-index";
const NODE_OF_DAEMON: &str = "/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/\
    nodeSelectorTerms/0/matchFields/0/values/0";

pub fn number(object: &Value, pointer: &str) -> i64 {
    object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0)
}

/// Returns all pods with this `app` label, in any phase.
pub fn pods<'a>(world: &'a World, app: &str) -> Vec<&'a Value> {
    let pods = world.all(kinds::POD).into_iter();
    pods.filter(|pod| meta::label(pod, "app") == Some(app))
        .collect()
}

/// Returns the application's pods that are neither being deleted nor in a terminal phase.
pub fn active<'a>(world: &'a World, app: &str) -> Vec<&'a Value> {
    let mut pods = pods(world, app);
    pods.retain(|pod| meta::deletion_timestamp(pod).is_none() && !is_terminated(pod));
    pods
}

pub fn ready(world: &World, app: &str) -> i64 {
    let active = active(world, app).into_iter();
    active.filter(|pod| is_ready(pod)).count() as i64
}

/// Returns the number of pods that use this image.
pub fn count_with_image(pods: &[&Value], image: &str) -> usize {
    let has_image = |pod: &&&Value| pod["spec"]["containers"][0]["image"] == image;
    pods.iter().filter(has_image).count()
}

/// Describes the application's pods by name, image and readiness.
pub fn state(world: &World, app: &str) -> String {
    let pods = pods(world, app).into_iter();
    let descriptions = pods.map(|pod| {
        let image = pod["spec"]["containers"][0]["image"].as_str();
        let ready = if is_ready(pod) { "ready" } else { "not ready" };
        let name = meta::name(pod);
        format!("{name} {} {ready}", image.unwrap_or_default())
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

/// Returns the pods with this name prefix that are actually running on nodes.
pub fn running(world: &World, prefix: &str) -> Vec<Running> {
    let running = world
        .running()
        .filter(|running| running.pod.name.starts_with(prefix));
    let running = running.map(|running| Running {
        name: running.pod.to_string(),
        uid: running.uid.clone(),
        node: running.node.clone(),
    });
    running.collect()
}

/// Returns the pods of a StatefulSet.
pub fn members(world: &World, app: &str) -> Vec<Member> {
    let pods = pods(world, app).into_iter();
    let members = pods.filter_map(|pod| {
        Some(Member {
            index: meta::label(pod, INDEX)?.parse().ok()?,
            uid: meta::uid(pod).to_owned(),
            available: is_ready(pod) && meta::deletion_timestamp(pod).is_none(),
        })
    });
    members.collect()
}

/// Returns the pod counts of a DaemonSet for every node, including nodes without pods.
pub fn pods_per_node(world: &World, app: &str) -> BTreeMap<String, NodePods> {
    let nodes = world.all(kinds::NODE).into_iter();
    let nodes = nodes.map(|node| (meta::name(node).to_owned(), NodePods::default()));
    let mut per_node: BTreeMap<String, NodePods> = nodes.collect();
    for pod in active(world, app) {
        let bound = pod["spec"]["nodeName"].as_str();
        let node = bound.or_else(|| pod.pointer(NODE_OF_DAEMON)?.as_str());
        if let Some(counts) = node.and_then(|node| per_node.get_mut(node)) {
            counts.pods += 1;
            counts.ready += i64::from(is_ready(pod));
        }
    }
    per_node
}

/// Returns true if a Job is Complete or Failed.
pub fn is_finished(job: &Value) -> bool {
    has_condition(job, "Complete") || has_condition(job, "Failed")
}

/// Returns the progress of a Job, or `None` if it does not exist.
pub fn progress(world: &World, name: &str) -> Option<Progress> {
    let job = world.get(kinds::JOB, "default", name)?;
    let uncounted = |how: &str| items(&job["status"]["uncountedTerminatedPods"][how]).len() as i64;
    let machines = world.machines.as_ref();
    let verdict = if has_condition(job, "SuccessCriteriaMet") {
        Some(Verdict::Complete)
    } else if has_condition(job, "FailureTarget") {
        Some(Verdict::Failed)
    } else {
        None
    };
    Some(Progress {
        succeeded: number(job, "/status/succeeded") + uncounted("succeeded"),
        failed: number(job, "/status/failed") + uncounted("failed"),
        active: active(world, name).len() as i64,
        done: machines.map_or(0, |machines| machines.successes(name)),
        verdict,
    })
}

/// Returns the UIDs of all objects of a kind, by name.
pub fn uids(world: &World, kind: &kinds::Kind) -> BTreeMap<String, String> {
    let objects = world.all(kind).into_iter();
    let uids = objects.map(|object| (meta::name(object).to_owned(), meta::uid(object).to_owned()));
    uids.collect()
}

/// Checks that every PersistentVolumeClaim that a running pod mounts still exists.
pub fn mounted_claims_exist(world: &World) -> Result<(), storage::Violation> {
    let claims = uids(world, kinds::PERSISTENT_VOLUME_CLAIM);
    let mounted = world.running().flat_map(|running| {
        let claims = running.claims.keys();
        claims.map(move |claim| (claim.as_str(), running.pod.name.as_str()))
    });
    storage::mounted_claims_exist(mounted, &claims.into_values().collect())
}
