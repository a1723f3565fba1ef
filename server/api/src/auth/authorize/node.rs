//! Node authorizer: a node can access its own Node, the pods bound to it, and the objects that those pods reference.
//!
//! A stolen node certificate must not give access to the Secrets of pods on other nodes.

mod graph;

use trireme_model::cluster_dns;
use trireme_model::selector::{FieldSelector, LabelSelector};
use trireme_model::volumes::NODE_LABEL;
use trireme_model::{ambient, kinds, meta};

use crate::request::attributes::Attributes;
use crate::storage::store::{Store, Stored, node_name};
pub(crate) use graph::Graph;
use graph::ReferenceKind;

/// The namespace of the node heartbeat Leases.
pub(crate) const LEASE_NAMESPACE: &str = "kube-node-lease";

const READ: [&str; 3] = ["get", "list", "watch"];

/// Returns true if [`allows`] may query the graph for this request.
pub(crate) fn uses_graph(request: &Attributes<'_>) -> bool {
    matches!(
        request.resource,
        "secrets"
            | "configmaps"
            | "serviceaccounts"
            | "persistentvolumeclaims"
            | "persistentvolumes"
            | "resourceclaims"
    )
}

pub(crate) fn allows(store: &Store, graph: &Graph, node: &str, request: &Attributes<'_>) -> bool {
    if request.path.is_some() {
        return false;
    }
    let reads = READ.contains(&request.verb);
    let writes = matches!(request.verb, "update" | "patch");
    match (request.group, request.resource, request.subresource) {
        ("trireme.io", "networkfeeds", "") => request.verb == "watch",
        // A node of release 0.3.0 has no network feed, and builds its routes from the network view of the other Nodes.
        ("", "nodes", "") if reads => request.name == node || request.is_network_view,
        // In a create request, the Node's name is only in the request body, which the authorizer does not see.
        // NodeRestriction admission checks the name instead.
        ("", "nodes", "") if request.verb == "create" => true,
        ("", "nodes", "" | "status") => writes && request.name == node,
        ("", "services" | "endpoints", "") | ("discovery.k8s.io", "endpointslices", "") => reads,
        ("", "pods", "") => match request.verb {
            "get" | "delete" => is_own_pod(store, node, request),
            // Allow a node to create pods here. NodeRestriction admission then rejects any pod that is not a mirror
            // pod.
            "create" => true,
            "list" | "watch" => {
                let exact = |of: &FieldSelector| of.exact("spec.nodeName") == Some(node);
                request.field_selector.is_some_and(exact)
                    || (request.is_network_view && any_policy_selects_peers(store))
            }
            _ => false,
        },
        // Nodes enforce NetworkPolicies, so they may read them. Nodes may also list all namespaces and the network view of
        // all pods, but only while some NetworkPolicy selects peers by label.
        ("networking.k8s.io", "networkpolicies", "") => reads,
        ("", "namespaces", "") => {
            // Nodes can always list the namespaces that are labelled for the mesh's ambient mode.
            let selects_ambient =
                |of: &LabelSelector| of.exact(ambient::LABEL) == Some(ambient::AMBIENT);
            matches!(request.verb, "list" | "watch")
                && (request.label_selector.is_some_and(selects_ambient)
                    || any_policy_selects_peers(store))
        }
        ("", "pods", "status") => {
            (writes || request.verb == "get") && is_own_pod(store, node, request)
        }
        ("", "pods", "eviction") => request.verb == "create" && is_own_pod(store, node, request),
        ("", "events", "") | ("events.k8s.io", "events", "") => writes || request.verb == "create",
        ("coordination.k8s.io", "leases", "") => {
            request.namespace == Some(LEASE_NAMESPACE)
                && (request.verb == "create"
                    || request.name == node && (writes || matches!(request.verb, "get" | "delete")))
        }
        ("node.k8s.io", "runtimeclasses", "") => reads,
        ("k8s.cni.cncf.io", "network-attachment-definitions", "") => request.verb == "get",
        // Nodes need these objects to announce LoadBalancer IPs.
        (
            "metallb.io",
            "ipaddresspools" | "l2advertisements" | "bgppeers" | "bgpadvertisements",
            "",
        ) => reads,
        ("", "secrets", "") => {
            reads
                && (is_referenced(graph, node, request, ReferenceKind::Secret)
                    || is_volume_secret(graph, node, request))
        }
        ("", "configmaps", "") => {
            let has_dns_rules = request.namespace == Some(cluster_dns::NAMESPACE)
                && requested_name(request) == cluster_dns::CONFIG_MAP;
            reads
                && (has_dns_rules || is_referenced(graph, node, request, ReferenceKind::ConfigMap))
        }
        ("", "serviceaccounts", "") => {
            request.verb == "get"
                && is_referenced(graph, node, request, ReferenceKind::ServiceAccount)
        }
        ("", "serviceaccounts", "token") => {
            request.verb == "create"
                && is_referenced(graph, node, request, ReferenceKind::ServiceAccount)
        }
        ("", "persistentvolumeclaims", "") => {
            reads && is_referenced(graph, node, request, ReferenceKind::Claim)
        }
        // A node may patch the status of a PVC that one of its pods uses. NodeRestriction admission limits the change
        // to the capacity and resize status.
        ("", "persistentvolumeclaims", "status") => {
            request.verb == "patch" && is_referenced(graph, node, request, ReferenceKind::Claim)
        }
        ("", "persistentvolumes", "") => match request.verb {
            "get" => {
                is_local_volume(store, node, request.name)
                    || graph.query(|index| index.mounts(node, request.name))
            }
            // A node may patch a local-path PersistentVolume that is stored on that node. NodeRestriction admission
            // limits the change to removing the node's finalizer.
            "patch" => is_local_volume(store, node, request.name),
            "list" | "watch" => request
                .label_selector
                .is_some_and(|selector| selector.exact(NODE_LABEL) == Some(node)),
            _ => false,
        },
        ("storage.k8s.io", "csidrivers", "") => reads,
        ("storage.k8s.io", "csinodes", "") => {
            request.verb == "create" || request.name == node && (writes || request.verb == "get")
        }
        ("storage.k8s.io", "volumeattachments", "") => {
            request.verb == "get"
                && belongs_to_node(store, kinds::VOLUME_ATTACHMENT, node, request.name)
        }
        ("resource.k8s.io", "resourceclaims", "") => {
            reads && is_referenced(graph, node, request, ReferenceKind::ResourceClaim)
        }
        ("resource.k8s.io", "resourceslices", "") => match request.verb {
            // Allow a node to create ResourceSlices here. NodeRestriction admission then checks that `spec.nodeName`
            // names that node.
            "create" => true,
            "get" | "update" | "patch" | "delete" => {
                belongs_to_node(store, kinds::RESOURCE_SLICE, node, request.name)
            }
            "list" | "watch" | "deletecollection" => request
                .field_selector
                .is_some_and(|selector| selector.exact("spec.nodeName") == Some(node)),
            _ => false,
        },
        // A node may create TokenReviews and SubjectAccessReviews. The node agent uses them to authenticate and
        // authorize requests to its own kubelet API.
        ("authentication.k8s.io", "tokenreviews", "")
        | ("authorization.k8s.io", "subjectaccessreviews", "") => request.verb == "create",
        _ => false,
    }
}

fn is_own_pod(store: &Store, node: &str, request: &Attributes<'_>) -> bool {
    let Some(namespace) = request.namespace else {
        return false;
    };
    match store.read(&kinds::POD.key(namespace, request.name)) {
        Ok(Some(pod)) => node_name(&pod.raw).as_deref() == Some(node),
        // The pod does not exist. Allow the request, so that the node gets NotFound instead of Forbidden.
        Ok(None) => true,
        Err(_) => false,
    }
}

fn any_policy_selects_peers(store: &Store) -> bool {
    let policies = store.read_prefix(&kinds::NETWORK_POLICY.prefix(None));
    let policies = policies.map_or_else(|_| Vec::new(), |(policies, _)| policies);
    let mut policies = policies
        .iter()
        .filter_map(|kv| Stored::new(kv).value().ok());
    policies.any(|policy| kinds::policy_references_pods(&policy))
}

/// Returns true if the PersistentVolume is a local-path volume on this node.
fn is_local_volume(store: &Store, node: &str, volume: &str) -> bool {
    match store.read_value(&kinds::PERSISTENT_VOLUME.key("", volume)) {
        Ok(Some(volume)) => meta::label(&volume, NODE_LABEL) == Some(node),
        // The PersistentVolume does not exist. Allow the request, so that the node gets NotFound instead of Forbidden.
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Returns true if the VolumeAttachment or ResourceSlice belongs to this node.
fn belongs_to_node(store: &Store, kind: &kinds::Kind, node: &str, name: &str) -> bool {
    match store.read_value(&kind.key("", name)) {
        Ok(Some(object)) => object["spec"]["nodeName"] == node,
        // The object does not exist. Allow the request, so that the node gets NotFound instead of Forbidden.
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Returns the name of the requested object, from the path or from a `metadata.name` field selector.
fn requested_name<'a>(request: &Attributes<'a>) -> &'a str {
    let selector = request.field_selector;
    let selected = selector.and_then(|selector| selector.exact("metadata.name"));
    selected.unwrap_or(request.name)
}

/// Returns true if a pod on this node references the requested object.
fn is_referenced(graph: &Graph, node: &str, request: &Attributes<'_>, kind: ReferenceKind) -> bool {
    let namespace = request.namespace.unwrap_or_default();
    let name = requested_name(request);
    graph.query(|index| index.is_referenced(node, kind, namespace, name))
}

/// Returns true if a volume mounted by a pod on this node references the requested Secret.
fn is_volume_secret(graph: &Graph, node: &str, request: &Attributes<'_>) -> bool {
    let namespace = request.namespace.unwrap_or_default();
    let name = requested_name(request);
    graph.query(|index| index.is_volume_secret(node, namespace, name))
}
