//! Decides which objects are not imported.

use std::fmt;

use serde_json::Value;
use trireme_model::meta;
use trireme_model::mirror_pod::MIRROR;

use crate::object::{group, is_kubernetes, items};

/// Kinds that describe the machines or the running processes of the source.
#[rustfmt::skip]
const RUNTIME_KINDS: [&str; 17] = [
    "Node", "ComponentStatus", "Event", "Lease", "LeaseCandidate", "CSINode", "CSIStorageCapacity", "VolumeAttachment",
    "CertificateSigningRequest", "PodCertificateRequest", "IPAddress", "ServiceCIDR", "ResourceSlice", "StorageVersion",
    "StorageVersionMigration", "NodeMetrics", "PodMetrics",
];
/// The namespaces of the add-ons that Trireme replaces.
#[rustfmt::skip]
const ADD_ON_NAMESPACES: [&str; 6] = [
    "kube-flannel", "calico-system", "calico-apiserver", "tigera-operator", "cilium-secrets", "local-path-storage",
];
/// The API groups of the add-ons that Trireme replaces. Their subdomains also count.
const ADD_ON_GROUPS: [&str; 5] = [
    "k3s.cattle.io",
    "helm.cattle.io",
    "projectcalico.org",
    "operator.tigera.io",
    "cilium.io",
];
/// The first words of the names that those add-ons use in [`SYSTEM_NAMESPACES`].
#[rustfmt::skip]
const ADD_ON_NAMES: [&str; 28] = [
    "coredns", "kube-dns", "node-local-dns", "kube-proxy", "kubeadm", "kubelet-config", "cluster-info", "cluster-dns", "k3s",
    "metrics-server", "v1beta1.metrics.k8s.io", "local-path", "svclb", "metallb", "flannel", "kube-flannel", "calico",
    "tigera", "cilium", "istiod", "istio-sidecar-injector", "istio-revision-tag", "istio-validator", "istio-cni",
    "istio-ingressgateway", "istio-egressgateway", "ztunnel", "helm-install",
];
/// The namespaces that several add-ons share. The empty name stands for cluster-scoped objects.
const SYSTEM_NAMESPACES: [&str; 4] = ["", "kube-system", "kube-public", "istio-system"];
/// The ConfigMaps in which each cluster publishes its own CA certificates.
const CA_CONFIG_MAPS: [&str; 3] = [
    "kube-root-ca.crt",
    "istio-ca-root-cert",
    "extension-apiserver-authentication",
];

/// The reason that an object is not imported. `Display` prints a phrase that is written to follow the object's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipReason {
    /// The object has a deletion timestamp.
    Terminating,
    /// The object belongs to an add-on whose function is built into Trireme, such as CoreDNS or a CNI plugin.
    ReplacedAddOn,
    /// The object describes the machines or the running processes of the source, as a Node or a Lease does.
    RuntimeState,
    /// The control plane of every cluster generates the object.
    Generated,
    /// The object is a Pod or a ResourceClaim that has a controller.
    Controlled,
    /// The object is the mirror pod of a static pod.
    StaticPod,
    /// The object is a Pod or a Job that has succeeded or failed.
    Finished,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            SkipReason::Terminating => "it is being deleted",
            SkipReason::ReplacedAddOn => "Trireme replaces this add-on",
            SkipReason::RuntimeState => "it describes the source's machines or processes",
            SkipReason::Generated => "each cluster generates its own",
            SkipReason::Controlled => "its controller creates a new one",
            SkipReason::StaticPod => "it is a static pod",
            SkipReason::Finished => "it has finished, and would run again",
        })
    }
}

/// Returns the reason to skip `object`, or `None` if it should be imported.
pub fn skip_reason(object: &Value) -> Option<SkipReason> {
    if meta::deletion_timestamp(object).is_some() {
        return Some(SkipReason::Terminating);
    }
    if belongs_to_add_on(object) {
        return Some(SkipReason::ReplacedAddOn);
    }

    // The remaining rules depend on the kind, and a custom resource can have the same kind as a built-in one.
    if !is_kubernetes(object) {
        return None;
    }
    let kind = meta::kind(object);
    if RUNTIME_KINDS.contains(&kind) {
        return Some(SkipReason::RuntimeState);
    }
    if is_generated(object) {
        return Some(SkipReason::Generated);
    }

    match kind {
        "Pod" | "ResourceClaim" if meta::controller_of(object).is_some() => {
            Some(SkipReason::Controlled)
        }
        "Pod" if meta::annotation(object, MIRROR).is_some() => Some(SkipReason::StaticPod),
        "Pod" if has_pod_finished(object) => Some(SkipReason::Finished),
        "Job" if has_job_finished(object) => Some(SkipReason::Finished),
        _ => None,
    }
}

fn belongs_to_add_on(object: &Value) -> bool {
    is_in_add_on_namespace(object) || is_in_add_on_group(object) || has_add_on_name(object)
}

/// Returns true for the namespace of an add-on, and for the objects in it.
fn is_in_add_on_namespace(object: &Value) -> bool {
    // Trireme reads MetalLB's custom resources, so they and their namespace are imported.
    if meta::namespace(object) == "metallb-system" && group(object) != "metallb.io" {
        return true;
    }

    let namespace = match meta::kind(object) {
        "Namespace" => meta::name(object),
        _ => meta::namespace(object),
    };
    ADD_ON_NAMESPACES.contains(&namespace)
}

/// Returns true for the objects in the API group of an add-on, and for the CRDs and APIServices of such a group.
fn is_in_add_on_group(object: &Value) -> bool {
    let domain = match meta::kind(object) {
        // Their names end with the group that they define.
        "CustomResourceDefinition" | "APIService" => meta::name(object),
        _ => group(object),
    };
    ADD_ON_GROUPS.iter().any(|add_on_group| {
        domain
            .strip_suffix(add_on_group)
            .is_some_and(|subdomain| subdomain.is_empty() || subdomain.ends_with('.'))
    })
}

/// Returns true for an object in a system namespace whose name starts with that of an add-on.
fn has_add_on_name(object: &Value) -> bool {
    // A name is only a hint, so it never excludes an object that could hold the user's data.
    if may_hold_data(object) || !SYSTEM_NAMESPACES.contains(&meta::namespace(object)) {
        return false;
    }

    // Add-ons also name RBAC objects, and Helm stores their releases in Secrets.
    let name = meta::name(object)
        .trim_start_matches("system:")
        .trim_start_matches("sh.helm.release.v1.");
    ADD_ON_NAMES.iter().any(|add_on| {
        name.strip_prefix(add_on)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', ':', '.']))
    })
}

fn may_hold_data(object: &Value) -> bool {
    let is_storage = matches!(
        meta::kind(object),
        "Namespace" | "PersistentVolume" | "PersistentVolumeClaim" | "StorageClass"
    );
    is_storage || !is_kubernetes(object)
}

/// Returns true for the objects that the control plane of a cluster creates for itself.
fn is_generated(object: &Value) -> bool {
    let name = meta::name(object);
    let is_api_service = meta::namespace(object) == "default" && name == "kubernetes";

    match meta::kind(object) {
        "ConfigMap" => CA_CONFIG_MAPS.contains(&name),
        "Secret" => {
            object["type"] == "bootstrap.kubernetes.io/token"
                || object["type"] == "istio.io/ca-root"
                || name.ends_with(".node-password.k3s")
        }
        "Service" | "Endpoints" | "EndpointSlice" if is_api_service => true,
        "EndpointSlice" => meta::label(object, "endpointslice.kubernetes.io/managed-by")
            .is_some_and(|manager| manager.ends_with("-controller.k8s.io")),
        // An APIService without a Service registers a group that the API server itself serves.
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

fn has_pod_finished(pod: &Value) -> bool {
    let phase = &pod["status"]["phase"];
    phase == "Succeeded" || phase == "Failed"
}

fn has_job_finished(job: &Value) -> bool {
    items(&job["status"]["conditions"]).iter().any(|condition| {
        let is_terminal = condition["type"] == "Complete" || condition["type"] == "Failed";
        is_terminal && condition["status"] == "True"
    })
}
