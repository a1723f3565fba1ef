//! Decides which objects stay behind.

use serde_json::Value;
use trireme_model::meta;

use crate::group;

/// Kinds that describe the machines or the running processes of the source.
#[rustfmt::skip]
const RUNTIME_KINDS: [&str; 17] = [
    "Node", "ComponentStatus", "Event", "Lease", "LeaseCandidate", "CSINode", "CSIStorageCapacity", "VolumeAttachment",
    "CertificateSigningRequest", "PodCertificateRequest", "IPAddress", "ServiceCIDR", "ResourceSlice", "StorageVersion",
    "StorageVersionMigration", "NodeMetrics", "PodMetrics",
];
/// The add-ons that Trireme replaces: their namespaces, their API groups, and the start of their objects' names.
#[rustfmt::skip]
const ADD_ON_NAMESPACES: [&str; 6] = [
    "kube-flannel", "calico-system", "calico-apiserver", "tigera-operator", "cilium-secrets", "local-path-storage",
];
const ADD_ON_GROUPS: [&str; 5] = [
    "k3s.cattle.io",
    "helm.cattle.io",
    "projectcalico.org",
    "operator.tigera.io",
    "cilium.io",
];
#[rustfmt::skip]
const ADD_ON_NAMES: [&str; 28] = [
    "coredns", "kube-dns", "node-local-dns", "kube-proxy", "kubeadm", "kubelet-config", "cluster-info", "cluster-dns", "k3s",
    "metrics-server", "v1beta1.metrics.k8s.io", "local-path", "svclb", "metallb", "flannel", "kube-flannel", "calico",
    "tigera", "cilium", "istiod", "istio-sidecar-injector", "istio-revision-tag", "istio-validator", "istio-cni",
    "istio-ingressgateway", "istio-egressgateway", "ztunnel", "helm-install",
];
const SYSTEM_NAMESPACES: [&str; 4] = ["", "kube-system", "kube-public", "istio-system"];

/// Returns true for Kubernetes' own API groups.
pub(crate) fn is_kubernetes(object: &Value) -> bool {
    let group = group(object);
    !group.contains('.') || group.ends_with(".k8s.io")
}

fn is_add_on(object: &Value) -> bool {
    let kind = meta::kind(object);
    let name = meta::name(object);
    let namespace = meta::namespace(object);
    let defined_group = if matches!(kind, "CustomResourceDefinition" | "APIService") {
        name
    } else {
        group(object)
    };

    let is_named = |add_on: &&str| {
        let rest = name
            .trim_start_matches("system:")
            .trim_start_matches("sh.helm.release.v1.")
            .strip_prefix(add_on);
        rest.is_some_and(|it| it.is_empty() || it.starts_with(['-', ':', '.']))
    };

    // Names are only a hint, so they never exclude data.
    let holds_data = matches!(
        kind,
        "Namespace" | "PersistentVolume" | "PersistentVolumeClaim" | "StorageClass"
    ) || !is_kubernetes(object);
    ADD_ON_NAMESPACES.contains(&if kind == "Namespace" { name } else { namespace })
        || ADD_ON_GROUPS.iter().any(|it| {
            defined_group
                .strip_suffix(it)
                .is_some_and(|it| it.is_empty() || it.ends_with('.'))
        })
        || namespace == "metallb-system" && group(object) != "metallb.io"
        || !holds_data
            && SYSTEM_NAMESPACES.contains(&namespace)
            && ADD_ON_NAMES.iter().any(is_named)
}

fn is_generated(object: &Value) -> bool {
    let name = meta::name(object);
    match meta::kind(object) {
        "ConfigMap" => [
            "kube-root-ca.crt",
            "istio-ca-root-cert",
            "extension-apiserver-authentication",
        ]
        .contains(&name),
        "Secret" => {
            object["type"] == "bootstrap.kubernetes.io/token"
                || object["type"] == "istio.io/ca-root"
                || name.ends_with(".node-password.k3s")
        }
        "Service" | "Endpoints" | "EndpointSlice"
            if (meta::namespace(object), name) == ("default", "kubernetes") =>
        {
            true
        }
        "EndpointSlice" => meta::label(object, "endpointslice.kubernetes.io/managed-by")
            .is_some_and(|it| it.ends_with("-controller.k8s.io")),
        "APIService" => object["spec"]["service"].is_null(),
        "PriorityClass" => name.starts_with("system-"),
        // A beta version that cannot be decoded has no spec.
        "FlowSchema" | "PriorityLevelConfiguration" => {
            object["spec"].is_null()
                || meta::annotation(object, "apf.kubernetes.io/autoupdate-spec") == Some("true")
        }
        _ => meta::label(object, "kubernetes.io/bootstrapping").is_some(),
    }
}

/// Returns why an object is not imported, if it is not.
pub fn skip_reason(object: &Value) -> Option<&'static str> {
    let status = &object["status"];
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    Some(match meta::kind(object) {
        _ if meta::deletion_timestamp(object).is_some() => "it is being deleted",
        _ if is_add_on(object) => "Trireme replaces this add-on",
        _ if !is_kubernetes(object) => return None,
        kind if RUNTIME_KINDS.contains(&kind) => "it describes the source's machines or processes",
        _ if is_generated(object) => "each cluster generates its own",
        "Pod" | "ResourceClaim" if meta::controller_of(object).is_some() => {
            "its controller creates a new one"
        }
        "Pod" if meta::annotation(object, trireme_model::mirror_pod::MIRROR).is_some() => {
            "it is a static pod"
        }
        "Pod" if status["phase"] == "Succeeded" || status["phase"] == "Failed" => {
            "it has finished, and would run again"
        }
        "Job"
            if conditions.any(|it| {
                (it["type"] == "Complete" || it["type"] == "Failed") && it["status"] == "True"
            }) =>
        {
            "it has finished, and would run again"
        }
        _ => return None,
    })
}
