//! Builders for the objects that the workloads create.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_model::{meta, patch, volumes};

use super::action::key;

/// Returns `base` with `fields` added, as by a merge patch.
pub fn merged(base: Value, fields: Value) -> Value {
    patch::merge(&base, &fields).expect("the fields should be a JSON object")
}

/// Returns an object with these top-level fields. The name is `NAMESPACE/NAME`, or `NAME` for the namespace `default`.
pub fn object_with_fields(kind: &Kind, name: &str, fields: Value) -> Value {
    let key = key(kind, name);
    let mut object = json!({"apiVersion": kind.api_version(), "kind": kind.kind()});
    meta::set_name(&mut object, &key.name);
    if kind.is_namespaced() {
        meta::set_namespace(&mut object, &key.namespace);
    }
    merged(object, fields)
}

/// Returns an object that has only a name and a spec.
pub fn object(kind: &Kind, name: &str, spec: Value) -> Value {
    object_with_fields(kind, name, json!({"spec": spec}))
}

/// Returns the spec of a pod with one container.
pub fn pod_spec(image: &str) -> Value {
    json!({"containers": [{"name": "main", "image": image}]})
}

/// Returns the spec of a pod with one container that requests this amount of CPU.
pub fn pod_spec_with_cpu(image: &str, cpu: &str) -> Value {
    let mut spec = pod_spec(image);
    spec["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    spec
}

/// Returns the spec of a pod that mounts a PersistentVolumeClaim.
pub fn pod_spec_with_claim(claim: &str) -> Value {
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": claim}});
    merged(pod_spec("db:1"), json!({"volumes": [volume]}))
}

/// Restricts a pod spec to one node.
pub fn on_node(node: &str, mut pod_spec: Value) -> Value {
    pod_spec["nodeSelector"] = json!({"kubernetes.io/hostname": node});
    pod_spec
}

/// Returns a pod template with this `app` label.
pub fn template(app: &str, pod_spec: Value) -> Value {
    json!({"metadata": {"labels": {"app": app}}, "spec": pod_spec})
}

/// Returns a pod with this `app` label.
pub fn pod(name: &str, app: &str, spec: Value) -> Value {
    object_with_fields(kinds::POD, name, template(app, spec))
}

/// Returns a Deployment, ReplicaSet, StatefulSet or DaemonSet that is named after the `app` label of its pods.
pub fn pod_controller(kind: &Kind, app: &str, pod_spec: Value, mut spec: Value) -> Value {
    spec["selector"] = json!({"matchLabels": {"app": app}});
    spec["template"] = template(app, pod_spec);
    object(kind, app, spec)
}

/// Returns a Service with port 80.
pub fn service(name: &str, mut spec: Value) -> Value {
    spec["ports"] = json!([{"port": 80}]);
    object(kinds::SERVICE, name, spec)
}

/// Returns the spec of a ReadWriteOnce PersistentVolumeClaim for 1Gi.
pub fn claim_spec() -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}})
}

/// Returns the default StorageClass, which provisions directories on the nodes.
pub fn local_path_class() -> Value {
    let fields = json!({
        "metadata": {"annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": volumes::LOCAL_PATH,
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    object_with_fields(kinds::STORAGE_CLASS, "local-path", fields)
}
