//! Automated deployment of a Gateway's dedicated proxies: a ServiceAccount, a Deployment and a Service in the Gateway's
//! namespace. These objects are garbage-collected with the Gateway. They are updated only when the Gateway changes, so
//! that users can scale and tune the objects without their edits being reverted.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use trireme_model::import_hold;
use trireme_model::istio::gateway_api::{Gateway, NAME_LABEL};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, ObjectKey, Propagation};

use super::{ConditionError, ManagedGateway};
use crate::view::{DIGEST_ANNOTATION, View};

const MANAGED_KINDS: [&Kind; 3] = [kinds::SERVICE_ACCOUNT, kinds::DEPLOYMENT, kinds::SERVICE];
/// Maximum length of a Service name and of a label value.
const MAX_NAME_LEN: usize = 63;
/// Istio's Gateway annotation that sets the type of the generated Service.
const SERVICE_TYPE: &str = "networking.istio.io/service-type";
const PROXY_SETTINGS: &str = "proxy.istio.io/config";
/// The annotation that records, on each generated object, which labels and annotations were copied from the Gateway.
/// When a label or annotation is later removed from the Gateway, this record lets the controller remove it from the
/// generated object too.
const PROPAGATED_ANNOTATION: &str = "gateway.trireme.io/given";

fn digest(text: &str) -> String {
    format!("{:016x}", twox_hash::XxHash64::oneshot(0, text.as_bytes()))
}

/// Derives a valid Service name and label value from a name that is too long or otherwise invalid.
fn hashed_name(name: &str) -> String {
    format!("gw-{:.40}-{}", name.replace('.', "-"), digest(name))
}

/// Returns the namespace and name of the ServiceAccount, Deployment and Service that are generated for a Gateway. As in
/// Istio, the name is `NAME-CLASS`: the Gateway's name followed by its GatewayClass name.
pub fn key(gateway: &Gateway) -> ObjectKey {
    let name = format!("{}-{}", gateway.name(), gateway.spec.gateway_class_name);
    let fits =
        name.len() <= MAX_NAME_LEN && name.starts_with(char::is_alphabetic) && !name.contains('.');
    ObjectKey::new(
        gateway.namespace(),
        if fits { name } else { hashed_name(&name) },
    )
}

pub fn selector(gateway: &Gateway) -> BTreeMap<String, String> {
    let name = gateway.name();
    [(
        NAME_LABEL.to_owned(),
        if name.len() <= MAX_NAME_LEN {
            name.to_owned()
        } else {
            hashed_name(name)
        },
    )]
    .into()
}

/// Returns the IP addresses that a Gateway requests.
pub fn requested_addresses(gateway: &Gateway) -> impl Iterator<Item = &String> {
    let all = gateway
        .spec
        .addresses
        .iter()
        .filter(|address| address.r#type == "IPAddress");
    all.map(|address| &address.value)
        .filter(|address| !address.is_empty())
}

fn existing_object<'a>(
    view: &'a View,
    gateway: &ManagedGateway<'_>,
    kind: &Kind,
) -> Option<&'a Option<Value>> {
    view.api
        .objects
        .get(&(kind.clone(), gateway.service.clone()))
}

fn is_owned_by(part: &Value, gateway: &ManagedGateway<'_>) -> bool {
    part["metadata"]["ownerReferences"][0]["uid"].as_str() == gateway.object.metadata.uid.as_deref()
}

/// Checks whether the name for a Gateway's generated ServiceAccount, Deployment or Service is already taken by an
/// object that the Gateway does not own. Returns the kind of that object. Such objects are neither modified nor used.
fn conflicting_kind(view: &View, gateway: &ManagedGateway<'_>) -> Option<&'static Kind> {
    MANAGED_KINDS.into_iter().find(|kind| {
        existing_object(view, gateway, kind).is_some_and(|existing| {
            existing
                .as_ref()
                .is_none_or(|object| !is_owned_by(object, gateway))
        })
    })
}

/// Returns the reason why the Gateway's dedicated proxies are not serving, if any.
pub fn readiness_error(view: &View, gateway: &ManagedGateway<'_>) -> Option<ConditionError> {
    let key = &gateway.service;
    if let Some(kind) = conflicting_kind(view, gateway) {
        return Some((
            "NoResources",
            format!(
                "{} {key} already exists and is not owned by this Gateway",
                kind.kind()
            ),
        ));
    }
    if import_hold::is_held(&gateway.object.metadata) {
        let message = "The Gateway is held until `trireme import --start`";
        return Some(("Pending", message.to_owned()));
    }
    let deployment = existing_object(view, gateway, kinds::DEPLOYMENT).and_then(Option::as_ref);
    let ready = deployment.and_then(|deployment| deployment["status"]["readyReplicas"].as_u64());
    (ready.unwrap_or(0) == 0).then(|| ("Pending", format!("Deployment {key} has no ready pods")))
}

fn desired_object(gateway: &ManagedGateway<'_>, kind: &Kind, ports: &BTreeSet<u32>) -> Value {
    let object = gateway.object;
    let name = &gateway.service.name;
    let mut labels = object.spec.infrastructure.labels.clone();
    labels.extend(selector(object));
    let own_annotations = object.metadata.annotations.iter().flatten();
    let mut annotations: BTreeMap<_, _> = own_annotations
        .filter(|(name, _)| *name == PROXY_SETTINGS)
        .collect();
    annotations.extend(&object.spec.infrastructure.annotations);
    let propagated = json!({"labels": labels, "annotations": annotations});
    let mut part =
        json!({"apiVersion": kind.api_version(), "kind": kind.kind(), "metadata": propagated});
    part["metadata"]["name"] = json!(name);
    part["metadata"]["namespace"] = json!(object.namespace());
    part["metadata"]["annotations"][PROPAGATED_ANNOTATION] = propagated.to_string().into();
    part["metadata"]["ownerReferences"] = json!([{
        "apiVersion": kinds::KUBERNETES_GATEWAY.api_version(), "kind": "Gateway",
        "name": object.name(), "uid": object.metadata.uid, "controller": true,
    }]);
    if kind == kinds::SERVICE {
        let service_type = object
            .metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(SERVICE_TYPE));
        let ports = ports
            .iter()
            .map(|port| json!({"name": format!("tcp-{port}"), "port": port}));
        part["spec"] = json!({
            "type": service_type.map_or("LoadBalancer", String::as_str), "loadBalancerIP": requested_addresses(object).next(),
            "selector": selector(object), "ports": ports.collect::<Value>(),
        });
    } else if kind == kinds::DEPLOYMENT {
        let mut metadata = propagated;
        metadata["annotations"]["inject.istio.io/templates"] = "gateway".into();
        // Istio's documentation selects the pods by this label.
        metadata["labels"]["istio.io/gateway-name"] = metadata["labels"][NAME_LABEL].clone();
        let pod = json!({"serviceAccountName": name, "containers": [{"name": "istio-proxy", "image": "auto"}]});
        part["spec"] = json!({"selector": {"matchLabels": selector(object)}, "template": {"metadata": metadata, "spec": pod}});
    }
    part["metadata"]["annotations"][DIGEST_ANNOTATION] = digest(&part.to_string()).into();
    part
}

/// Returns an updated copy of the existing object, in which the values previously copied from the Gateway are replaced
/// by the Gateway's current values.
fn updated_object(existing: &Value, desired: &Value) -> Value {
    let propagated = existing["metadata"]["annotations"][PROPAGATED_ANNOTATION]
        .as_str()
        .unwrap_or_default();
    let propagated: Value = serde_json::from_str(propagated).unwrap_or_default();
    let mut object = existing.clone();
    for prefix in ["/metadata", "/spec/template/metadata"] {
        for field in ["labels", "annotations"] {
            let path = format!("{prefix}/{field}");
            if let (Some(Value::Object(old)), Some(Value::Object(new))) =
                (object.pointer_mut(&path), desired.pointer(&path))
            {
                old.retain(|name, _| propagated[field].get(name).is_none());
                old.extend(new.clone());
            }
        }
    }
    if desired["kind"] == "Service" {
        for field in ["type", "loadBalancerIP", "ports"] {
            object["spec"][field] = desired["spec"][field].clone();
        }
    }
    object
}

/// Returns the actions that create or update a Gateway's dedicated proxies.
pub fn actions(view: &View, gateway: &ManagedGateway<'_>) -> Vec<Action> {
    let listeners = gateway.object.spec.listeners.iter();
    let ports: BTreeSet<u32> = listeners
        .filter(|listener| gateway.listener_error(view, listener).is_none())
        .map(|listener| listener.port)
        .collect();
    let should_deploy = gateway.is_dedicated
        && gateway.error.is_none()
        && !import_hold::is_held(&gateway.object.metadata)
        && gateway.object.metadata.deletion_timestamp.is_none();
    if !should_deploy || ports.is_empty() || conflicting_kind(view, gateway).is_some() {
        return Vec::new();
    }

    let each = MANAGED_KINDS.into_iter().filter_map(|kind| {
        let object = desired_object(gateway, kind, &ports);
        let digest_annotation =
            |object: &Value| object["metadata"]["annotations"][DIGEST_ANNOTATION].clone();
        match (existing_object(view, gateway, kind), kind.clone()) {
            (Some(Some(existing)), _)
                if digest_annotation(existing) == digest_annotation(&object) =>
            {
                None
            }
            (Some(Some(existing)), kind) => Some(Action::Update {
                kind,
                object: updated_object(existing, &object),
            }),
            (_, kind) => Some(Action::Create {
                kind,
                namespace: gateway.service.namespace.clone(),
                object,
            }),
        }
    });
    each.collect()
}

/// Returns actions that delete the ServiceAccount, Deployment and Service that were generated for a Gateway, if the
/// Gateway still exists but is now served by other proxies.
pub fn unused_object_deletions(view: &View) -> impl Iterator<Item = Action> {
    view.api
        .objects
        .iter()
        .filter_map(move |((kind, key), part)| {
            let metadata = &part.as_ref()?["metadata"];
            let owner = ObjectKey::new(
                &key.namespace,
                metadata["ownerReferences"][0]["name"].as_str()?,
            );
            view.api.gateways.get(&owner)?;
            let is_used =
                ManagedGateway::lookup(view, &owner).is_some_and(|gateway| gateway.service == *key);
            let action = Action::Delete {
                kind: kind.clone(),
                namespace: key.namespace.clone(),
                name: key.name.clone(),
                uid: metadata["uid"].as_str()?.to_owned(),
                resource_version: None,
                grace_seconds: None,
                propagation: Propagation::Background,
            };
            (!is_used && metadata["deletionTimestamp"].is_null()).then_some(action)
        })
}
