//! Static PersistentVolume workload: users delete claims that are in use and recreate them under the same name. No
//! claim may be bound to a volume that still holds another claim's data.

use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::storage::{Binding, Owners, retained};
use trireme_model::json::text;
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{World, is_ready};

use super::action::UserAction;
use super::drive::{Pause, Workload, invariant};
use super::manifests::{self, claim_spec, merged, object, pod_spec_with_claim};
use super::observe;
use super::violation::Violation;

const CLASS: &str = "by-hand";
const DISKS: [&str; 3] = ["disk-1", "disk-2", "disk-3"];

fn disk(number: usize) -> Value {
    let size = format!("{}Gi", number + 1);
    let spec = json!({
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, "storageClassName": CLASS,
        "hostPath": {"path": format!("/disks/{number}")},
    });
    object(kinds::PERSISTENT_VOLUME, DISKS[number], spec)
}

fn claim(name: &str) -> Value {
    let spec = merged(claim_spec(), json!({"storageClassName": CLASS}));
    object(kinds::PERSISTENT_VOLUME_CLAIM, name, spec)
}

/// Returns a pod called `name` that mounts the PersistentVolumeClaim called `name`.
fn pod(name: &str) -> Value {
    manifests::pod(name, name, pod_spec_with_claim(name))
}

/// Returns the completed claim bindings, and records the volumes whose `claimRef` has been cleared.
fn bindings(world: &World, owners: &mut Owners) -> Vec<Binding> {
    let volumes = world.all(kinds::PERSISTENT_VOLUME);
    for volume in volumes
        .iter()
        .filter(|volume| volume["spec"]["claimRef"].is_null())
    {
        owners.recycled(meta::uid(volume));
    }
    let claims = world.all(kinds::PERSISTENT_VOLUME_CLAIM).into_iter();
    let bound =
        claims.filter(|claim| meta::annotation(claim, "pv.kubernetes.io/bind-completed").is_some());
    let bindings = bound.filter_map(|claim| {
        let name = claim["spec"]["volumeName"].as_str()?;
        let volume = volumes.iter().find(|volume| meta::name(volume) == name)?;
        Some(Binding {
            claim: meta::uid(claim).to_owned(),
            volume: meta::uid(volume).to_owned(),
        })
    });
    bindings.collect()
}

fn check_final_state(world: &World) -> Result<String, Violation> {
    let phases = |kind: &kinds::Kind| {
        let objects = world.all(kind).into_iter();
        let phases = objects.map(|object| text(&object["status"], "phase"));
        let mut phases: Vec<&str> = phases.collect();
        phases.sort();
        phases.join(" ")
    };
    let pods = world.all(kinds::POD);
    let ready = pods.iter().filter(|pod| is_ready(pod)).count();
    let found = format!(
        "claims {}, volumes {}, {ready} pods ready",
        phases(kinds::PERSISTENT_VOLUME_CLAIM),
        phases(kinds::PERSISTENT_VOLUME)
    );
    match found == "claims Bound Bound, volumes Available Bound Bound, 2 pods ready" {
        true => Ok(found),
        false => Err(Violation::WrongVolumePhases { phases: found }),
    }
}

pub fn static_provisioning(random: &mut ChaCha8Rng) -> Workload {
    let mut pause = || Pause::random_steps(random, 60);
    let pods = kinds::POD;
    let claims = kinds::PERSISTENT_VOLUME_CLAIM;
    let mut owners = Owners::default();
    let mut disks = None;
    let delete_disks = DISKS.map(|name| UserAction::Delete(kinds::PERSISTENT_VOLUME, name));
    Workload {
        name: "statically provisioned volumes",
        controllers: &["persistentvolume-binder", "persistentvolume-protection"],
        objects: vec![
            disk(0),
            disk(1),
            disk(2),
            claim("a"),
            claim("b"),
            pod("a"),
            pod("b"),
        ],
        actions: vec![
            (UserAction::Delete(claims, "a"), pause()),
            (UserAction::Delete(pods, "a"), pause()),
            (UserAction::Create(claim("a")), pause()),
            (UserAction::Create(pod("a")), Pause::seconds(20)),
            // The volume of the first claim becomes available to other claims only after this action recycles it.
            (UserAction::RecycleVolumes, pause()),
        ],
        convergence_s: 30,
        late_writes: true,
        invariant: invariant(move |world| {
            let bindings = bindings(world, &mut owners);
            owners.observe(&bindings)?;
            observe::mounted_claims_exist(world)?;
            // Volumes must be retained until a user deletes them.
            let now = observe::uids(world, kinds::PERSISTENT_VOLUME);
            let before = disks.get_or_insert_with(|| now.clone());
            let volumes = world.all(kinds::PERSISTENT_VOLUME).into_iter();
            for volume in volumes.filter(|volume| meta::deletion_timestamp(volume).is_some()) {
                before.remove(meta::name(volume));
            }
            retained(before, &now)
        }),
        final_state: Box::new(check_final_state),
        cleanup: [
            UserAction::Delete(pods, "a"),
            UserAction::Delete(pods, "b"),
            UserAction::Delete(claims, "a"),
            UserAction::Delete(claims, "b"),
        ]
        .into_iter()
        .chain(delete_disks)
        .collect(),
        cleaned_kinds: vec![pods, claims, kinds::PERSISTENT_VOLUME],
        ..Workload::default()
    }
}
