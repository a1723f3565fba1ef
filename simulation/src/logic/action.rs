//! User actions and node faults that a workload applies to the model cluster.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_reference_model::cluster::{Rejection, World};

/// One step of a controller test scenario (workload): an action of a user, or a node fault. Objects are named as
/// `NAMESPACE/NAME`, or as `NAME` for the namespace `default`.
#[derive(Clone, Debug)]
pub enum UserAction {
    Create(Value),
    /// Updates an object with a merge patch.
    Patch(&'static Kind, &'static str, Value),
    Delete(&'static Kind, &'static str),
    /// Cordons a node and evicts its pods as their disruption budgets allow.
    Drain(&'static str),
    Partition(&'static str),
    PowerOff(&'static str),
    /// Deletes the Node object of a powered-off node.
    RemoveNode(&'static str),
    Reconnect(&'static str),
    /// Sets the CPU usage of each pod of an application, in millicores.
    SetCpuUsage(&'static str, i64),
    /// Approves a CertificateSigningRequest.
    Approve(&'static str),
    /// Makes every Released PersistentVolume available again by clearing its `claimRef`.
    RecycleVolumes,
}

/// Default number of CPUs of a node.
pub const CORES: &str = "8";
const MEMORY: &str = "16Gi";

/// Derives a node's IP address from the number in its name, so that `n1` gets `192.0.2.1`.
pub fn node_address(name: &str) -> String {
    let number = name.trim_start_matches(|character: char| !character.is_ascii_digit());
    format!("192.0.2.{number}")
}

pub fn add_node(world: &mut World, name: &str, cores: &str) {
    world.add_node(name, cores, MEMORY);
    let mut node = world
        .get(kinds::NODE, "", name)
        .cloned()
        .unwrap_or_default();
    let address = node_address(name);
    node["status"]["addresses"] = json!([{"type": "InternalIP", "address": address}]);
    world
        .update_status(kinds::NODE, node)
        .expect("the node should exist");
}

pub fn key(kind: &Kind, name: &str) -> ObjectKey {
    match name.split_once('/') {
        Some((namespace, name)) => ObjectKey::new(namespace, name),
        None if kind.is_namespaced() => ObjectKey::new("default", name),
        None => ObjectKey::cluster(name),
    }
}

/// The reason why a [`UserAction`] can never succeed.
#[derive(Debug, thiserror::Error)]
pub enum ActionError {
    #[error("unknown kind {api_version} {kind}")]
    UnknownKind { api_version: String, kind: String },
    #[error("{action:?}: {}", .errors.join("; "))]
    Invalid {
        action: UserAction,
        errors: Vec<String>,
    },
    #[error("failed to cordon {node}: {rejection:?}")]
    Cordon { node: String, rejection: Rejection },
}

impl UserAction {
    /// Returns an action that updates the spec of an object with a merge patch.
    pub fn patch_spec(kind: &'static Kind, name: &'static str, spec: Value) -> UserAction {
        UserAction::Patch(kind, name, json!({"spec": spec}))
    }

    /// Returns an action that replaces the taints of a node. `Value::Null` removes them.
    pub fn set_taints(node: &'static str, taints: Value) -> UserAction {
        UserAction::patch_spec(kinds::NODE, node, json!({"taints": taints}))
    }

    /// Performs the action. Returns false if it was rejected in the current state and should be retried.
    ///
    /// # Errors
    /// Fails if the action can never succeed.
    pub fn perform(&self, world: &mut World) -> Result<bool, ActionError> {
        let done = match self {
            UserAction::Create(object) => {
                let version = meta::api_version(object);
                let name = meta::kind(object);
                let kind = Kinds::built_in().find_kind(version, name).cloned();
                let kind = kind.ok_or_else(|| ActionError::UnknownKind {
                    api_version: version.into(),
                    kind: name.into(),
                })?;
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
            Err(Rejection::Invalid(errors)) => Err(ActionError::Invalid {
                action: self.clone(),
                errors,
            }),
            Err(_) => Ok(false),
        }
    }
}

fn drain(world: &mut World, node: &str) -> Result<bool, ActionError> {
    let cordon = json!({"spec": {"unschedulable": true}});
    let cordoned = world.change(kinds::NODE, &ObjectKey::cluster(node), &cordon);
    cordoned.map_err(|rejection| ActionError::Cordon {
        node: node.into(),
        rejection,
    })?;
    let pods = world.active_pods().into_iter();
    let pods = pods.filter(|pod| pod["spec"]["nodeName"] == node);
    let pods: Vec<Value> = pods.cloned().collect();
    let mut is_empty = true;
    for pod in &pods {
        is_empty &= world.evict(meta::namespace(pod), meta::name(pod)).is_ok();
    }
    Ok(is_empty)
}

fn recycle_volumes(world: &mut World) {
    let volumes = world.all(kinds::PERSISTENT_VOLUME).into_iter();
    let released = volumes.filter(|volume| volume["status"]["phase"] == "Released");
    let released: Vec<String> = released
        .map(|volume| meta::name(volume).to_owned())
        .collect();
    for name in released {
        let patch = json!({"spec": {"claimRef": null}});
        let emptied = world.change(kinds::PERSISTENT_VOLUME, &ObjectKey::cluster(name), &patch);
        emptied.expect("clearing the claimRef of a Released volume should succeed");
    }
}
