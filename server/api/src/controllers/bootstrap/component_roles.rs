//! The default ClusterRoles of Kubernetes 1.36 for cluster components and common add-ons. Third-party components
//! reference these roles by name. The per-controller roles are omitted, because Trireme's controllers do not use
//! service accounts.

use serde_json::{Value, json};

/// An RBAC rule in compact form: `(verbs, API groups, resources)`, each as a space-separated list. `core` stands for
/// the empty API group. Writing `resource=name` restricts the rule to one named object.
type Rule = (&'static str, &'static str, &'static str);

const READ: &str = "get list watch";
const EVENTS: Rule = ("create patch update", "core events.k8s.io", "events");
const TOKEN_REVIEWS: Rule = ("create", "authentication.k8s.io", "tokenreviews");
const ACCESS_REVIEWS: Rule = ("create", "authorization.k8s.io", "subjectaccessreviews");
const REQUESTS: &str = "certificatesigningrequests";

pub(super) const ROLES: &[(&str, &[Rule])] = &[
    (
        "system:aggregated-metrics-reader",
        &[(READ, "metrics.k8s.io", "nodes pods")],
    ),
    ("system:auth-delegator", &[TOKEN_REVIEWS, ACCESS_REVIEWS]),
    (
        "system:basic-user",
        &[
            (
                "create",
                "authorization.k8s.io",
                "selfsubjectaccessreviews selfsubjectrulesreviews",
            ),
            ("create", "authentication.k8s.io", "selfsubjectreviews"),
        ],
    ),
    (
        "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        &[(
            "create",
            "certificates.k8s.io",
            "certificatesigningrequests/nodeclient",
        )],
    ),
    (
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        &[(
            "create",
            "certificates.k8s.io",
            "certificatesigningrequests/selfnodeclient",
        )],
    ),
    (
        "system:certificates.k8s.io:kube-apiserver-client-approver",
        &[(
            "approve",
            "certificates.k8s.io",
            "signers=kubernetes.io/kube-apiserver-client",
        )],
    ),
    (
        "system:certificates.k8s.io:kube-apiserver-client-kubelet-approver",
        &[(
            "approve",
            "certificates.k8s.io",
            "signers=kubernetes.io/kube-apiserver-client-kubelet",
        )],
    ),
    (
        "system:certificates.k8s.io:kubelet-serving-approver",
        &[(
            "approve",
            "certificates.k8s.io",
            "signers=kubernetes.io/kubelet-serving",
        )],
    ),
    (
        "system:certificates.k8s.io:legacy-unknown-approver",
        &[(
            "approve",
            "certificates.k8s.io",
            "signers=kubernetes.io/legacy-unknown",
        )],
    ),
    (
        "system:heapster",
        &[
            (READ, "core", "events namespaces nodes pods"),
            (READ, "extensions", "deployments"),
        ],
    ),
    (
        "system:kube-aggregator",
        &[(READ, "core", "endpoints services")],
    ),
    (
        "system:kube-controller-manager",
        &[
            EVENTS,
            ("create", "coordination.k8s.io", "leases"),
            (
                "get update",
                "coordination.k8s.io",
                "leases=kube-controller-manager",
            ),
            ("create", "core", "secrets serviceaccounts"),
            ("delete", "core", "secrets"),
            (
                "get",
                "core",
                "configmaps namespaces secrets serviceaccounts",
            ),
            ("update", "core", "secrets serviceaccounts"),
            ("create", "core", "serviceaccounts/token"),
            TOKEN_REVIEWS,
            ACCESS_REVIEWS,
            ("list watch", "*", "*"),
        ],
    ),
    (
        "system:kube-dns",
        &[("list watch", "core", "endpoints services")],
    ),
    (
        "system:kube-scheduler",
        &[
            EVENTS,
            ("create", "coordination.k8s.io", "leases"),
            (
                "get list update watch",
                "coordination.k8s.io",
                "leases=kube-scheduler",
            ),
            (
                "create delete deletecollection get list patch update watch",
                "coordination.k8s.io",
                "leasecandidates",
            ),
            (
                READ,
                "core",
                "namespaces nodes persistentvolumeclaims persistentvolumes replicationcontrollers services",
            ),
            ("delete get list watch", "core", "pods"),
            ("create", "core", "bindings pods/binding"),
            ("update", "core", "pods/finalizers"),
            ("patch update", "core", "pods/status"),
            (READ, "apps extensions", "replicasets"),
            (READ, "apps", "statefulsets"),
            (READ, "policy", "poddisruptionbudgets"),
            (READ, "resource.k8s.io", "deviceclasses resourceslices"),
            (
                "get list patch update watch",
                "resource.k8s.io",
                "resourceclaims resourceclaims/status",
            ),
            ("create delete", "resource.k8s.io", "resourceclaims"),
            ("patch update", "resource.k8s.io", "resourceclaims/binding"),
            (
                READ,
                "storage.k8s.io",
                "csidrivers csinodes csistoragecapacities volumeattachments",
            ),
            TOKEN_REVIEWS,
            ACCESS_REVIEWS,
        ],
    ),
    (
        "system:kubelet-api-admin",
        &[
            (READ, "core", "nodes"),
            ("proxy", "core", "nodes"),
            (
                "*",
                "core",
                "nodes/configz nodes/healthz nodes/log nodes/metrics nodes/pods nodes/proxy nodes/stats",
            ),
        ],
    ),
    // This role is for third-party node agents. Trireme's own node agents are authorized by the Node authorizer.
    (
        "system:node",
        &[
            TOKEN_REVIEWS,
            (
                "create",
                "authorization.k8s.io",
                "localsubjectaccessreviews subjectaccessreviews",
            ),
            (READ, "core", "services"),
            ("create get list watch", "core", "nodes"),
            ("patch update", "core", "nodes/status"),
            ("patch update", "core", "nodes"),
            EVENTS,
            (READ, "core", "pods"),
            ("create delete", "core", "pods"),
            ("patch update", "core", "pods/status"),
            ("create", "core", "pods/eviction"),
            (READ, "core", "configmaps secrets"),
            ("get", "core", "persistentvolumeclaims persistentvolumes"),
            ("get", "core", "endpoints serviceaccounts"),
            ("create get list watch", "certificates.k8s.io", REQUESTS),
            (
                "create delete get patch update",
                "coordination.k8s.io",
                "leases",
            ),
            ("get", "storage.k8s.io", "volumeattachments"),
            ("create", "core", "serviceaccounts/token"),
            ("get patch update", "core", "persistentvolumeclaims/status"),
            (READ, "storage.k8s.io", "csidrivers"),
            (
                "create delete get patch update",
                "storage.k8s.io",
                "csinodes",
            ),
            (READ, "node.k8s.io", "runtimeclasses"),
            ("get", "resource.k8s.io", "resourceclaims"),
            ("deletecollection", "resource.k8s.io", "resourceslices"),
        ],
    ),
    (
        "system:node-bootstrapper",
        &[("create get list watch", "certificates.k8s.io", REQUESTS)],
    ),
    (
        "system:node-problem-detector",
        &[
            ("get", "core", "nodes"),
            ("patch", "core", "nodes/status"),
            EVENTS,
        ],
    ),
    (
        "system:node-proxier",
        &[
            ("list watch", "core", "endpoints services"),
            (READ, "core", "nodes"),
            EVENTS,
            ("list watch", "discovery.k8s.io", "endpointslices"),
            ("list watch", "networking.k8s.io", "servicecidrs"),
        ],
    ),
    (
        "system:persistent-volume-provisioner",
        &[
            ("create delete get list watch", "core", "persistentvolumes"),
            ("get list update watch", "core", "persistentvolumeclaims"),
            (READ, "storage.k8s.io", "storageclasses"),
            ("watch", "core", "events"),
            EVENTS,
        ],
    ),
    (
        "system:volume-scheduler",
        &[
            (
                "get list patch update watch",
                "core",
                "persistentvolumeclaims persistentvolumes",
            ),
            (READ, "storage.k8s.io", "storageclasses"),
        ],
    ),
];

/// Converts a rule to its PolicyRule JSON.
pub(super) fn to_policy_rule((verbs, groups, resources): &Rule) -> Value {
    let split = |text: &str| -> Vec<String> { text.split(' ').map(str::to_owned).collect() };
    let groups: Vec<String> = split(groups)
        .into_iter()
        .map(|group| {
            if group == "core" {
                String::new()
            } else {
                group
            }
        })
        .collect();
    match resources.split_once('=') {
        None => {
            json!({ "verbs": split(verbs), "apiGroups": groups, "resources": split(resources) })
        }
        Some((resource, name)) => json!({
            "verbs": split(verbs),
            "apiGroups": groups,
            "resources": [resource],
            "resourceNames": [name],
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_can_be_restricted_to_one_object() {
        let rule = to_policy_rule(&("get update", "core apps", "leases=kube-scheduler"));
        let expected = json!({
            "verbs": ["get", "update"],
            "apiGroups": ["", "apps"],
            "resources": ["leases"],
            "resourceNames": ["kube-scheduler"],
        });
        assert_eq!(rule, expected);
        let mut names: Vec<&str> = ROLES.iter().map(|(name, _)| *name).collect();
        names.dedup();
        assert_eq!(names.len(), ROLES.len());
    }
}
