//! What a node agent may write, beside what the node authorizer lets it reach by its path.

use trireme_model::kinds::{
    CSI_NODE, Kind, LEASE, NODE, PERSISTENT_VOLUME, PERSISTENT_VOLUME_CLAIM, POD, RESOURCE_SLICE,
    may_label_itself,
};
use trireme_model::status::Status;
use trireme_model::volumes::LOCAL_PATH;
use trireme_model::{Value, meta, mirror};

use crate::admission::InnerStage;
use crate::admission::diff::Difference;
use crate::admission::review::{Operation, Review};

pub(super) struct NodeRestriction;

impl InnerStage for NodeRestriction {
    fn name(&self) -> &'static str {
        "NodeRestriction"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        let is_status = review.write.target.part() == "status";
        (review.writes_whole() || is_status && review.operation() == Operation::Update)
            && review.identity().node().is_some()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let node = review.identity().node().unwrap_or("");
        if *review.kind() == *NODE {
            let kept = kept_labels(&review.object, review.old);
            if !kept.is_empty() {
                let what = match review.operation() {
                    Operation::Create => "set the following labels",
                    _ => "modify labels",
                };
                let why = format!(
                    "node {node:?} is not allowed to {what}: {}",
                    kept.join(", ")
                );
                return Err(Status::forbidden(review.kind(), node, &why));
            }
        }
        let target = review.write.target;
        if target.part() == "status" {
            let labels = |pod: &Value| pod["metadata"]["labels"].clone();
            let changed = Some(labels(&review.object)) != review.old.map(labels);
            if *review.kind() == *POD && changed {
                let why = format!("node {node:?} cannot update labels through pod status");
                return Err(Status::forbidden(review.kind(), &target.name, &why));
            }
            // A node that could name claims there could read them.
            let claims = |pod: &Value| {
                ["resourceClaimStatuses", "extendedResourceClaimStatus"]
                    .map(|field| pod["status"][field].clone())
            };
            if *review.kind() == *POD && Some(claims(&review.object)) != review.old.map(claims) {
                let why = format!("node {node:?} cannot update resource claim statuses");
                return Err(Status::forbidden(review.kind(), &target.name, &why));
            }
            if *review.kind() == *PERSISTENT_VOLUME_CLAIM
                && !review.old.is_some_and(|old| grows(&review.object, old))
            {
                let why = format!("node {node:?} may only say how large the claim's volume is");
                return Err(Status::forbidden(review.kind(), &target.name, &why));
            }
            return Ok(());
        }
        if *review.kind() == *RESOURCE_SLICE && review.object["spec"]["nodeName"] != node {
            let why =
                format!("node {node:?} can only write slices with spec.nodeName set to itself");
            return Err(Status::forbidden(review.kind(), &target.name, &why));
        }
        if review.operation() == Operation::Create && *review.kind() == *POD {
            return check_mirror(node, &review.object)
                .map_err(|why| Status::forbidden(POD, &target.name, &why));
        }
        if review.operation() == Operation::Create {
            return check_create(node, review.kind(), &target.name)
                .map_err(|why| Status::forbidden(&target.kind, &target.name, &why));
        }
        // A node that could untaint itself would draw pods, and their secrets, to it.
        if *review.kind() == *NODE && taints(&review.object) != review.old.and_then(taints) {
            let why = format!("node {node:?} is not allowed to modify taints");
            return Err(Status::forbidden(review.kind(), node, &why));
        }
        if *review.kind() == *PERSISTENT_VOLUME
            && !review.old.is_some_and(|old| lets_go(&review.object, old))
        {
            let why = format!("node {node:?} may only take its finalizer out");
            return Err(Status::forbidden(review.kind(), &target.name, &why));
        }
        Ok(())
    }
}

/// Whether nothing changes but that the finalizer goes which the node holds a volume by.
fn lets_go(new: &Value, old: &Value) -> bool {
    let mut wanted = old.clone();
    let mut finalizers = meta::finalizers(old);
    finalizers.retain(|finalizer| finalizer != LOCAL_PATH);
    meta::set_finalizers(&mut wanted, &finalizers);
    // An empty list is as none.
    let mut new = new.clone();
    let finalizers = meta::finalizers(&new);
    meta::set_finalizers(&mut new, &finalizers);
    Difference::between(&wanted, &new).is_empty()
}

/// Whether nothing changes but the size of a claim's volume, and how far its growing has come.
fn grows(new: &Value, old: &Value) -> bool {
    let mut wanted = old.clone();
    for field in ["capacity", "conditions", "allocatedResourceStatuses"] {
        wanted["status"][field] = new["status"][field].clone();
    }
    // What is not there is as null.
    let mut new = new.clone();
    for field in ["capacity", "conditions", "allocatedResourceStatuses"] {
        new["status"][field] = wanted["status"][field].clone();
    }
    Difference::between(&wanted, &new).is_empty()
}

/// Labels that differ and are not the node's to change.
fn kept_labels(new: &Value, old: Option<&Value>) -> Vec<String> {
    let label = |node: &Value, key: &str| node["metadata"]["labels"][key].clone();
    let of = |node: &Value| {
        node["metadata"]["labels"]
            .as_object()
            .cloned()
            .unwrap_or_default()
    };
    let (new_labels, old_labels) = (of(new), old.map(of).unwrap_or_default());
    let mut kept: Vec<String> = new_labels
        .keys()
        .chain(old_labels.keys())
        .filter(|key| !may_label_itself(key))
        .filter(|key| label(new, key) != old.map_or(Value::Null, |old| label(old, key)))
        .cloned()
        .collect();
    kept.sort();
    kept.dedup();
    kept
}

fn taints(node: &Value) -> Option<&Value> {
    node.get("spec")?.get("taints")
}

/// What a node runs from files of its own it may show, and nothing that would open more to it.
fn check_mirror(node: &str, pod: &Value) -> Result<(), String> {
    if !mirror::is_mirror(pod) {
        return Err(format!(
            "pod does not have {:?} annotation, node {node:?} can only create mirror pods",
            mirror::MIRROR
        ));
    }
    if pod["spec"]["nodeName"] != node {
        return Err(format!(
            "node {node:?} can only create pods with spec.nodeName set to itself"
        ));
    }
    let owners = meta::owner_references(pod);
    if owners.len() != 1 || owners[0]["kind"] != "Node" || owners[0]["name"] != node {
        return Err(format!(
            "node {node:?} can only create pods with an owner reference set to itself"
        ));
    }
    match mirror::reference(pod) {
        Some(what) => Err(format!(
            "node {node:?} can not create pods that reference {what}"
        )),
        None => Ok(()),
    }
}

/// Whose name it is only the body tells.
fn check_create(node: &str, kind: &Kind, name: &str) -> Result<(), String> {
    let own = *kind == *NODE || *kind == *LEASE || *kind == *CSI_NODE;
    if own && name != node {
        return Err(format!(
            "node {node:?} is not allowed to create {} {name:?}",
            kind.singular()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use trireme_model::kinds::EVENT;

    #[test]
    fn a_node_changes_nothing_of_a_volume_but_its_hold_on_it() {
        let volume = |finalizers: &[&str], path: &str| {
            let finalizers: Vec<String> = finalizers.iter().map(|it| (*it).to_owned()).collect();
            let mut volume = json!({"metadata": {"name": "v"}, "spec": {"local": {"path": path}}});
            meta::set_finalizers(&mut volume, &finalizers);
            volume
        };
        let old = volume(&["a", LOCAL_PATH], "/v");
        assert!(lets_go(&volume(&["a"], "/v"), &old));
        let mut free = volume(&[], "/v");
        free["metadata"]["finalizers"] = json!([]);
        assert!(lets_go(&free, &volume(&[LOCAL_PATH], "/v")));
        assert!(!lets_go(&volume(&[LOCAL_PATH], "/v"), &old));
        assert!(!lets_go(&volume(&[], "/v"), &old));
        assert!(!lets_go(&volume(&["a"], "/etc"), &old));
    }

    #[test]
    fn a_node_says_of_a_claim_how_large_its_volume_is_and_no_more() {
        let claim = |phase: &str, size: &str| {
            json!({"metadata": {"name": "c"}, "spec": {"volumeName": "v"},
                "status": {"phase": phase, "capacity": {"storage": size}}})
        };
        let mut old = claim("Bound", "1Gi");
        old["status"]["allocatedResourceStatuses"] = json!({"storage": "NodeResizePending"});
        assert!(grows(&claim("Bound", "2Gi"), &old));
        assert!(!grows(&claim("Lost", "2Gi"), &old));
        let mut other = claim("Bound", "2Gi");
        other["metadata"]["labels"] = json!({"a": "b"});
        assert!(!grows(&other, &old));
    }

    #[test]
    fn a_node_creates_only_mirrors_of_its_own_pods() {
        let mirror = json!({
            "metadata": {"name": "web-a", "annotations": {mirror::MIRROR: "hash"},
                "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "a", "uid": "u"}]},
            "spec": {"nodeName": "a", "containers": [{"name": "c"}]}});
        assert_eq!(check_mirror("a", &mirror), Ok(()));
        let refused = |change: &dyn Fn(&mut Value), words: &str| {
            let mut pod = mirror.clone();
            change(&mut pod);
            let why = check_mirror("a", &pod).unwrap_err();
            assert!(why.contains(words), "{why}");
        };
        refused(
            &|pod| pod["metadata"]["annotations"] = json!({}),
            "mirror pods",
        );
        refused(&|pod| pod["spec"]["nodeName"] = "b".into(), "nodeName");
        refused(
            &|pod| pod["metadata"]["ownerReferences"] = json!([]),
            "owner",
        );
        let volume = json!([{"name": "v", "secret": {"secretName": "s"}}]);
        refused(
            &|pod| pod["spec"]["volumes"] = volume.clone(),
            "reference secrets",
        );
    }

    #[test]
    fn a_node_creates_only_itself() {
        assert!(check_create("a", NODE, "a").is_ok());
        assert!(check_create("a", NODE, "b").is_err());
        assert!(check_create("a", EVENT, "b").is_ok());
    }
}
