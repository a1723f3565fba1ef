//! The mesh without sidecars: which pods their node's proxy serves, and how servers and nodes tell each other.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::kinds;

/// On a namespace or a pod; Istio's.
pub const LABEL: &str = "istio.io/dataplane-mode";
/// The label's value that enrols.
pub const AMBIENT: &str = "ambient";
/// The one by which a pod stays out.
pub const NONE: &str = "none";
/// On a pod that was enrolled by its namespace when it was made. Its node may hear of the pod before it hears of the
/// namespace's label, and then knows by this that it has to ask.
pub const ENROLLED_AT_CREATION: &str = "mesh.trireme.io/created-ambient";
/// A pod's condition, by its node: true while its connections are led through the node's proxy.
pub const CONDITION: &str = "mesh.trireme.io/Ambient";
/// The container of sidecars and gateways.
pub const PROXY_CONTAINER: &str = "istio-proxy";
/// The namespaces of what the mesh itself rests on.
const EXCLUDED_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];

/// What of a pod decides.
#[derive(Clone, Copy, Debug, Default)]
pub struct Candidate<'a> {
    pub namespace: &'a str,
    /// Its own value of [`LABEL`].
    pub label: Option<&'a str>,
    pub host_network: bool,
    /// It has a [`PROXY_CONTAINER`].
    pub has_proxy: bool,
    /// It runs from a node's file.
    pub is_static: bool,
}

impl Candidate<'_> {
    /// Whether the labels ask for the node's proxy. The pod's goes before its namespace's.
    pub fn is_requested(&self, namespace_is_ambient: bool) -> bool {
        match self.label {
            Some(AMBIENT) => true,
            Some(NONE) => false,
            _ => namespace_is_ambient,
        }
    }

    /// Why no label enrols it, if none does.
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

    /// Whether its node's proxy is to serve it.
    pub fn is_enrolled(&self, namespace_is_ambient: bool) -> bool {
        self.is_requested(namespace_is_ambient) && self.exclusion_reason().is_none()
    }
}

/// Whether no pod of this namespace is ever enrolled.
pub fn is_excluded_namespace(namespace: &str) -> bool {
    EXCLUDED_NAMESPACES.contains(&namespace)
}

/// Whether its node says that the pod's connections are led through the node's proxy.
pub fn is_redirected(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|it| &it.conditions);
    conditions
        .flatten()
        .any(|it| it.type_ == CONDITION && it.status == "True")
}

/// What metrics call a pod's workload: the Deployment behind a ReplicaSet, another controller, or the pod itself.
pub fn workload_name(pod: &ObjectMeta) -> &str {
    let mut owners = pod.owner_references.iter().flatten();
    let Some(owner) = owners.find(|owner| owner.controller == Some(true)) else {
        return pod.name.as_deref().unwrap_or_default();
    };
    let hash = pod
        .labels
        .as_ref()
        .and_then(|it| it.get("pod-template-hash"));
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
                [false, true].map(|it| pod.is_enrolled(it)),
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
