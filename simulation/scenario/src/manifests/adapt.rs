//! Adapts an object from a file or a live cluster, so that it can run in the simulated cluster.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::meta;

use crate::json::items;

/// The metadata that users write. The API server sets the rest.
const USER_METADATA: [&str; 5] = ["name", "generateName", "namespace", "labels", "annotations"];

/// Removes the fields that a server has set, so that an exported object can be created in another cluster.
pub(super) fn remove_server_fields(object: &mut Value) {
    meta::metadata_mut(object).retain(|key, _| USER_METADATA.contains(&key.as_str()));
    let status = meta::map_mut(object).remove("status").unwrap_or_default();

    let kind = meta::kind(object).to_owned();
    let assigned_spec_fields: &[&str] = match kind.as_str() {
        "Node" => {
            object["status"] =
                json!({"capacity": status["capacity"], "allocatable": status["allocatable"]});
            &["podCIDR", "podCIDRs"]
        }
        "Service" if object["spec"]["clusterIP"] == "None" => &["ipFamilies", "ipFamilyPolicy"],
        "Service" => &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"],
        "PersistentVolumeClaim" => {
            meta::metadata_mut(object).remove("annotations");
            &["volumeName"]
        }
        "Pod" => &["ephemeralContainers"],
        _ => return,
    };
    meta::map_mut(&mut object["spec"])
        .retain(|key, _| !assigned_spec_fields.contains(&key.as_str()));
}

/// Removes an object's dependencies on controllers that do not run in the simulation, and adds a note for each change.
pub(super) fn remove_external_dependencies(object: &mut Value, notes: &mut BTreeSet<String>) {
    if meta::kind(object) == "PersistentVolumeClaim" {
        use_local_storage(object, notes);
    } else if let Some(Value::Array(claims)) = object.pointer_mut("/spec/volumeClaimTemplates") {
        for claim in claims {
            use_local_storage(claim, notes);
        }
    }

    let pod_spec_pointer = match meta::kind(object) {
        "Pod" => "/spec",
        _ => "/spec/template/spec",
    };
    let Some(Value::Object(pod_spec)) = object.pointer_mut(pod_spec_pointer) else {
        return;
    };

    let readiness_gates = pod_spec.remove("readinessGates").unwrap_or_default();
    if !items(&readiness_gates).is_empty() {
        notes.insert("Readiness gates always pass.".into());
    }

    if let Some(Value::Array(volumes)) = pod_spec.get_mut("volumes") {
        for volume in volumes {
            if let Some(claim) = volume.pointer_mut("/ephemeral/volumeClaimTemplate") {
                use_local_storage(claim, notes);
            }
        }
    }
}

fn use_local_storage(claim: &mut Value, notes: &mut BTreeSet<String>) {
    meta::map_mut(&mut claim["spec"]).retain(|key, _| key == "resources");
    claim["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
    notes.insert(
        "Every PersistentVolumeClaim gets a local volume, which ties its pods to one node.".into(),
    );
}
