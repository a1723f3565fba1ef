//! A test scenario for Dynamic Resource Allocation (DRA), with more pods than devices. Each ResourceClaim requests
//! exclusive use of one device of class `card`, and a share of a `link` device. Two pods share one ResourceClaim.
//! During the run, the `link` device of one node becomes tainted.

use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::dra::{self, Allocation, devices_on_node, not_overallocated};
use trireme_model::json::{items, text};
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{World, is_terminated};

use super::action::UserAction;
use super::drive::{Pause, Workload, invariant};
use super::manifests::{object, pod_controller, pod_spec};
use super::observe;
use super::violation::Violation;

const APP: &str = "train";
/// The capacity of the shareable test device `link`, which all ResourceClaims on a node draw from. It is lower than the
/// number of exclusive `card` devices on the node.
const LANES: u64 = 2;

fn slice_devices(link_taints: Value) -> Value {
    let link = json!({
        "name": "link", "allowMultipleAllocations": true, "taints": link_taints,
        "capacity": {"lanes": {"value": LANES.to_string(), "requestPolicy": {"default": "1"}}},
    });
    json!([{"name": "a"}, {"name": "b"}, {"name": "c"}, link])
}

/// Creates a ReplicaSet whose pods each have this entry in `resourceClaims`.
fn create_replicas(app: &str, count: u64, claim: Value) -> UserAction {
    let mut pod = pod_spec("train:1");
    pod["resourceClaims"] = json!([claim]);
    let spec = json!({"replicas": count});
    UserAction::Create(pod_controller(kinds::REPLICA_SET, app, pod, spec))
}

fn allocations(world: &World) -> Vec<Allocation> {
    let mut all_allocations = Vec::new();
    for claim in world.all(kinds::RESOURCE_CLAIM) {
        let status = &claim["status"];
        for result in items(&status["allocation"]["devices"]["results"]) {
            let consumers = items(&status["reservedFor"]).iter();
            all_allocations.push(Allocation {
                claim: meta::name(claim).to_owned(),
                device: format!("{}/{}", text(result, "pool"), text(result, "device")),
                node: text(result, "pool").to_owned(),
                share: 1,
                capacity: if result["device"] == "link" { LANES } else { 1 },
                pods: consumers.map(|pod| text(pod, "uid").to_owned()).collect(),
            });
        }
    }
    all_allocations
}

fn check_invariants(world: &World) -> Result<(), dra::Violation> {
    let all_allocations = allocations(world);
    for pod in world.all(kinds::POD) {
        if let Some(node) = pod["spec"]["nodeName"].as_str()
            && !is_terminated(pod)
        {
            devices_on_node(&all_allocations, meta::uid(pod), node)?;
        }
    }
    not_overallocated(&all_allocations)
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
        let selector = json!({"cel": {"expression": expression}});
        object(kinds::DEVICE_CLASS, name, json!({"selectors": [selector]}))
    };
    let mut objects = vec![
        class("card", "!device.allowMultipleAllocations"),
        class("link", "device.allowMultipleAllocations"),
        object(kinds::RESOURCE_CLAIM_TEMPLATE, "own", json!({"spec": spec})),
        object(kinds::RESOURCE_CLAIM, "common", spec),
    ];
    objects.extend(["n1", "n2", "n3"].map(|node| {
        let pool = json!({"name": node, "resourceSliceCount": 1});
        let spec = json!({"driver": "example.com", "nodeName": node, "pool": pool, "devices": slice_devices(json!([]))});
        object(kinds::RESOURCE_SLICE, node, spec)
    }));

    let shared_claim = json!({"name": "all", "resourceClaimName": "common"});
    let own_claim = json!({"name": "all", "resourceClaimTemplateName": "own"});
    let broken = slice_devices(json!([{"key": "broken", "effect": "NoExecute"}]));
    let taint_link =
        UserAction::patch_spec(kinds::RESOURCE_SLICE, "n1", json!({"devices": broken}));
    let scale_down = UserAction::patch_spec(kinds::REPLICA_SET, APP, json!({"replicas": 3}));
    let mut short_pause = || Pause::random_steps(random, 60);
    Workload {
        name: "DRA claims",
        controllers: &[
            "resource-claim-controller",
            "resource-claim-release-controller",
            "device-taint-eviction-controller",
        ],
        nodes: 3,
        objects,
        actions: vec![
            (create_replicas("pair", 2, shared_claim), short_pause()),
            (create_replicas(APP, 6, own_claim), Pause::seconds(20)),
            (taint_link, short_pause()),
            (scale_down, short_pause()),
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
        ..Workload::default()
    }
}
