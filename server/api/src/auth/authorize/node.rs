//! The node authorizer: a node agent reaches its own Node, the pods bound to it, and what those refer to.
//!
//! A stolen node certificate must not read the secrets of pods that run elsewhere.

mod graph;

use trireme_model::selector::{FieldSelector, LabelSelector};
use trireme_model::volumes::NODE_LABEL;
use trireme_model::{Value, ambient, kinds, meta};

use crate::request::attributes::Attributes;
use crate::storage::store::{Store, Stored};
pub(crate) use graph::Graph;
use graph::Referred;

/// Where node heartbeats are.
pub(crate) const LEASE_NAMESPACE: &str = "kube-node-lease";

const READ: [&str; 3] = ["get", "list", "watch"];

pub(crate) fn allows(store: &Store, graph: &Graph, node: &str, asked: &Attributes<'_>) -> bool {
    if asked.path.is_some() {
        return false;
    }
    let reads = READ.contains(&asked.verb);
    let writes = matches!(asked.verb, "update" | "patch");
    match (asked.group, asked.resource, asked.subresource) {
        // Peers' addresses and pod networks make this node's routes.
        ("", "nodes", "") if reads => true,
        // Whose name it is only the body tells; admission checks it.
        ("", "nodes", "") if asked.verb == "create" => true,
        ("", "nodes", "" | "status") => writes && asked.name == node,
        ("", "services" | "endpoints", "") | ("discovery.k8s.io", "endpointslices", "") => reads,
        ("", "pods", "") => match asked.verb {
            "get" | "delete" => is_mine(store, node, asked),
            // Mirrors of its static pods: admission checks that.
            "create" => true,
            "list" | "watch" => {
                let exact = |of: &FieldSelector| of.exact("spec.nodeName") == Some(node);
                asked.field_selector.is_some_and(exact) || policies_name_pods(store)
            }
            _ => false,
        },
        // Nodes enforce them. Whom policies mean by labels, nodes see only as long as one does.
        ("networking.k8s.io", "networkpolicies", "") => reads,
        ("", "namespaces", "") => {
            // Those whose pods the node's proxy is to serve, they always see.
            let enrols = |of: &LabelSelector| of.exact(ambient::LABEL) == Some(ambient::AMBIENT);
            matches!(asked.verb, "list" | "watch")
                && (asked.label_selector.is_some_and(enrols) || policies_name_pods(store))
        }
        ("", "pods", "status") => (writes || asked.verb == "get") && is_mine(store, node, asked),
        ("", "pods", "eviction") => asked.verb == "create" && is_mine(store, node, asked),
        ("", "events", "") | ("events.k8s.io", "events", "") => writes || asked.verb == "create",
        ("coordination.k8s.io", "leases", "") => {
            asked.namespace == Some(LEASE_NAMESPACE)
                && (asked.verb == "create"
                    || asked.name == node && (writes || matches!(asked.verb, "get" | "delete")))
        }
        ("node.k8s.io", "runtimeclasses", "") => reads,
        // Who announces which address of LoadBalancer services.
        ("metallb.io", "ipaddresspools" | "l2advertisements", "") => reads,
        ("", "secrets", "") => {
            reads && (refers(graph, node, asked, Referred::Secret) || opens(graph, node, asked))
        }
        ("", "configmaps", "") => reads && refers(graph, node, asked, Referred::ConfigMap),
        ("", "serviceaccounts", "") => {
            asked.verb == "get" && refers(graph, node, asked, Referred::ServiceAccount)
        }
        ("", "serviceaccounts", "token") => {
            asked.verb == "create" && refers(graph, node, asked, Referred::ServiceAccount)
        }
        ("", "persistentvolumeclaims", "") => reads && refers(graph, node, asked, Referred::Claim),
        // Admission checks what it says.
        ("", "persistentvolumeclaims", "status") => {
            asked.verb == "patch" && refers(graph, node, asked, Referred::Claim)
        }
        ("", "persistentvolumes", "") => match asked.verb {
            "get" => {
                keeps(store, node, asked.name) || graph.says(|known| known.mounts(node, asked.name))
            }
            // Admission checks what it changes.
            "patch" => keeps(store, node, asked.name),
            "list" | "watch" => asked
                .label_selector
                .is_some_and(|selector| selector.exact(NODE_LABEL) == Some(node)),
            _ => false,
        },
        ("storage.k8s.io", "csidrivers", "") => reads,
        ("storage.k8s.io", "csinodes", "") => {
            asked.verb == "create" || asked.name == node && (writes || asked.verb == "get")
        }
        ("storage.k8s.io", "volumeattachments", "") => {
            asked.verb == "get" && is_of_node(store, kinds::VOLUME_ATTACHMENT, node, asked.name)
        }
        ("resource.k8s.io", "resourceclaims", "") => {
            reads && refers(graph, node, asked, Referred::ResourceClaim)
        }
        ("resource.k8s.io", "resourceslices", "") => match asked.verb {
            // Admission checks whose it is.
            "create" => true,
            "get" | "update" | "patch" | "delete" => {
                is_of_node(store, kinds::RESOURCE_SLICE, node, asked.name)
            }
            "list" | "watch" | "deletecollection" => asked
                .field_selector
                .is_some_and(|selector| selector.exact("spec.nodeName") == Some(node)),
            _ => false,
        },
        // Who asks the node itself, and whether he may.
        ("authentication.k8s.io", "tokenreviews", "")
        | ("authorization.k8s.io", "subjectaccessreviews", "") => asked.verb == "create",
        _ => false,
    }
}

fn is_mine(store: &Store, node: &str, asked: &Attributes<'_>) -> bool {
    let Some(namespace) = asked.namespace else {
        return false;
    };
    match store.read_value(&kinds::POD.key(namespace, asked.name)) {
        Ok(Some(pod)) => node_of(&pod) == node,
        // Let the node learn that its pod is gone.
        Ok(None) => true,
        Err(_) => false,
    }
}

fn policies_name_pods(store: &Store) -> bool {
    let policies = store.read_prefix(&kinds::NETWORK_POLICY.prefix(None));
    let policies = policies.map_or_else(|_| Vec::new(), |(policies, _)| policies);
    let mut policies = policies
        .iter()
        .filter_map(|kv| Stored::new(kv).value().ok());
    policies.any(|policy| kinds::policy_names_pods(&policy))
}

fn node_of(pod: &Value) -> &str {
    pod.get("spec")
        .and_then(|spec| spec.get("nodeName"))
        .and_then(Value::as_str)
        .unwrap_or("")
}

/// The volume is a directory of this node.
fn keeps(store: &Store, node: &str, volume: &str) -> bool {
    match store.read_value(&kinds::PERSISTENT_VOLUME.key("", volume)) {
        Ok(Some(volume)) => meta::label(&volume, NODE_LABEL) == Some(node),
        // Let the node learn that it is gone.
        Ok(None) => true,
        Err(_) => false,
    }
}

/// The attachment, or the slice of devices, names this node.
fn is_of_node(store: &Store, kind: &kinds::Kind, node: &str, name: &str) -> bool {
    match store.read_value(&kind.key("", name)) {
        Ok(Some(object)) => object["spec"]["nodeName"] == node,
        // Let the node learn that there is none.
        Ok(None) => true,
        Err(_) => false,
    }
}

/// The one object that is asked for, whether it is read, listed or watched.
fn name_of<'a>(asked: &Attributes<'a>) -> &'a str {
    let selector = asked.field_selector;
    let selected = selector.and_then(|selector| selector.exact("metadata.name"));
    selected.unwrap_or(asked.name)
}

/// A pod on this node refers to the object.
fn refers(graph: &Graph, node: &str, asked: &Attributes<'_>, what: Referred) -> bool {
    let (namespace, name) = (asked.namespace.unwrap_or_default(), name_of(asked));
    graph.says(|known| known.refers(node, what, namespace, name))
}

/// A volume that a pod on this node mounts names the secret.
fn opens(graph: &Graph, node: &str, asked: &Attributes<'_>) -> bool {
    let (namespace, name) = (asked.namespace.unwrap_or_default(), name_of(asked));
    graph.says(|known| known.opens(node, namespace, name))
}
