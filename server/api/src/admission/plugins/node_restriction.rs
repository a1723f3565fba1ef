//! NodeRestriction admission plugin: limits what a node may write, beyond the path-based checks of the Node authorizer.

use trireme_model::kinds::{
    CSI_NODE, Kind, LEASE, NODE, PERSISTENT_VOLUME, PERSISTENT_VOLUME_CLAIM, POD, RESOURCE_SLICE,
    may_label_itself,
};
use trireme_model::status::Status;
use trireme_model::volumes::LOCAL_PATH;
use trireme_model::{Value, meta, mirror_pod};

use crate::admission::BuiltinPlugin;
use crate::admission::diff::Diff;
use crate::admission::review::{Operation, Review};
use crate::storage::revocation;
use crate::storage::store::Stored;

pub(super) struct NodeRestriction;

impl BuiltinPlugin for NodeRestriction {
    fn name(&self) -> &'static str {
        "NodeRestriction"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let is_status = review.write.target.subresource_name() == "status";
        (review.writes_main_resource() || is_status && review.operation() == Operation::Update)
            && review.identity().node().is_some()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if *review.kind() == *NODE && review.operation() == Operation::Create {
            check_not_just_deleted(review)?;
        }

        let node = review.identity().node().unwrap_or("");
        if *review.kind() == *NODE {
            let forbidden = forbidden_labels(&review.object, review.old);
            if !forbidden.is_empty() {
                let subject = match review.operation() {
                    Operation::Create => "set the following labels",
                    _ => "modify labels",
                };
                let message = format!(
                    "node {node:?} is not allowed to {subject}: {}",
                    forbidden.join(", ")
                );
                return Err(Status::forbidden(review.kind(), node, &message));
            }
            if let Some(field) = forbidden_field(&review.object, review.old) {
                let message = format!("node {node:?} is not allowed to modify {field}");
                return Err(Status::forbidden(review.kind(), node, &message));
            }
        }

        let target = review.write.target;
        if target.subresource_name() == "status" {
            let labels = |pod: &Value| pod["metadata"]["labels"].clone();
            let changed = Some(labels(&review.object)) != review.old.map(labels);
            if *review.kind() == *POD && changed {
                let message = format!("node {node:?} cannot update labels through pod status");
                return Err(Status::forbidden(review.kind(), &target.name, &message));
            }
            // A node may read the ResourceClaims that its pods refer to. If a node could add a claim to a pod's status,
            // it would gain read access to that claim.
            let claims = |pod: &Value| {
                ["resourceClaimStatuses", "extendedResourceClaimStatus"]
                    .map(|field| pod["status"][field].clone())
            };
            if *review.kind() == *POD && Some(claims(&review.object)) != review.old.map(claims) {
                let message = format!("node {node:?} cannot update resource claim statuses");
                return Err(Status::forbidden(review.kind(), &target.name, &message));
            }
            if *review.kind() == *PERSISTENT_VOLUME_CLAIM
                && !review
                    .old
                    .is_some_and(|old| only_updates_resize_status(&review.object, old))
            {
                let message = format!(
                    "node {node:?} may only update the capacity and resize status of a PersistentVolumeClaim"
                );
                return Err(Status::forbidden(review.kind(), &target.name, &message));
            }
            return Ok(());
        }

        if *review.kind() == *RESOURCE_SLICE && review.object["spec"]["nodeName"] != node {
            let message =
                format!("node {node:?} can only write slices with spec.nodeName set to itself");
            return Err(Status::forbidden(review.kind(), &target.name, &message));
        }

        if review.operation() == Operation::Create && *review.kind() == *POD {
            let own_node = review.context().store.read_value(&NODE.key("", node))?;
            let node_uid = own_node.as_ref().map_or("", meta::uid);
            return check_mirror(node, node_uid, &review.object)
                .map_err(|error| Status::forbidden(POD, &target.name, &error.to_string()));
        }
        if review.operation() == Operation::Create {
            return check_create(node, review.kind(), &target.name).map_err(|error| {
                Status::forbidden(&target.kind, &target.name, &error.to_string())
            });
        }

        // If a node could remove its own taints, more pods could be scheduled onto it, and the node would gain access
        // to their Secrets.
        if *review.kind() == *NODE && taints(&review.object) != review.old.and_then(taints) {
            let message = format!("node {node:?} is not allowed to modify taints");
            return Err(Status::forbidden(review.kind(), node, &message));
        }

        if *review.kind() == *PERSISTENT_VOLUME
            && !review
                .old
                .is_some_and(|old| only_removes_finalizer(&review.object, old))
        {
            let message =
                format!("node {node:?} may only remove its own finalizer from a PersistentVolume");
            return Err(Status::forbidden(review.kind(), &target.name, &message));
        }
        Ok(())
    }
}

/// Keeps a deleted node from registering again in the seconds for which its connection outlives its certificate.
fn check_not_just_deleted(review: &mut Review<'_>) -> Result<(), Status> {
    let name = review.name().to_owned();
    let store = &review.context().store;
    let key = revocation::node_epoch_key(&name);
    let epoch = store.read(&key)?;
    let has_joined_since = store
        .read(&format!("{}{name}", revocation::NODE_BINDINGS))?
        .is_some();

    let is_recent = |stored: &Stored| revocation::is_recent(revocation::parse_epoch(&stored.raw));
    if epoch.as_ref().is_some_and(is_recent) && !has_joined_since {
        let message = "the Node was deleted, so the node must join again";
        return Err(Status::forbidden(NODE, &name, message));
    }
    review.require_revision(key, epoch.map_or(0, |stored| stored.mod_revision));
    Ok(())
}

/// Returns true if a PersistentVolume update only removes the finalizer of the local-path provisioner. That is the only
/// change that a node may make to a PersistentVolume.
fn only_removes_finalizer(new: &Value, old: &Value) -> bool {
    let mut expected = old.clone();
    let mut finalizers = meta::finalizers(old);
    finalizers.retain(|finalizer| finalizer != LOCAL_PATH);
    meta::set_finalizers(&mut expected, &finalizers);
    // Normalize the finalizers, so that an empty list equals an absent list.
    let mut new = new.clone();
    let finalizers = meta::finalizers(&new);
    meta::set_finalizers(&mut new, &finalizers);
    Diff::between(&expected, &new).is_empty()
}

/// Returns true if only a PVC's capacity and resize status change.
fn only_updates_resize_status(new: &Value, old: &Value) -> bool {
    let mut expected = old.clone();
    for field in ["capacity", "conditions", "allocatedResourceStatuses"] {
        expected["status"][field] = new["status"][field].clone();
    }
    // Set the same status fields on a copy of the new PVC, so that an absent field and a null field compare equal.
    let mut new = new.clone();
    for field in ["capacity", "conditions", "allocatedResourceStatuses"] {
        new["status"][field] = expected["status"][field].clone();
    }
    Diff::between(&expected, &new).is_empty()
}

/// Returns the changed labels that a node may not set on itself.
fn forbidden_labels(new: &Value, old: Option<&Value>) -> Vec<String> {
    let label = |node: &Value, key: &str| node["metadata"]["labels"][key].clone();
    let labels_of = |node: &Value| {
        node["metadata"]["labels"]
            .as_object()
            .cloned()
            .unwrap_or_default()
    };
    let new_labels = labels_of(new);
    let old_labels = old.map(labels_of).unwrap_or_default();
    let mut forbidden: Vec<String> = new_labels
        .keys()
        .chain(old_labels.keys())
        .filter(|key| !may_label_itself(key))
        .filter(|key| label(new, key) != old.map_or(Value::Null, |old| label(old, key)))
        .cloned()
        .collect();
    forbidden.sort();
    forbidden.dedup();
    forbidden
}

/// Returns the field of its own Node that a node has changed without permission. Through an owner reference, it could have
/// the garbage collector delete the Node, and then register again without its taints.
fn forbidden_field(new: &Value, old: Option<&Value>) -> Option<&'static str> {
    let config_source = &new["spec"]["configSource"];
    if !config_source.is_null()
        && old.is_none_or(|old| old["spec"]["configSource"] != *config_source)
    {
        return Some("configSource");
    }
    old.is_some_and(|old| meta::owner_references(old) != meta::owner_references(new))
        .then_some("ownerReferences")
}

fn taints(node: &Value) -> Option<&Value> {
    node.get("spec")?.get("taints")
}

/// The reason that a node may not create an object.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ForbiddenCreate {
    #[error(
        "pod does not have {:?} annotation, node {node:?} can only create mirror pods",
        mirror_pod::MIRROR
    )]
    NotMirrorPod { node: String },
    #[error("node {node:?} can only create pods with spec.nodeName set to itself")]
    WrongNodeName { node: String },
    #[error("node {node:?} can only create pods with an owner reference set to itself")]
    WrongOwner { node: String },
    #[error("node {node:?} must not set blockOwnerDeletion on an owner reference")]
    BlocksOwnerDeletion { node: String },
    #[error("node {node:?} can not create pods that reference {subject}")]
    Reference { node: String, subject: &'static str },
    #[error("node {node:?} is not allowed to create {singular} {name:?}")]
    OtherNode {
        node: String,
        singular: String,
        name: String,
    },
}

/// Checks a pod that a node wants to create. A node may create only mirror pods, which represent its static pods in the
/// API. The pod must not reference objects such as service accounts or Secrets, because the node would gain access to
/// them.
fn check_mirror(node: &str, node_uid: &str, pod: &Value) -> Result<(), ForbiddenCreate> {
    if !mirror_pod::is_mirror(pod) {
        return Err(ForbiddenCreate::NotMirrorPod {
            node: node.to_owned(),
        });
    }
    if pod["spec"]["nodeName"] != node {
        return Err(ForbiddenCreate::WrongNodeName {
            node: node.to_owned(),
        });
    }
    let owners = meta::owner_references(pod);
    let is_own_node = |owner: &Value| {
        owner["apiVersion"] == "v1"
            && owner["kind"] == "Node"
            && owner["name"] == node
            && owner["uid"] == node_uid
            && owner["controller"] == true
    };
    if owners.len() != 1 || !is_own_node(&owners[0]) {
        return Err(ForbiddenCreate::WrongOwner {
            node: node.to_owned(),
        });
    }
    if owners[0]["blockOwnerDeletion"] == true {
        return Err(ForbiddenCreate::BlocksOwnerDeletion {
            node: node.to_owned(),
        });
    }
    match mirror_pod::referenced_resource(pod) {
        Some(subject) => Err(ForbiddenCreate::Reference {
            node: node.to_owned(),
            subject,
        }),
        None => Ok(()),
    }
}

/// Checks that a node creates only its own Node, Lease and CSINode. The authorizer cannot check this, because the name
/// is in the request body.
fn check_create(node: &str, kind: &Kind, name: &str) -> Result<(), ForbiddenCreate> {
    let is_per_node_kind = *kind == *NODE || *kind == *LEASE || *kind == *CSI_NODE;
    if is_per_node_kind && name != node {
        return Err(ForbiddenCreate::OtherNode {
            node: node.to_owned(),
            singular: kind.singular().to_owned(),
            name: name.to_owned(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use trireme_model::kinds::EVENT;

    #[test]
    fn node_may_only_remove_its_pv_finalizer() {
        let volume = |finalizers: &[&str], path: &str| {
            let finalizers: Vec<String> = finalizers
                .iter()
                .map(|finalizer| (*finalizer).to_owned())
                .collect();
            let mut volume = json!({"metadata": {"name": "v"}, "spec": {"local": {"path": path}}});
            meta::set_finalizers(&mut volume, &finalizers);
            volume
        };
        let old = volume(&["a", LOCAL_PATH], "/v");
        assert!(only_removes_finalizer(&volume(&["a"], "/v"), &old));
        let mut free = volume(&[], "/v");
        free["metadata"]["finalizers"] = json!([]);
        assert!(only_removes_finalizer(&free, &volume(&[LOCAL_PATH], "/v")));
        assert!(!only_removes_finalizer(&volume(&[LOCAL_PATH], "/v"), &old));
        assert!(!only_removes_finalizer(&volume(&[], "/v"), &old));
        assert!(!only_removes_finalizer(&volume(&["a"], "/etc"), &old));
    }

    #[test]
    fn node_may_only_update_pvc_resize_status() {
        let claim = |phase: &str, size: &str| {
            json!({"metadata": {"name": "c"}, "spec": {"volumeName": "v"},
                "status": {"phase": phase, "capacity": {"storage": size}}})
        };
        let mut old = claim("Bound", "1Gi");
        old["status"]["allocatedResourceStatuses"] = json!({"storage": "NodeResizePending"});
        assert!(only_updates_resize_status(&claim("Bound", "2Gi"), &old));
        assert!(!only_updates_resize_status(&claim("Lost", "2Gi"), &old));
        let mut other = claim("Bound", "2Gi");
        other["metadata"]["labels"] = json!({"a": "b"});
        assert!(!only_updates_resize_status(&other, &old));
    }

    #[test]
    fn node_may_only_create_its_own_mirror_pods() {
        let mirror = json!({
            "metadata": {"name": "web-a", "annotations": {mirror_pod::MIRROR: "hash"},
                "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "a", "uid": "u", "controller": true}]},
            "spec": {"nodeName": "a", "containers": [{"name": "c"}]}});
        assert_eq!(check_mirror("a", "u", &mirror), Ok(()));
        let assert_rejected = |change: &dyn Fn(&mut Value), expected: &str| {
            let mut pod = mirror.clone();
            change(&mut pod);
            let message = check_mirror("a", "u", &pod).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        };
        assert_rejected(
            &|pod| pod["metadata"]["annotations"] = json!({}),
            "mirror pods",
        );
        assert_rejected(&|pod| pod["spec"]["nodeName"] = "b".into(), "nodeName");
        assert_rejected(
            &|pod| pod["metadata"]["ownerReferences"] = json!([]),
            "owner",
        );
        for (field, value) in [
            ("uid", json!("other")),
            ("controller", json!(false)),
            ("blockOwnerDeletion", json!(true)),
        ] {
            assert_rejected(
                &|pod| pod["metadata"]["ownerReferences"][0][field] = value.clone(),
                "owner reference",
            );
        }
        let volume = json!([{"name": "v", "secret": {"secretName": "s"}}]);
        assert_rejected(
            &|pod| pod["spec"]["volumes"] = volume.clone(),
            "reference secrets",
        );
    }

    #[test]
    fn node_may_only_create_its_own_node() {
        assert!(check_create("a", NODE, "a").is_ok());
        assert!(check_create("a", NODE, "b").is_err());
        assert!(check_create("a", EVENT, "b").is_ok());
    }
}
