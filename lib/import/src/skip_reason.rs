//! The reasons for which objects are not imported, and the rules that depend only on the object itself.

use std::fmt;

use serde_json::Value;
use trireme_model::meta;
use trireme_model::mirror_pod::MIRROR;

use crate::add_ons::add_on_of;
use crate::object::{built_in_kind, has_finished, is_managed_only_by, items};

/// Kinds that describe the machines or the running processes of the source.
#[rustfmt::skip]
const RUNTIME_KINDS: [&str; 17] = [
    "Node", "ComponentStatus", "Event", "Lease", "LeaseCandidate", "CSINode", "CSIStorageCapacity", "VolumeAttachment",
    "CertificateSigningRequest", "PodCertificateRequest", "IPAddress", "ServiceCIDR", "ResourceSlice", "StorageVersion",
    "StorageVersionMigration", "NodeMetrics", "PodMetrics",
];
/// The field managers that write the default RBAC objects.
const RBAC_MANAGERS: [&str; 5] = [
    "kube-apiserver",
    "kube-controller-manager",
    "clusterrole-aggregation-controller",
    "k3s",
    "trireme",
];

/// The reason that an object is not imported. `Display` prints a phrase that is written to follow the object's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipReason {
    /// The user has excluded the object.
    Excluded,
    /// The object has a deletion timestamp.
    Terminating,
    /// The object belongs to the named add-on, whose function is built into Trireme.
    ReplacedAddOn(&'static str),
    /// The object is a network policy of the named add-on.
    UnenforcedPolicy(&'static str),
    /// The object is a Service of a replaced add-on that accepts only some client addresses.
    RestrictedAddOnService,
    /// The object is the mesh configuration of a named Istio revision.
    RevisionMeshConfig,
    /// The object describes the machines or the running processes of the source, as a Node or a Lease does.
    RuntimeState,
    /// The control plane of every cluster generates the object.
    Generated,
    /// The object is an unedited default role or binding.
    DefaultRbac,
    /// The object is a Pod or a ResourceClaim that has a controller.
    Controlled,
    /// The object is a pod of a DaemonSet that has not been updated to the latest template.
    OutdatedDaemonPod,
    /// The object is the mirror pod of a static pod.
    StaticPod,
    /// The object is a pod that has a controller, and has succeeded or failed.
    Finished,
    /// The object's controller is not imported.
    ControllerSkipped,
    /// The object's namespace is not imported.
    NamespaceSkipped,
}

impl SkipReason {
    /// Returns true if the target is less secure without the object, so that the user must exclude it explicitly.
    pub fn weakens_security(self) -> bool {
        matches!(
            self,
            Self::UnenforcedPolicy(_) | Self::RestrictedAddOnService | Self::RevisionMeshConfig
        )
    }

    /// Returns true if `--include` can import the object.
    pub(crate) fn is_optional(self) -> bool {
        !matches!(
            self,
            Self::Generated | Self::Controlled | Self::StaticPod | Self::Finished
        )
    }
}

impl fmt::Display for SkipReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Excluded => "it matches --exclude",
            Self::Terminating => "it is being deleted",
            Self::ReplacedAddOn(add_on) => return write!(formatter, "Trireme replaces {add_on}"),
            Self::UnenforcedPolicy(add_on) => {
                return write!(
                    formatter,
                    "Trireme does not enforce the policies of {add_on}; rewrite it as a NetworkPolicy, \
                     and leave it out with --exclude"
                );
            }
Self::RestrictedAddOnService => {
"Trireme replaces this Service; set its loadBalancerSourceRanges in the target, and leave it out \
                 with --exclude"
}
            Self::RevisionMeshConfig => {
                "Trireme reads only the ConfigMap istio; copy the mesh settings there, and leave this one out \
                 with --exclude"
            }
            Self::RuntimeState => "it describes the source's machines, network or processes",
            Self::Generated => "each cluster generates its own",
            Self::DefaultRbac => "it is an unedited default, and the target has its own defaults",
            Self::Controlled => "its controller creates a new one",
            Self::OutdatedDaemonPod => "it runs an earlier template, and its DaemonSet creates a new pod from the latest one",
            Self::StaticPod => "it is a static pod",
            Self::Finished => "it has finished, and its controller has recorded the result",
            Self::ControllerSkipped => "its controller is not imported",
            Self::NamespaceSkipped => "its namespace is not imported",
        })
    }
}

/// Returns the default reason to skip `object`, without regard to other objects. See [`select`](crate::select).
pub fn skip_reason(object: &Value) -> Option<SkipReason> {
    if meta::deletion_timestamp(object).is_some() && !is_bound_storage(object) {
        return Some(SkipReason::Terminating);
    }
    if let Some(add_on) = add_on_of(object) {
        if !items(&object["spec"]["loadBalancerSourceRanges"]).is_empty() {
            return Some(SkipReason::RestrictedAddOnService);
        }
        return Some(match meta::kind(object).ends_with("NetworkPolicy") {
            true => SkipReason::UnenforcedPolicy(add_on),
            false => SkipReason::ReplacedAddOn(add_on),
        });
    }

    let has_controller = meta::controller_of(object).is_some();
    match built_in_kind(object) {
        kind if RUNTIME_KINDS.contains(&kind) => Some(SkipReason::RuntimeState),
        _ if is_generated(object) => Some(SkipReason::Generated),
        "Role" | "RoleBinding" | "ClusterRole" | "ClusterRoleBinding" => {
            is_unedited_default(object).then_some(SkipReason::DefaultRbac)
        }
        "ConfigMap" if is_revision_mesh_config(object) => Some(SkipReason::RevisionMeshConfig),
        "Pod" if meta::annotation(object, MIRROR).is_some() => Some(SkipReason::StaticPod),
        "Pod" if has_controller && has_finished(object) => Some(SkipReason::Finished),
        "Pod" | "ResourceClaim" if has_controller => Some(SkipReason::Controlled),
        _ => None,
    }
}

/// Returns true for a bound volume or claim. Its deletion stays pending for as long as it is in use.
fn is_bound_storage(object: &Value) -> bool {
    matches!(
        built_in_kind(object),
        "PersistentVolume" | "PersistentVolumeClaim"
    ) && object["status"]["phase"] == "Bound"
}

fn is_revision_mesh_config(config_map: &Value) -> bool {
    let revision = meta::name(config_map).strip_prefix("istio-");
    revision.is_some()
        && revision == meta::label(config_map, "istio.io/rev")
        && config_map["data"]["mesh"].is_string()
}

/// Returns true for the objects that the control plane of a cluster creates for itself.
fn is_generated(object: &Value) -> bool {
    match (
        built_in_kind(object),
        meta::namespace(object),
        meta::name(object),
    ) {
        ("ConfigMap", _, "kube-root-ca.crt" | "istio-ca-root-cert")
        | ("ConfigMap", "kube-system", "extension-apiserver-authentication")
        | ("ConfigMap", "kube-public", "cluster-info")
        | ("Secret", "istio-system", "istio-ca-secret")
        | ("Service" | "Endpoints" | "EndpointSlice", "default", "kubernetes")
        | ("PriorityClass", _, "system-cluster-critical" | "system-node-critical") => true,
        ("Secret", "kube-system", name) => {
            object["type"] == "bootstrap.kubernetes.io/token"
                || name.ends_with(".node-password.k3s")
                || is_managed_only_by(object, &["trireme"])
        }
        ("EndpointSlice", ..) => meta::label(object, "endpointslice.kubernetes.io/managed-by")
            .is_some_and(|manager| manager.ends_with("-controller.k8s.io")),
        // An APIService without a Service registers a group that the API server itself serves.
        ("APIService", ..) => object["spec"]["service"].is_null(),
        // A beta version that cannot be decoded has no spec.
        ("FlowSchema" | "PriorityLevelConfiguration", ..) => {
            object["spec"].is_null()
                || meta::annotation(object, "apf.kubernetes.io/autoupdate-spec") == Some("true")
        }
        _ => false,
    }
}

/// Returns true for a default role or binding that only the control plane has written. The label alone proves nothing,
/// because users copy default roles.
fn is_unedited_default(object: &Value) -> bool {
    // Removing a whole list leaves no field manager, and kube-apiserver takes a list over when it adds to it.
    let subjects = items(&object["subjects"]);
    let is_empty_by_default = meta::name(object) == "system:node";
    let is_emptied =
        !is_empty_by_default && subjects.is_empty() && items(&object["rules"]).is_empty();
    let is_system_subject = |subject: &Value| {
        subject["namespace"] == "kube-system"
            || subject["name"]
                .as_str()
                .is_some_and(|name| name.starts_with("system:"))
    };

    meta::label(object, "kubernetes.io/bootstrapping").is_some()
        && is_managed_only_by(object, &RBAC_MANAGERS)
        && !is_emptied
        && subjects.iter().all(is_system_subject)
}
