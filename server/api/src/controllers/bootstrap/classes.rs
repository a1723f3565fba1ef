//! Creates the default StorageClass, IngressClass and GatewayClasses. Unlike the built-in RBAC roles, these classes are
//! created only once per cluster. If a user deletes a class or makes another class the default, the next leader must
//! not undo that change. Annotations on the `kube-system` Namespace, which cannot be deleted, record that the classes
//! have been created.

use serde_json::{Value, json};
use trireme_model::components::Component;
use trireme_model::ingress::CONTROLLER;
use trireme_model::istio::gateway_api;
use trireme_model::kinds::{
    DEFAULT_INGRESS_CLASS_ANNOTATION, GATEWAY_CLASS, INGRESS_CLASS, Kind, NAMESPACE, STORAGE_CLASS,
};
use trireme_model::meta;
use trireme_model::status::Status;
use trireme_model::volumes::LOCAL_PATH;

use super::{BootstrapConfig, MAX_ATTEMPTS, disable, ensure_object};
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

/// Returns the default GatewayClasses, `trireme` and `istio`. They are created only once per cluster. A user may delete
/// the class `istio` so that a separately installed Istio can use that name. Recreating the class would make Trireme
/// take over that installation's Gateways.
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

pub(super) async fn ensure(caller: &Caller<'_>, config: &BootstrapConfig) -> Result<(), Status> {
    let is_enabled = |component| !config.disabled.contains(&component);
    sync(
        caller,
        is_enabled(Component::LocalStorage),
        STORAGE_CREATED,
        STORAGE_CLASS,
        &[storage()],
    )
    .await?;
    if config.add_ons {
        sync(
            caller,
            is_enabled(Component::IngressGateway),
            INGRESS_CREATED,
            INGRESS_CLASS,
            &[ingress()],
        )
        .await?;
        sync(
            caller,
            is_enabled(Component::GatewayApi),
            GATEWAY_CREATED,
            GATEWAY_CLASS,
            &gateways(),
        )
        .await?;
    }
    Ok(())
}

/// Creates the classes when their component is first enabled, and deletes them when it is disabled.
async fn sync(
    caller: &Caller<'_>,
    is_enabled: bool,
    marker: &str,
    kind: &Kind,
    classes: &[Value],
) -> Result<(), Status> {
    let target = Target::object(NAMESPACE, "", MARKER_NAMESPACE);
    for _ in 0..MAX_ATTEMPTS {
        let namespace = caller.registry.store.read_value(&target.key())?;
        let Some(mut object) = namespace
            .filter(|namespace| meta::annotation(namespace, marker).is_some() != is_enabled)
        else {
            return Ok(());
        };

        // Create the classes first, and only then set the annotation on `kube-system` that records their creation. If
        // the server crashes in between, the annotation is missing, so both steps are retried.
        if is_enabled {
            for class in classes {
                ensure_object(caller, kind, class.clone()).await?;
            }
            meta::set_annotation(&mut object, marker, "true");
        } else if disable::remove(caller, classes).await {
            let mut annotations = meta::annotations(&object);
            annotations.remove(marker);
            meta::set_annotations(&mut object, &annotations);
        } else {
            return Ok(());
        }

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
