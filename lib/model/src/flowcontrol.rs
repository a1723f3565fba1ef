//! API Priority and Fairness: the default PriorityLevelConfigurations and FlowSchemas, with the names, precedences and
//! shares of Kubernetes 1.36.
//!
//! The priority levels and flow schemas named `exempt` and `catch-all` are mandatory and cannot be changed. `exempt`
//! keeps the API available to administrators, and `catch-all` handles requests that match no other schema. The other
//! objects are what Kubernetes calls the suggested configuration: each release updates them to its defaults, as long as
//! their [`AUTO_UPDATE`] annotation is `true`.

use serde_json::{Value, json};

use crate::kinds::{FLOW_SCHEMA, Kind, PRIORITY_LEVEL_CONFIGURATION};
use crate::meta;

/// Annotation on the default objects. If it is `true`, the server keeps the object's spec at this release's default. If
/// it is `false`, the user manages the spec.
pub const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
/// The name of the priority level and flow schema for requests that are never limited.
pub const EXEMPT: &str = "exempt";
/// The name of the priority level and flow schema for requests that match no other schema.
pub const CATCH_ALL: &str = "catch-all";

/// Maximum number of requests waiting in one queue.
const QUEUE_LENGTH: i64 = 50;
/// The default API Priority and Fairness priority levels of type `Limited`. Each tuple has the name, the nominal
/// concurrency shares, the lendable percentage and the queuing settings. The queuing settings are the number of queues
/// and the hand size. A level without them rejects requests when it reaches its concurrency limit.
const LEVELS: [(&str, i64, i64, Option<(i64, i64)>); 7] = [
    (CATCH_ALL, 5, 0, None),
    ("global-default", 20, 50, Some((128, 6))),
    ("leader-election", 10, 0, Some((16, 4))),
    ("node-high", 40, 25, Some((64, 6))),
    ("system", 30, 33, Some((64, 6))),
    ("workload-high", 40, 50, Some((128, 6))),
    ("workload-low", 100, 90, Some((128, 6))),
];

/// Returns all default objects, priority levels first.
pub fn objects() -> Vec<Value> {
    let exempt = json!({
        "type": "Exempt",
        "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0},
    });
    let mut objects = vec![object(PRIORITY_LEVEL_CONFIGURATION, EXEMPT, exempt)];
    for (name, shares, lendable, queues) in LEVELS {
        let response = match queues {
            None => json!({"type": "Reject"}),
            Some((queues, hand_size)) => json!({
                "type": "Queue",
                "queuing": {"queues": queues, "handSize": hand_size, "queueLengthLimit": QUEUE_LENGTH},
            }),
        };
        let limited = json!({
            "nominalConcurrencyShares": shares,
            "lendablePercent": lendable,
            "limitResponse": response,
        });
        let spec = json!({"type": "Limited", "limited": limited});
        objects.push(object(PRIORITY_LEVEL_CONFIGURATION, name, spec));
    }
    objects.extend(schemas());
    objects
}

/// Returns this release's default object of the given kind and name, if there is one.
pub fn default_object(kind: &Kind, name: &str) -> Option<Value> {
    let mut objects = objects().into_iter();
    objects.find(|object| meta::kind(object) == kind.kind() && meta::name(object) == name)
}

/// Returns true if the name is that of a mandatory object, which cannot be changed.
pub fn is_mandatory(name: &str) -> bool {
    [EXEMPT, CATCH_ALL].contains(&name)
}

fn object(kind: &Kind, name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": kind.api_version(),
        "kind": kind.kind(),
        "metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}},
        "spec": spec,
    })
}

fn schemas() -> Vec<Value> {
    let group = |name: &str| json!({"kind": "Group", "group": {"name": name}});
    let user = |name: &str| json!({"kind": "User", "user": {"name": name}});
    let all_users = || {
        json!([
            group("system:unauthenticated"),
            group("system:authenticated")
        ])
    };
    let accounts = json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": "*"}});
    let resources = |verbs: &[&str], api_group: &str, resources: &[&str]| json!({"verbs": verbs, "apiGroups": [api_group], "resources": resources, "namespaces": ["*"]});
    let everything = |subjects: Value| {
        let mut all = resources(&["*"], "*", &["*"]);
        all["clusterScope"] = true.into();
        json!({
            "subjects": subjects,
            "resourceRules": [all],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        })
    };

    let probes = json!({
        "subjects": all_users(),
        "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}],
    });
    let elections = json!({
        "subjects": [
            user("system:kube-controller-manager"),
            user("system:kube-scheduler"),
            accounts,
        ],
        "resourceRules": [resources(&["get", "create", "update"], "coordination.k8s.io", &["leases"])],
    });

    let mut nodes = resources(&["*"], "", &["nodes", "nodes/status"]);
    nodes["clusterScope"] = true.into();
    let nodes = json!({
        "subjects": [group("system:nodes")],
        "resourceRules": [nodes, resources(&["*"], "coordination.k8s.io", &["leases"])],
    });
    let of = |subject: Value| everything(json!([subject]));
    [
        (EXEMPT, EXEMPT, 1, "", of(group("system:masters"))),
        ("probes", EXEMPT, 2, "", probes),
        (
            "system-leader-election",
            "leader-election",
            100,
            "ByUser",
            elections,
        ),
        ("system-node-high", "node-high", 400, "ByUser", nodes),
        (
            "system-nodes",
            "system",
            500,
            "ByUser",
            of(group("system:nodes")),
        ),
        (
            "kube-controller-manager",
            "workload-high",
            800,
            "ByNamespace",
            of(user("system:kube-controller-manager")),
        ),
        (
            "kube-scheduler",
            "workload-high",
            800,
            "ByNamespace",
            of(user("system:kube-scheduler")),
        ),
        (
            "kube-system-service-accounts",
            "workload-high",
            900,
            "ByNamespace",
            of(accounts),
        ),
        (
            "service-accounts",
            "workload-low",
            9000,
            "ByUser",
            of(group("system:serviceaccounts")),
        ),
        (
            "global-default",
            "global-default",
            9900,
            "ByUser",
            everything(all_users()),
        ),
        (
            CATCH_ALL,
            CATCH_ALL,
            10_000,
            "ByUser",
            everything(all_users()),
        ),
    ]
    .into_iter()
    .map(|(name, level, precedence, distinguisher, rule)| {
        let mut spec = json!({
            "priorityLevelConfiguration": {"name": level},
            "matchingPrecedence": precedence,
            "rules": [rule],
        });
        if !distinguisher.is_empty() {
            spec["distinguisherMethod"] = json!({"type": distinguisher});
        }
        object(FLOW_SCHEMA, name, spec)
    })
    .collect()
}
