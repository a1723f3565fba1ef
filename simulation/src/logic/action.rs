//! What users and machines do to a cluster.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_reference_model::cluster::{Rejection, World};

/// Names of objects are those of the namespace `default`, or `NAMESPACE/NAME`.
#[derive(Clone, Debug)]
pub enum UserAction {
    Create(Value),
    /// By a merge patch.
    Patch(&'static Kind, &'static str, Value),
    Delete(&'static Kind, &'static str),
    /// No new pods for a node, and those that it has go as their budgets let them.
    Drain(&'static str),
    Partition(&'static str),
    PowerOff(&'static str),
    /// Takes a node that has no power out of the cluster.
    RemoveNode(&'static str),
    Reconnect(&'static str),
    /// What each pod of an application uses of its processor from now on, in thousandths.
    SetCpuUsage(&'static str, i64),
    /// Allows a certificate.
    Approve(&'static str),
    /// Makes every volume free whose claim is gone.
    RecycleVolumes,
}

/// What a node has, unless a workload says otherwise.
pub const CORES: &str = "8";
const MEMORY: &str = "16Gi";

pub fn add_node(world: &mut World, name: &str, cores: &str) {
    world.add_node(name, cores, MEMORY);
    let mut node = world
        .get(kinds::NODE, "", name)
        .cloned()
        .unwrap_or_default();
    // Its number is its address.
    let number = name.trim_start_matches(|it: char| !it.is_ascii_digit());
    let address = format!("192.0.2.{number}");
    node["status"]["addresses"] = json!([{"type": "InternalIP", "address": address}]);
    world
        .update_status(kinds::NODE, node)
        .expect("the node should exist");
}

fn key(kind: &Kind, name: &str) -> ObjectKey {
    match name.split_once('/') {
        Some((namespace, name)) => ObjectKey::new(namespace, name),
        None if kind.is_namespaced() => ObjectKey::new("default", name),
        None => ObjectKey::cluster(name),
    }
}

impl UserAction {
    /// Whether it is done: what was refused as things are, a user tries again.
    ///
    /// # Errors
    /// When it can never be done.
    pub fn perform(&self, world: &mut World) -> Result<bool, String> {
        let done = match self {
            UserAction::Create(object) => {
                let (version, name) = (meta::api_version(object), meta::kind(object));
                let kind = Kinds::built_in().find_kind(version, name).cloned();
                let kind = kind.ok_or_else(|| format!("unknown kind {version} {name}"))?;
                world.create(&kind, object.clone())
            }
            UserAction::Patch(kind, name, patch) => world.change(kind, &key(kind, name), patch),
            UserAction::Delete(kind, name) => {
                world.delete(kind, key(kind, name), None, "Background")
            }
            UserAction::Drain(node) => return drain(world, node),
            UserAction::Partition(node) => {
                world.partition(node);
                Ok(())
            }
            UserAction::PowerOff(node) => {
                world.power_off(node);
                Ok(())
            }
            UserAction::RemoveNode(node) => {
                world.delete(kinds::NODE, ObjectKey::cluster(*node), None, "Background")
            }
            UserAction::Reconnect(node) => {
                if world.get(kinds::NODE, "", node).is_none() {
                    add_node(world, node, CORES);
                }
                world.reconnect(node);
                Ok(())
            }
            UserAction::SetCpuUsage(app, cpu) => {
                let usage = [("cpu".to_owned(), *cpu)];
                world.usage.insert((*app).to_owned(), usage.into());
                world.measure();
                Ok(())
            }
            UserAction::Approve(name) => {
                let kind = kinds::CERTIFICATE_SIGNING_REQUEST;
                let mut request = world.get(kind, "", name).cloned().unwrap_or_default();
                request["status"]["conditions"] = json!([{"type": "Approved", "status": "True"}]);
                world.update_status(kind, request)
            }
            UserAction::RecycleVolumes => {
                recycle_volumes(world);
                Ok(())
            }
        };
        match done {
            Ok(()) | Err(Rejection::NotFound) => Ok(true),
            Err(Rejection::Invalid(errors)) => Err(format!("{self:?}: {}", errors.join("; "))),
            Err(_) => Ok(false),
        }
    }
}

fn drain(world: &mut World, node: &str) -> Result<bool, String> {
    let cordon = json!({"spec": {"unschedulable": true}});
    let cordoned = world.change(kinds::NODE, &ObjectKey::cluster(node), &cordon);
    cordoned.map_err(|rejection| format!("failed to cordon {node}: {rejection:?}"))?;
    let pods = world.active_pods().into_iter();
    let pods = pods.filter(|pod| pod["spec"]["nodeName"] == node);
    let pods = pods.map(|pod| (meta::namespace(pod).to_owned(), meta::name(pod).to_owned()));
    let pods: Vec<(String, String)> = pods.collect();
    let mut is_empty = true;
    for (namespace, name) in pods {
        is_empty &= world.evict(&namespace, &name).is_ok();
    }
    Ok(is_empty)
}

fn recycle_volumes(world: &mut World) {
    let volumes = world.all(kinds::PERSISTENT_VOLUME).into_iter();
    let released = volumes.filter(|volume| volume["status"]["phase"] == "Released");
    let released: Vec<String> = released.map(|it| meta::name(it).to_owned()).collect();
    for name in released {
        let patch = json!({"spec": {"claimRef": null}});
        let emptied = world.change(kinds::PERSISTENT_VOLUME, &ObjectKey::cluster(name), &patch);
        emptied.expect("clearing the claimRef of a Released volume should succeed");
    }
}
