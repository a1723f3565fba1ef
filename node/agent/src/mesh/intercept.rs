//! Sidecar traffic interception: determines which pods, and which of their connections, are redirected to a sidecar.
//! For the node proxy, see `ambient`.

use k8s_openapi::api::core::v1::{Container, Pod};
use trireme_model::istio::proxy_config::DNS_CAPTURE;
use trireme_network::{AnnotationError, Interception};

/// Name of the injected sidecar container.
const PROXY_CONTAINER: &str = "istio-proxy";
/// Annotation that the sidecar injector sets.
const STATUS_ANNOTATION: &str = "sidecar.istio.io/status";
/// The argument that starts the proxy in the gateway role. The traffic of gateway pods is not intercepted, because
/// clients connect to a gateway's proxy directly.
const GATEWAY_ROLE: &str = "router";

/// Returns true if the pod has an injected sidecar that intercepts its connections.
pub(crate) fn is_intercepted(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let annotations = pod.metadata.annotations.as_ref();
    if spec.host_network == Some(true)
        || !annotations.is_some_and(|all| all.contains_key(STATUS_ANNOTATION))
    {
        return false;
    }
    let mut containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let is_gateway = |container: &Container| {
        let mut args = container.args.iter().chain(&container.command).flatten();
        args.any(|arg| arg == GATEWAY_ROLE)
    };
    containers.any(|container| container.name == PROXY_CONTAINER && !is_gateway(container))
}

/// Returns the pod's interception rules, or `None` if it has no sidecar.
///
/// # Errors
/// Fails if a traffic annotation is invalid.
pub(crate) fn rules_for(pod: &Pod) -> Result<Option<Interception>, AnnotationError> {
    if !is_intercepted(pod) {
        return Ok(None);
    }
    let annotations = pod.metadata.annotations.as_ref();
    Interception::from_annotations(|name| {
        annotations
            .and_then(|all| all.get(name))
            .map(String::as_str)
    })
    .map(Some)
}

/// Returns true if the pod's sidecar is the built-in proxy and has DNS capture enabled.
pub(crate) fn captures_dns(pod: &Pod) -> bool {
    let containers = pod
        .spec
        .iter()
        .flat_map(|spec| spec.init_containers.iter().flatten());
    let proxies = containers.filter(|container| {
        container.name == PROXY_CONTAINER
            && container.image.as_deref() == Some("trireme.local/proxy")
    });
    proxies
        .flat_map(|proxy| proxy.env.iter().flatten())
        .any(|variable| variable.name == DNS_CAPTURE && variable.value.as_deref() == Some("true"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(annotations: Value, spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn injected_sidecars_are_intercepted_and_gateways_are_not() {
        let status = json!({"sidecar.istio.io/status": "{}"});
        let app = json!([{"name": "app"}]);
        let sidecar = json!([{"name": "istio-proxy", "args": ["proxy", "sidecar"], "restartPolicy": "Always"}]);
        let injected = json!({"initContainers": sidecar, "containers": app});
        assert!(is_intercepted(&pod(status.clone(), injected.clone())));
        // A pod is intercepted only if it has both the `istio-proxy` container and the injector's status annotation.
        assert!(!is_intercepted(&pod(json!({}), injected)));
        assert!(!is_intercepted(&pod(
            status.clone(),
            json!({"containers": app})
        )));
        let gateway = json!({"containers": [{"name": "istio-proxy", "args": ["proxy", "router"]}]});
        assert!(!is_intercepted(&pod(status.clone(), gateway)));
        let host = json!({"hostNetwork": true, "initContainers": sidecar, "containers": app});
        assert!(!is_intercepted(&pod(status, host)));
    }

    #[test]
    fn applies_annotations_and_names_invalid_ones() {
        let spec =
            json!({"initContainers": [{"name": "istio-proxy"}], "containers": [{"name": "app"}]});
        let with = |value: &str| {
            let annotations = json!({
                "sidecar.istio.io/status": "{}",
                "traffic.sidecar.istio.io/excludeInboundPorts": value
            });
            rules_for(&pod(annotations, spec.clone()))
        };
        assert_eq!(
            with("9090").unwrap().unwrap().excluded_inbound_ports,
            [9090]
        );
        let error = with("web").unwrap_err().to_string();
        assert!(
            error.contains("traffic.sidecar.istio.io/excludeInboundPorts"),
            "{error}"
        );
    }
}
