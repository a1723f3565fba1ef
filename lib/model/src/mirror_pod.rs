//! Static pods and mirror pods. A node runs static pods from local manifests and publishes a mirror pod for each in the
//! API. Changing the mirror pod does not affect the static pod.

use serde_json::Value;

use crate::json::items;
use crate::meta;
use crate::status::FieldError;

/// The annotation that holds the pod's source, which is `file` for a static pod. If the annotation is absent, the
/// source is `api`.
pub const SOURCE: &str = "kubernetes.io/config.source";
/// Annotation that holds a hash of the content of a static pod's manifest.
pub const HASH: &str = "kubernetes.io/config.hash";
/// Annotation that holds the time at which the node first read a static pod's manifest.
pub const SEEN: &str = "kubernetes.io/config.seen";
/// Annotation that marks a mirror pod. Its value is the static pod's hash.
pub const MIRROR: &str = "kubernetes.io/config.mirror";

pub fn is_mirror(pod: &Value) -> bool {
    meta::annotation(pod, MIRROR).is_some()
}

/// Returns the resource (such as `secrets`) of the first API object that the pod references, if any. Static pods must
/// not reference API objects, because a node may run them before the API server is available.
pub fn referenced_resource(pod: &Value) -> Option<&'static str> {
    let spec = &pod["spec"];
    let is_set = |value: &Value| value.as_str().is_some_and(|name| !name.is_empty());
    let volumes = items(&spec["volumes"]);
    let sources = volumes
        .iter()
        .flat_map(|volume| items(&volume["projected"]["sources"]));
    let mounted: Vec<&Value> = volumes.iter().chain(sources).collect();
    let mounts = |fields: &[&str]| {
        let mut mounted = mounted.iter();
        mounted.any(|volume| fields.iter().any(|field| !volume[*field].is_null()))
    };
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    let containers: Vec<&Value> = lists.iter().flat_map(|list| items(&spec[*list])).collect();
    let env_references = |variable: &str, all: &str| {
        containers.iter().any(|container| {
            let mut variables = items(&container["env"]).iter();
            let mut sources = items(&container["envFrom"]).iter();
            variables.any(|entry| !entry["valueFrom"][variable].is_null())
                || sources.any(|entry| !entry[all].is_null())
        })
    };

    let rules = [
        (
            "serviceaccounts",
            is_set(&spec["serviceAccountName"])
                || is_set(&spec["serviceAccount"])
                || mounts(&["serviceAccountToken"]),
        ),
        (
            "secrets",
            !items(&spec["imagePullSecrets"]).is_empty()
                || mounts(&["secret", "azureFile"])
                || volumes.iter().any(has_secret_reference)
                || env_references("secretKeyRef", "secretRef"),
        ),
        (
            "configmaps",
            mounts(&["configMap"]) || env_references("configMapKeyRef", "configMapRef"),
        ),
        (
            "persistentvolumeclaims",
            mounts(&["persistentVolumeClaim", "ephemeral"]),
        ),
        ("endpoints (via glusterFS volumes)", mounts(&["glusterfs"])),
        ("resourceclaims", !items(&spec["resourceClaims"]).is_empty()),
        (
            "clustertrustbundles",
            mounts(&["clusterTrustBundle", "podCertificate"]),
        ),
    ];
    let found = rules.into_iter().find(|(_, refers)| *refers);
    found.map(|(resource, _)| resource)
}

/// Returns a warning if a static pod or its mirror pod has an inline CSI volume. The kubelet rejects such a pod, but
/// release 0.2.0 runs it, and an upgrade must not stop it.
pub fn csi_volume_warning(pod: &Value) -> Option<String> {
    let volumes = items(&pod["spec"]["volumes"]);
    let index = volumes.iter().position(|volume| !volume["csi"].is_null())?;
    Some(format!(
        "spec.volumes[{index}].csi: Kubernetes rejects a static pod with a CSI volume, because the volume \
         references a CSIDriver object; use a DaemonSet"
    ))
}

/// Returns true if a volume names a Secret with the credentials for its storage system.
fn has_secret_reference(volume: &Value) -> bool {
    let mut sources = volume.as_object().into_iter().flatten();
    sources.any(|(_, source)| {
        !source["secretRef"].is_null() || !source["nodePublishSecretRef"].is_null()
    })
}

/// Validates a mirror pod on creation.
pub fn check_create(pod: &Value, errors: &mut Vec<FieldError>) {
    if is_mirror(pod) && pod["spec"]["nodeName"].as_str().is_none_or(str::is_empty) {
        let detail = "must set spec.nodeName if mirror pod annotation is set";
        errors.push(FieldError::required("spec.nodeName", detail));
    }
}

/// Rejects updates that add, change or remove the mirror pod annotation.
pub fn check_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let before = meta::annotation(old, MIRROR);
    let after = meta::annotation(new, MIRROR);
    if before == after {
        return;
    }
    let detail = match before {
        Some(_) => "may not remove or update mirror pod annotation",
        None => "may not add mirror pod annotation",
    };
    let field = format!("metadata.annotations[{MIRROR}]");
    errors.push(FieldError::forbidden(field, detail));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_reference_is_found() {
        let of = |spec: Value| referenced_resource(&json!({"spec": spec}));
        let volume = |volume: Value| of(json!({"volumes": [volume]}));
        let container = |container: Value| of(json!({"initContainers": [container]}));
        assert_eq!(volume(json!({"hostPath": {"path": "/etc"}})), None);
        assert_eq!(
            of(json!({"serviceAccountName": "a"})),
            Some("serviceaccounts")
        );
        assert_eq!(of(json!({"imagePullSecrets": [{}]})), Some("secrets"));
        assert_eq!(volume(json!({"configMap": {}})), Some("configmaps"));
        assert_eq!(volume(json!({"csi": {}})), None);
        assert_eq!(volume(json!({"iscsi": {}})), None);
        assert_eq!(
            volume(json!({"iscsi": {"secretRef": {"name": "chap"}}})),
            Some("secrets")
        );
        let token = json!({"projected": {"sources": [{"serviceAccountToken": {}}]}});
        assert_eq!(volume(token), Some("serviceaccounts"));
        assert_eq!(
            volume(json!({"ephemeral": {}})),
            Some("persistentvolumeclaims")
        );
        let variable = json!({"env": [{"valueFrom": {"secretKeyRef": {}}}]});
        assert_eq!(container(variable), Some("secrets"));
        assert_eq!(
            container(json!({"envFrom": [{"configMapRef": {}}]})),
            Some("configmaps")
        );
    }

    #[test]
    fn mirror_annotation_is_immutable() {
        let plain = json!({"metadata": {}, "spec": {}});
        let mirror = json!({"metadata": {"annotations": {MIRROR: "a"}}, "spec": {}});
        let error_count = |check: &dyn Fn(&mut Vec<FieldError>)| {
            let mut errors = Vec::new();
            check(&mut errors);
            errors.len()
        };
        assert_eq!(error_count(&|errors| check_create(&plain, errors)), 0);
        assert_eq!(error_count(&|errors| check_create(&mirror, errors)), 1);
        assert_eq!(
            error_count(&|errors| check_update(&mirror, &mirror, errors)),
            0
        );
        assert_eq!(
            error_count(&|errors| check_update(&mirror, &plain, errors)),
            1
        );
        assert_eq!(
            error_count(&|errors| check_update(&plain, &mirror, errors)),
            1
        );
    }
}
