//! CSI attachment workload: pods on two nodes compete for a ReadWriteOnce volume, and one of the nodes is temporarily
//! partitioned.

use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::storage::attached_once;
use trireme_model::kinds;
use trireme_reference_model::cluster::World;

use super::action::UserAction;
use super::drive::{Pause, Workload, invariant};
use super::manifests::{self, claim_spec, merged, object, on_node, pod_spec_with_claim};
use super::observe;
use super::violation::Violation;

const APP: &str = "disk";

fn pod(name: &str, node: &str) -> Value {
    manifests::pod(name, APP, on_node(node, pod_spec_with_claim("data")))
}

/// Returns the nodes for which the volume has a VolumeAttachment.
fn nodes(world: &World) -> Vec<String> {
    let attachments = world.all(kinds::VOLUME_ATTACHMENT).into_iter();
    let nodes = attachments.filter_map(|attachment| attachment["spec"]["nodeName"].as_str());
    nodes.map(str::to_owned).collect()
}

pub fn volume_attachment(random: &mut ChaCha8Rng) -> Workload {
    let mut pause = || Pause::random_steps(random, 60);
    let disk_spec = json!({
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "csi": {"driver": "disks.example.com", "volumeHandle": "h1"},
    });
    let disk = object(kinds::PERSISTENT_VOLUME, "disk", disk_spec);
    let binding = json!({"storageClassName": "", "volumeName": "disk"});
    let claim_spec = merged(claim_spec(), binding);
    let claim = object(kinds::PERSISTENT_VOLUME_CLAIM, "data", claim_spec);
    Workload {
        name: "ReadWriteOnce volume attachment",
        controllers: &["attachdetach-controller"],
        objects: vec![disk, claim, pod("first", "n1")],
        actions: vec![
            (UserAction::Create(pod("second", "n2")), pause()),
            (UserAction::Delete(kinds::POD, "first"), pause()),
            (UserAction::Partition("n2"), Pause::seconds(30)),
            (UserAction::Create(pod("third", "n1")), pause()),
            (UserAction::Reconnect("n2"), pause()),
            (UserAction::Delete(kinds::POD, "second"), pause()),
        ],
        // Do not deliver a crashed leader's writes after the new leader has taken over. Such a write could request a
        // second attachment of the volume, which a real CSI driver would reject.
        late_writes: false,
        invariant: invariant(|world| {
            let users = world.running().filter(|running| !running.disks.is_empty());
            let users = users.map(|running| (running.pod.name.as_str(), running.node.as_str()));
            attached_once(&nodes(world), users)
        }),
        final_state: Box::new(|world| {
            let nodes = nodes(world);
            let ready = observe::ready(world, APP);
            match nodes == ["n1"] && ready == 1 {
                true => Ok("the volume is attached for the last pod".to_owned()),
                false => Err(Violation::WrongAttachment { ready, nodes }),
            }
        }),
        cleanup: vec![
            UserAction::Delete(kinds::POD, "third"),
            UserAction::Delete(kinds::PERSISTENT_VOLUME_CLAIM, "data"),
            UserAction::Delete(kinds::PERSISTENT_VOLUME, "disk"),
        ],
        cleaned_kinds: vec![
            kinds::POD,
            kinds::VOLUME_ATTACHMENT,
            kinds::PERSISTENT_VOLUME_CLAIM,
            kinds::PERSISTENT_VOLUME,
        ],
        ..Workload::default()
    }
}
