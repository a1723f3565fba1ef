//! The default StorageClass, IngressClass and GatewayClasses. Unlike built-in roles, these classes are created only
//! once: if a user deletes a class or makes another class the default, the next leader must not undo the change. Their
//! creation is recorded in an annotation on the `kube-system` Namespace, which cannot be deleted.

use serde_json::{Value, json};
use trireme_model::ingress::CONTROLLER;
use trireme_model::istio::gateway_api;
use trireme_model::kinds::{
    DEFAULT_INGRESS_CLASS_ANNOTATION, GATEWAY_CLASS, INGRESS_CLASS, Kind, NAMESPACE, STORAGE_CLASS,
};
use trireme_model::meta;
use trireme_model::status::Status;
use trireme_model::volumes::LOCAL_PATH;

use super::{MAX_ATTEMPTS, ensure_object};
use crate::registry::verb::Caller;
use crate::registry::verb::update::{UpdateRequest, update};
use crate::request::params::WriteOptions;
use crate::request::route::Target;

const MARKER_NAMESPACE: &str = "kube-system";
const STORAGE_CREATED: &str = "trireme.dev/storage-class-made";
const INGRESS_CREATED: &str = "trireme.dev/ingress-class-made";
const GATEWAY_CREATED: &str = "trireme.dev/gateway-classes-made";

fn storage() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {
            "name": "local-path",
            "annotations": { "storageclass.kubernetes.io/is-default-class": "true" },
        },
        "provisioner": LOCAL_PATH,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    })
}

fn ingress() -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IngressClass",
        "metadata": {
            "name": "trireme",
            "annotations": { DEFAULT_INGRESS_CLASS_ANNOTATION: "true" },
        },
        "spec": { "controller": CONTROLLER },
    })
}

/// Returns the default GatewayClasses. Like the other default classes, they are created only once. A user may delete
/// the class `istio` so that Istio's own controller can use that name. If Trireme then recreated the class, Trireme
/// would take over the Gateways of Istio's controller.
fn gateways() -> [Value; 2] {
    let classes = [
        ("trireme", "Served by the cluster's ingress gateway"),
        (
            "istio",
            "Each Gateway gets dedicated proxies and its own address",
        ),
    ];
    classes.map(|(name, description)| {
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "GatewayClass",
            "metadata": { "name": name },
            "spec": { "controllerName": gateway_api::CONTROLLER, "description": description },
        })
    })
}

pub(super) async fn ensure(caller: &Caller<'_>, mesh_gateways: bool) -> Result<(), Status> {
    create_once(caller, STORAGE_CREATED, STORAGE_CLASS, &[storage()]).await?;
    // These classes are served by the mesh gateways.
    if mesh_gateways {
        create_once(caller, INGRESS_CREATED, INGRESS_CLASS, &[ingress()]).await?;
        create_once(caller, GATEWAY_CREATED, GATEWAY_CLASS, &gateways()).await?;
    }
    Ok(())
}

async fn create_once(
    caller: &Caller<'_>,
    marker: &str,
    kind: &Kind,
    classes: &[Value],
) -> Result<(), Status> {
    let target = Target::object(NAMESPACE, "", MARKER_NAMESPACE);
    for _ in 0..MAX_ATTEMPTS {
        let namespace = caller.registry.store.read_value(&target.key())?;
        let Some(mut object) = namespace.filter(|it| meta::annotation(it, marker).is_none()) else {
            return Ok(());
        };
        // Write the marker annotation only after the classes have been created. If the server crashes in between, the
        // missing annotation causes both steps to be retried.
        for class in classes {
            ensure_object(caller, kind, class.clone()).await?;
        }
        meta::set_annotation(&mut object, marker, "true");
        let request = UpdateRequest {
            target: target.clone(),
            object,
            duplicates: Vec::new(),
            options: WriteOptions {
                field_manager: "trireme".to_owned(),
                ..WriteOptions::default()
            },
        };
        match update(caller, request).await {
            Ok(_) => return Ok(()),
            Err(status) if status.reason == "Conflict" => {}
            Err(status) => return Err(status),
        }
    }
    Err(Status::modified(NAMESPACE, MARKER_NAMESPACE))
}
