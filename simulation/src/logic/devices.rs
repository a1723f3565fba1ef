//! A test scenario for Dynamic Resource Allocation (DRA), with more pods than devices. Each ResourceClaim requests
//! exclusive use of one device of class `card`, and a share of a `link` device. Two pods share one ResourceClaim.
//! During the run, the `link` device of one node becomes tainted.

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::dra::{Allocation, devices_on_node, not_overallocated};
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::World;

use super::action::{CORES, UserAction};
use super::drive::{Pause, Workload, invariant};
use super::observe;
use super::violation::Violation;

const APP: &str = "train";
/// The capacity of the shareable test device `link`, which all ResourceClaims on a node draw from. It is lower than the
/// number of exclusive `card` devices on the node.
const LANES: u64 = 2;

fn object(kind: &str, name: &str, spec: Value) -> Value {
    let metadata = json!({"name": name, "namespace": "default"});
    json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec})
}

fn slice_devices(link_taints: Value) -> Value {
    let link = json!({
        "name": "link", "allowMultipleAllocations": true, "taints": link_taints,
        "capacity": {"lanes": {"value": LANES.to_string(), "requestPolicy": {"default": "1"}}},
    });
    json!([{"name": "a"}, {"name": "b"}, {"name": "c"}, link])
}

fn template(app: &str, source: &str, name: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": app}},
        "spec": {
            "containers": [{"name": "main", "image": "train:1"}],
            "resourceClaims": [{"name": "all", source: name}],
        },
    })
}

fn replicas(app: &str, count: u64, template: Value) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet",
        "metadata": {"name": app, "namespace": "default"},
        "spec": {"replicas": count, "selector": {"matchLabels": {"app": app}}, "template": template},
    })
}

fn allocations(world: &World) -> Vec<Allocation> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut all_allocations = Vec::new();
    for claim in world.all(kinds::RESOURCE_CLAIM) {
        let status = &claim["status"];
        let results = status["allocation"]["devices"]["results"]
            .as_array()
            .into_iter()
            .flatten();
        all_allocations.extend(results.map(|result| {
            Allocation {
                claim: meta::name(claim).to_owned(),
                device: format!("{}/{}", text(&result["pool"]), text(&result["device"])),
                node: text(&result["pool"]),
                share: 1,
                capacity: if result["device"] == "link" { LANES } else { 1 },
                pods: status["reservedFor"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(|consumer| text(&consumer["uid"]))
                    .collect(),
            }
        }));
    }
    all_allocations
}

fn check_invariants(world: &World) -> Result<(), Violation> {
    let all_allocations = allocations(world);
    let mut pods = world
        .all(kinds::POD)
        .into_iter()
        .filter(|pod| !observe::is_terminated(pod));
    let on_same_node = pods.try_for_each(|pod| match pod["spec"]["nodeName"].as_str() {
        Some(node) => devices_on_node(&all_allocations, meta::uid(pod), node),
        None => Ok(()),
    });
    on_same_node
        .and(not_overallocated(&all_allocations))
        .map_err(Violation::reported)
}

fn check_final_state(world: &World) -> Result<String, Violation> {
    let all_allocations = allocations(world);
    let pods = observe::ready(world, APP);
    let paired_pods = observe::ready(world, "pair");
    let avoids_tainted_node = all_allocations
        .iter()
        .all(|allocation| allocation.node != "n1");
    if pods == 3 && paired_pods == 2 && all_allocations.len() == 8 && avoids_tainted_node {
        return Ok("all healthy lanes are in use".to_owned());
    }
    Err(Violation::WrongDeviceAllocations {
        pods,
        paired_pods,
        allocations: all_allocations,
    })
}

pub fn device_claims(random: &mut ChaCha8Rng) -> Workload {
    let request = |class| json!({"name": class, "exactly": {"deviceClassName": class}});
    let spec = json!({"devices": {"requests": [request("card"), request("link")]}});
    let class = |name, expression| {
        object(
            "DeviceClass",
            name,
            json!({"selectors": [{"cel": {"expression": expression}}]}),
        )
    };
    let mut objects = vec![
        class("card", "!device.allowMultipleAllocations"),
        class("link", "device.allowMultipleAllocations"),
        object("ResourceClaimTemplate", "own", json!({"spec": spec})),
        object("ResourceClaim", "common", spec),
    ];
    objects.extend(["n1", "n2", "n3"].map(|node| {
        let pool = json!({"name": node, "resourceSliceCount": 1});
        let spec = json!({"driver": "example.com", "nodeName": node, "pool": pool, "devices": slice_devices(json!([]))});
        object("ResourceSlice", node, spec)
    }));

    let broken = slice_devices(json!([{"key": "broken", "effect": "NoExecute"}]));
    let mut short_pause = || Pause::steps(random.random_range(0..=60));
    Workload {
        name: "DRA claims",
        controllers: &[
            "resource-claim-controller",
            "resource-claim-release-controller",
            "device-taint-eviction-controller",
        ],
        nodes: 3,
        cores: CORES,
        tasks: Vec::new(),
        objects,
        actions: vec![
            (
                UserAction::Create(replicas(
                    "pair",
                    2,
                    template("pair", "resourceClaimName", "common"),
                )),
                short_pause(),
            ),
            (
                UserAction::Create(replicas(
                    APP,
                    6,
                    template(APP, "resourceClaimTemplateName", "own"),
                )),
                Pause::seconds(20),
            ),
            (
                UserAction::Patch(
                    kinds::RESOURCE_SLICE,
                    "n1",
                    json!({"spec": {"devices": broken}}),
                ),
                short_pause(),
            ),
            (
                UserAction::Patch(kinds::REPLICA_SET, APP, json!({"spec": {"replicas": 3}})),
                short_pause(),
            ),
        ],
        convergence_s: 90,
        late_writes: true,
        invariant: invariant(check_invariants),
        final_state: Box::new(check_final_state),
        cleanup: vec![
            UserAction::Delete(kinds::RESOURCE_CLAIM, "common"),
            UserAction::Delete(kinds::REPLICA_SET, APP),
            UserAction::Delete(kinds::REPLICA_SET, "pair"),
        ],
        cleaned_kinds: vec![kinds::RESOURCE_CLAIM, kinds::POD],
    }
}
