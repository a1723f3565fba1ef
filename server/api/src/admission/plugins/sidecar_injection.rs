//! Sidecar injection: decides which pods get a proxy, and adds the proxy to those pods.
//!
//! The rules follow Istio's webhook. A namespace enables injection with the label `istio-injection: enabled` or
//! `istio.io/rev`. A pod's `sidecar.istio.io/inject` label or annotation overrides the namespace's setting. However,
//! the namespace label `istio-injection: disabled` disables injection for all pods. Host-network pods, pods in system
//! namespaces and pods that already have a proxy are never injected.
//!
//! A pod may declare an `istio-proxy` container with the image `auto`. The fields of that container override the
//! defaults of the injected proxy container. If the pod also has the annotation `inject.istio.io/templates: gateway`,
//! the container runs as a gateway instead of a sidecar (Istio's gateway injection).

pub(super) mod metrics_merging;
mod proxy_config;
pub(crate) mod template;
mod user_volumes;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};
use trireme_model::cidr::IpRange;
use trireme_model::kinds::{NAMESPACE, POD};
use trireme_model::meta::{self, map_mut};
use trireme_model::mirror_pod;
use trireme_model::status::{FieldError, Status};
use trireme_rules::{defaults, qos};

use crate::admission::review::Review;
use crate::admission::{AdmissionContext, BuiltinPlugin};
use template::{CONTAINER, IMAGE, Proxy, Role};

const INJECT: &str = "sidecar.istio.io/inject";
const STATUS: &str = "sidecar.istio.io/status";

const NAMESPACE_LABEL: &str = "istio-injection";
const REVISION_LABEL: &str = "istio.io/rev";
/// Annotation that selects the template: `sidecar` (the default) or `gateway`.
const TEMPLATES: &str = "inject.istio.io/templates";
const GATEWAY_TEMPLATE: &str = "gateway";
/// Istio's placeholder image name for a user-declared `istio-proxy` container. Sidecar injection replaces it with the
/// proxy image and fills in the container's remaining fields.
const AUTO: &str = "auto";
/// System namespaces on which the mesh depends. Their pods are never injected.
const EXCLUDED_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];
/// The namespace of the default mesh gateways. A pod in this namespace gets a sidecar only if its own label or
/// annotation requests one.
const MESH_NAMESPACE: &str = "istio-system";

const IP_RANGES: [&str; 2] = [
    "traffic.sidecar.istio.io/includeOutboundIPRanges",
    "traffic.sidecar.istio.io/excludeOutboundIPRanges",
];
const PORTS: [&str; 4] = [
    "traffic.sidecar.istio.io/includeInboundPorts",
    "traffic.sidecar.istio.io/excludeInboundPorts",
    "traffic.sidecar.istio.io/includeOutboundPorts",
    "traffic.sidecar.istio.io/excludeOutboundPorts",
];

/// Injects the proxy into the new pods that are selected for injection.
pub(super) struct SidecarInjection;

impl BuiltinPlugin for SidecarInjection {
    fn name(&self) -> &'static str {
        "SidecarInjection"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates() && *review.kind() == *POD && !mirror_pod::is_mirror(review.object())
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        inject(review.context(), &mut review.object)
    }
}

fn inject(context: &AdmissionContext, pod: &mut Value) -> Result<(), Status> {
    let namespace = meta::namespace(pod).to_owned();
    let labels = context
        .store
        .read_cached_partial(&NAMESPACE.key("", &namespace))?
        .map(|namespace| meta::labels(&namespace))
        .unwrap_or_default();
    if !should_inject(&namespace, &labels, pod) {
        // The pods of the built-in gateways already have their proxy.
        let first = &pod["spec"]["containers"][0];
        if first["name"] == CONTAINER && first["image"] == IMAGE {
            metrics_merging::advertise_proxy(pod);
            proxy_config::apply(&proxy_config::resolve(&context.store, pod)?, pod);
        }
        return Ok(());
    }
    let errors = validate_traffic_annotations(pod);
    if !errors.is_empty() {
        return Err(Status::invalid(POD, meta::name(pod), errors));
    }
    add_proxy(
        pod,
        context.service_network.api_address(),
        &context.cluster_domain,
    )?;
    proxy_config::apply(&proxy_config::resolve(&context.store, pod)?, pod);
    Ok(())
}

const CONTAINER_LISTS: [&str; 2] = ["initContainers", "containers"];

/// Returns true if the pod should be injected, based on the namespace's labels and the pod's own metadata.
pub(super) fn should_inject(
    namespace: &str,
    labels: &BTreeMap<String, String>,
    pod: &Value,
) -> bool {
    // Pods generated for a Gateway contain only the proxy, so they are injected regardless of namespace labels.
    let metadata = &pod["metadata"];
    if metadata["labels"][trireme_model::istio::gateway_api::NAME_LABEL].is_string()
        && metadata["annotations"][TEMPLATES] == GATEWAY_TEMPLATE
        && pod["spec"]["containers"][0]["image"] == AUTO
    {
        return true;
    }

    if EXCLUDED_NAMESPACES.contains(&namespace) || pod["spec"]["hostNetwork"] == true {
        return false;
    }
    let has_proxy = CONTAINER_LISTS.iter().any(|list| {
        let mut all = pod["spec"][*list].as_array().into_iter().flatten();
        all.any(|each| each["name"] == CONTAINER && each["image"] != AUTO)
    });
    if has_proxy {
        return false;
    }

    let by_namespace = match labels.get(NAMESPACE_LABEL).map(String::as_str) {
        _ if namespace == MESH_NAMESPACE => false,
        Some("enabled") => true,
        Some(_) => return false,
        None => labels.contains_key(REVISION_LABEL),
    };
    let pod_labels = meta::labels(pod);
    let annotations = meta::annotations(pod);
    match pod_labels
        .get(INJECT)
        .or_else(|| annotations.get(INJECT))
        .map(String::as_str)
    {
        Some("true" | "y" | "yes" | "on") => true,
        // As in Istio, any other non-empty value of `sidecar.istio.io/inject` disables injection.
        Some(text) if !text.is_empty() => false,
        _ => by_namespace,
    }
}

/// Validates the annotations that configure traffic interception.
fn validate_traffic_annotations(pod: &Value) -> Vec<FieldError> {
    let annotations = meta::annotations(pod);
    let mut errors = Vec::new();
    let mut check = |names: &[&str], is_valid: fn(&str) -> bool, detail: &str| {
        for name in names {
            let Some(text) = annotations.get(*name) else {
                continue;
            };
            let parts = text.split(',').map(str::trim);
            if text != "*" && !text.is_empty() && !parts.into_iter().all(is_valid) {
                let field = format!("metadata.annotations[{name}]");
                errors.push(FieldError::invalid(field, text.clone(), detail));
            }
        }
    };
    check(
        &IP_RANGES,
        is_cidr,
        "must be * or a comma-separated list of CIDRs such as 10.0.0.0/8",
    );
    check(
        &PORTS,
        is_port,
        "must be * or a comma-separated list of port numbers from 1 to 65535",
    );
    errors
}

fn is_cidr(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok() || text.parse::<IpRange>().is_ok()
}

fn is_port(text: &str) -> bool {
    text.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Removes the `istio-proxy` container that the user declared from the pod, and returns it for use as overrides of the
/// injected proxy container. Its `image` and `imagePullPolicy` are dropped, because users may not override them this
/// way.
fn take_overrides(pod: &mut Value) -> Option<Value> {
    for list in CONTAINER_LISTS {
        let all = pod.get_mut("spec").and_then(|spec| spec.get_mut(list));
        let Some(all) = all.and_then(Value::as_array_mut) else {
            continue;
        };
        if let Some(at) = all.iter().position(|each| each["name"] == CONTAINER) {
            let mut overrides = all.remove(at);
            if let Some(fields) = overrides.as_object_mut() {
                // Remove the pull policy along with the image, because the policy was defaulted based on the
                // placeholder image.
                for field in ["image", "imagePullPolicy"] {
                    fields.remove(field);
                }
            }
            return Some(overrides);
        }
    }
    None
}

/// Applies the user's overrides to the template container as a strategic merge patch.
fn merge_overrides(template: Value, overrides: Option<&Value>) -> Result<Value, Status> {
    let Some(overrides) = overrides else {
        return Ok(template);
    };
    let in_pod = |container: &Value| json!({ "spec": { "containers": [container] } });
    let mut pod = trireme_rules::patch::strategic(POD, &in_pod(&template), &in_pod(overrides))?;
    Ok(pod["spec"]["containers"][0].take())
}

/// Adds the proxy container, volumes, labels and annotations to the pod.
fn add_proxy(pod: &mut Value, api_address: IpAddr, cluster_domain: &str) -> Result<(), Status> {
    let annotations = meta::annotations(pod);
    let templates = annotations.get(TEMPLATES).map_or("", String::as_str);
    let role = match templates
        .split(',')
        .any(|name| name.trim() == GATEWAY_TEMPLATE)
    {
        true => Role::Router,
        false => Role::Sidecar,
    };
    let overrides = take_overrides(pod);
    let labels = meta::labels(pod);
    let (workload, owner) = workload(pod);
    let app: Vec<Value> = pod["spec"]["containers"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let names: Vec<&str> = app
        .iter()
        .filter_map(|each| each["name"].as_str())
        .collect();
    let ports: Vec<Value> = app
        .iter()
        .flat_map(|each| each["ports"].as_array().cloned().unwrap_or_default())
        .collect();
    let ports = Value::Array(ports).to_string();
    let mut requests = template::default_requests();
    let mut limits = BTreeMap::new();
    for (annotation, resource) in [
        ("sidecar.istio.io/proxyCPU", "cpu"),
        ("sidecar.istio.io/proxyMemory", "memory"),
    ] {
        if let Some(amount) = annotations.get(annotation) {
            requests.insert(resource, amount.clone());
        }
    }

    for (annotation, resource) in [
        ("sidecar.istio.io/proxyCPULimit", "cpu"),
        ("sidecar.istio.io/proxyMemoryLimit", "memory"),
    ] {
        if let Some(amount) = annotations.get(annotation) {
            limits.insert(resource, amount.clone());
        }
    }

    let mut container = template::container(&Proxy {
        role,
        image: annotations
            .get("sidecar.istio.io/proxyImage")
            .map_or(IMAGE, String::as_str),
        api_address,
        cluster_domain,
        workload: &workload,
        owner: &owner,
        app_containers: &names.join(","),
        app_ports: &ports,
        requests,
        limits,
    });

    let variables = metrics_merging::redirect_scrapes(pod);
    if let Some(env) = container["env"].as_array_mut() {
        env.extend(
            variables
                .into_iter()
                .map(|(name, value)| json!({"name": name, "value": value})),
        );
    }

    let mut container = merge_overrides(container, overrides.as_ref())?;
    let user = user_volumes::read(&annotations)
        .map_err(|errors| Status::invalid(POD, meta::name(pod), errors))?;
    if let Some(mounts) = container["volumeMounts"].as_array_mut() {
        mounts.extend(user.mounts);
        let is_socket = |mount: &Value| mount["name"] == template::WORKLOAD_SOCKET;
        let mut volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
        if volumes.any(is_socket) && !mounts.iter().any(is_socket) {
            mounts.push(json!({"name": template::WORKLOAD_SOCKET, "mountPath": template::WORKLOAD_SOCKET_PATH}));
        }
    }

    // Choose the pod's container list for the proxy. A sidecar goes into `initContainers` as a native sidecar. A
    // gateway is the pod's main container, so it goes into `containers`.
    let (list, other) = match role {
        Role::Sidecar => ("initContainers", "containers"),
        Role::Router => ("containers", "initContainers"),
    };
    let status = json!({
        list: [CONTAINER],
        other: null,
        "volumes": template::volumes().iter().map(|volume| volume["name"].clone()).collect::<Vec<_>>(),
        "imagePullSecrets": null,
        "revision": "default",
    });

    let first = names.first().copied().unwrap_or(CONTAINER).to_owned();
    let pod_annotations = map_mut(
        meta::metadata_mut(pod)
            .entry("annotations")
            .or_insert_with(|| json!({})),
    );
    pod_annotations.insert(STATUS.to_owned(), status.to_string().into());
    for name in [
        "kubectl.kubernetes.io/default-container",
        "kubectl.kubernetes.io/default-logs-container",
    ] {
        pod_annotations
            .entry(name)
            .or_insert_with(|| first.clone().into());
    }

    // Set the canonical service name. A service may have one Deployment per version, and Istio's metrics group all of
    // these Deployments under the canonical name.
    let first_of = |names: &[&str]| {
        names
            .iter()
            .find_map(|name| labels.get(*name).filter(|text| !text.is_empty()))
            .cloned()
    };
    let name = first_of(&["app.kubernetes.io/name", "app"]).unwrap_or(workload);
    let revision =
        first_of(&["app.kubernetes.io/version", "version"]).unwrap_or_else(|| "latest".to_owned());
    for (label, value) in [
        ("service.istio.io/canonical-name", name),
        ("service.istio.io/canonical-revision", revision),
    ] {
        if !labels.contains_key(label) {
            meta::set_label(pod, label, &value);
        }
    }

    let spec = map_mut(map_mut(pod).entry("spec").or_insert_with(|| json!({})));
    for (list, added, at_start) in [
        (list, vec![container], true),
        ("volumes", template::volumes(), false),
        ("volumes", user.volumes, false),
    ] {
        let list = spec.entry(list).or_insert_with(|| json!([]));
        if let Some(list) = list.as_array_mut() {
            let at = if at_start { 0 } else { list.len() };
            list.splice(at..at, added);
        }
    }

    defaults::apply(POD, pod);
    pod["status"]["qosClass"] = qos::quality_of_service(pod).into();
    Ok(())
}

/// Returns the name and API path of the pod's workload. If the pod belongs to a Deployment's ReplicaSet, the workload
/// is the Deployment. Otherwise, the workload is the pod's controller or, if the pod has no controller, the pod itself.
fn workload(pod: &Value) -> (String, String) {
    let namespace = meta::namespace(pod);
    let owner = pod["metadata"]["ownerReferences"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|owner| owner["controller"] == true);
    let path = |api_version: &str, plural: &str, name: &str| {
        let root = if api_version.contains('/') {
            "apis"
        } else {
            "api"
        };
        format!("kubernetes://{root}/{api_version}/namespaces/{namespace}/{plural}/{name}")
    };

    let Some(owner) = owner else {
        let name = meta::name(pod);
        return (name.to_owned(), path("v1", "pods", name));
    };
    let field = |name: &str| owner[name].as_str().unwrap_or("");
    let kind = field("kind");
    let name = field("name");
    let labels = meta::labels(pod);
    let hash = labels.get("pod-template-hash").map(String::as_str);
    if kind == "ReplicaSet"
        && let Some(deployment) = hash
            .and_then(|hash| name.strip_suffix(hash))
            .and_then(|name| name.strip_suffix('-'))
    {
        let owner = path("apps/v1", "deployments", deployment);
        return (deployment.to_owned(), owner);
    }
    let plural = format!("{}s", kind.to_lowercase());
    (name.to_owned(), path(field("apiVersion"), &plural, name))
}

#[cfg(test)]
mod tests;
