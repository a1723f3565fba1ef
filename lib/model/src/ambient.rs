//! Ambient mode (mesh without sidecars): which pods are enrolled with the node proxy, and the labels and conditions
//! through which servers and nodes coordinate.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::kinds;

/// Istio's data plane mode label, set on a namespace or a pod.
pub const LABEL: &str = "istio.io/dataplane-mode";
/// The label value that enrolls pods.
pub const AMBIENT: &str = "ambient";
/// The label value that opts a pod out.
pub const NONE: &str = "none";
/// Marks a pod that was enrolled in ambient mesh mode when it was created, because its namespace had the ambient label.
/// A node may learn of the pod before its Namespace watch delivers that label. The marker tells the node to fetch the
/// Namespace from the API server instead of using its cached copy.
pub const ENROLLED_AT_CREATION: &str = "mesh.trireme.io/created-ambient";
/// The annotation that keeps a pod's own `prometheus.io/` settings, so that the node proxy can merge its metrics.
pub const APPLICATION_METRICS: &str = "mesh.trireme.io/application-metrics";
/// Pod condition set by the node. True while the pod's traffic is redirected through the node proxy.
pub const CONDITION: &str = "mesh.trireme.io/Ambient";
/// The name of the proxy container in sidecar and gateway pods.
pub const PROXY_CONTAINER: &str = "istio-proxy";
/// System namespaces that the mesh itself depends on. Their pods are never enrolled.
const EXCLUDED_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];

/// The properties of a pod that determine whether it is enrolled in ambient mode, in which the node's shared proxy
/// handles its traffic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Candidate<'a> {
    pub namespace: &'a str,
    /// The pod's own value of [`LABEL`].
    pub label: Option<&'a str>,
    pub host_network: bool,
    /// True if the pod has a [`PROXY_CONTAINER`].
    pub has_proxy: bool,
    /// True for a static pod.
    pub is_static: bool,
}

impl Candidate<'_> {
    /// Returns true if the labels request ambient mode. The pod's label takes precedence over the namespace's.
    pub fn is_requested(&self, namespace_is_ambient: bool) -> bool {
        match self.label {
            Some(AMBIENT) => true,
            Some(NONE) => false,
            _ => namespace_is_ambient,
        }
    }

    /// If the pod cannot be enrolled in ambient mode regardless of its labels, returns the reason.
    pub fn exclusion_reason(&self) -> Option<&'static str> {
        if self.has_proxy {
            Some("it already has a sidecar or gateway proxy")
        } else if self.host_network {
            Some("it uses the host network")
        } else if self.is_static {
            Some("a static pod has no service account")
        } else if is_excluded_namespace(self.namespace) {
            Some("it is in a system namespace that the mesh depends on")
        } else {
            None
        }
    }

    /// Returns true if the node proxy should handle the pod's traffic.
    pub fn is_enrolled(&self, namespace_is_ambient: bool) -> bool {
        self.is_requested(namespace_is_ambient) && self.exclusion_reason().is_none()
    }
}

/// Returns true for a system namespace whose pods are never enrolled in ambient mesh mode.
pub fn is_excluded_namespace(namespace: &str) -> bool {
    EXCLUDED_NAMESPACES.contains(&namespace)
}

/// Returns true if the node reports that the pod's traffic is redirected through the node proxy.
pub fn is_redirected(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    conditions
        .flatten()
        .any(|condition| condition.type_ == CONDITION && condition.status == "True")
}

/// Returns the workload name that is used in metrics. For a pod of a Deployment, this is the Deployment's name. For a
/// pod with any other controller, it is that controller's name. Otherwise it is the pod's own name.
pub fn workload_name(pod: &ObjectMeta) -> &str {
    let mut owners = pod.owner_references.iter().flatten();
    let Some(owner) = owners.find(|owner| owner.controller == Some(true)) else {
        return pod.name.as_deref().unwrap_or_default();
    };
    let hash = pod
        .labels
        .as_ref()
        .and_then(|labels| labels.get("pod-template-hash"));
    hash.filter(|_| kinds::REPLICA_SET.is_named_by(&owner.api_version, &owner.kind))
        .and_then(|hash| owner.name.strip_suffix(hash.as_str())?.strip_suffix('-'))
        .unwrap_or(&owner.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_label_overrides_namespace_label() {
        for (label, in_plain, in_ambient) in [
            (None, false, true),
            (Some(AMBIENT), true, true),
            (Some(NONE), false, false),
            (Some("misspelt"), false, true),
        ] {
            let pod = Candidate {
                label,
                ..Candidate::default()
            };
            assert_eq!(
                [false, true].map(|in_namespace| pod.is_enrolled(in_namespace)),
                [in_plain, in_ambient],
                "{label:?}"
            );
        }
    }

    #[test]
    fn some_pods_are_never_enrolled() {
        let labelled = Candidate {
            label: Some(AMBIENT),
            ..Candidate::default()
        };
        for pod in [
            Candidate {
                has_proxy: true,
                ..labelled
            },
            Candidate {
                host_network: true,
                ..labelled
            },
            Candidate {
                is_static: true,
                ..labelled
            },
            Candidate {
                namespace: "kube-system",
                ..labelled
            },
        ] {
            assert!(!pod.is_enrolled(true), "{pod:?}");
        }
    }
}
