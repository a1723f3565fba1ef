//! The default RBAC roles and bindings of Kubernetes. Each resource kind declares the access that the `view`, `edit`
//! and `admin` roles grant to its objects.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trireme_model::kinds::Kinds;
use trireme_rules::kinds::{Grants, KindRules};

use super::component_roles;

const GROUP: &str = "rbac.authorization.k8s.io";
const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
const ALL: &[&str] = &["*"];
const EVENTS_GROUP: &str = "events.k8s.io";
/// This group is no longer served, but many charts still name it in their Roles. A user can only create a Role with
/// permissions that the user has.
const LEGACY_GROUP: &str = "extensions";
const LEGACY_RESOURCES: &[&str] = &[
    "daemonsets",
    "deployments",
    "deployments/scale",
    "ingresses",
    "networkpolicies",
    "replicasets",
    "replicasets/scale",
    "replicationcontrollers/scale",
];
const LEGACY_STATUSES: &[&str] = &[
    "daemonsets/status",
    "deployments/status",
    "ingresses/status",
    "replicasets/status",
];

fn rule(verbs: &[&str], groups: &[&str], resources: &[&str]) -> Value {
    json!({ "verbs": verbs, "apiGroups": groups, "resources": resources })
}

fn paths(verbs: &[&str], paths: &[&str]) -> Value {
    json!({ "verbs": verbs, "nonResourceURLs": paths })
}

fn metadata(name: &str) -> Value {
    json!({
        "name": name,
        "labels": { "kubernetes.io/bootstrapping": "rbac-defaults" },
        "annotations": { "rbac.authorization.kubernetes.io/autoupdate": "true" },
    })
}

fn cluster_role(name: &str, rules: Vec<Value>) -> Value {
    json!({ "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": metadata(name), "rules": rules })
}

fn cluster_binding(name: &str, role: &str, subjects: &[(&str, &str)]) -> Value {
    let subjects: Vec<Value> = subjects
        .iter()
        .map(|(kind, name)| json!({ "apiGroup": GROUP, "kind": kind, "name": name }))
        .collect();
    json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": "ClusterRoleBinding",
        "metadata": metadata(name),
        "roleRef": { "apiGroup": GROUP, "kind": "ClusterRole", "name": role },
        "subjects": subjects,
    })
}

/// Builds an aggregated ClusterRole, which collects the rules of all roles that carry its aggregation label, including
/// roles added later. The role starts with the built-in rules, and the aggregation controller keeps it up to date.
fn aggregated_role(name: &str, aggregates_into: Option<&str>, rules: Vec<Value>) -> Value {
    let mut role = cluster_role(name, rules);
    role["aggregationRule"] =
        json!({ "clusterRoleSelectors": [{ "matchLabels": { aggregate_label(name): "true" } }] });
    if let Some(aggregates_into) = aggregates_into {
        role["metadata"]["labels"][aggregate_label(aggregates_into)] = "true".into();
    }
    role
}

/// Builds the ClusterRole `system:aggregate-to-{name}`, which supplies the built-in rules of the aggregated ClusterRole
/// `name`.
fn aggregate_to(name: &str, rules: Vec<Value>) -> Value {
    let mut role = cluster_role(&format!("system:aggregate-to-{name}"), rules);
    role["metadata"]["labels"][aggregate_label(name)] = "true".into();
    role
}

fn aggregate_label(name: &str) -> String {
    format!("{GROUP}/aggregate-to-{name}")
}

/// Concatenates two rule lists without duplicates, as the aggregation controller does.
fn merge_rules(lists: [Vec<Value>; 2]) -> Vec<Value> {
    let mut rules = Vec::new();
    for rule in lists.into_iter().flatten() {
        if !rules.contains(&rule) {
            rules.push(rule);
        }
    }
    rules
}

/// Returns one RBAC rule per API group. Each rule allows `verbs` on the resources that `resources_of` selects.
/// `resources_of` is called with each kind's `Grants`, which list the resources that the default roles may access.
fn rules_per_group(
    verbs: &[&str],
    resources_of: impl Fn(&Grants) -> &'static [&'static str],
) -> Vec<Value> {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let kinds = Kinds::built_in();
    // Visit only the stored form of each kind, because all API versions and views of a kind grant the same access.
    for kind in kinds.all().iter().filter(|kind| kind.stored() == **kind) {
        let resources = resources_of(&kind.rules().grants());
        if !resources.is_empty() {
            let group = groups.entry(kind.group().to_owned()).or_default();
            group.extend(resources);
        }
    }
    groups
        .iter()
        .map(|(group, resources)| rule(verbs, &[group.as_str()], resources))
        .collect()
}

/// Returns the rules of the `view` ClusterRole, which can read everything in a namespace except Secrets and RBAC
/// objects.
fn view_rules() -> Vec<Value> {
    let mut rules = rules_per_group(READ, |grants| grants.view);
    rules.extend([
        rule(READ, &[""], &["bindings", "namespaces/status"]),
        rule(READ, &[EVENTS_GROUP], &["events"]),
        rule(
            READ,
            &[LEGACY_GROUP],
            &[LEGACY_RESOURCES, LEGACY_STATUSES].concat(),
        ),
    ]);
    rules
}

fn edit_rules() -> Vec<Value> {
    let mut rules = rules_per_group(READ, |grants| grants.edit_reads);
    rules.push(rule(&["impersonate"], &[""], &["serviceaccounts"]));
    rules.extend(rules_per_group(&["create"], |grants| grants.edit_creates));
    rules.extend(rules_per_group(WRITE, |grants| grants.edit));
    rules.extend([
        rule(WRITE, &[EVENTS_GROUP], &["events"]),
        rule(
            WRITE,
            &[LEGACY_GROUP],
            &[LEGACY_RESOURCES, &["deployments/rollback"]].concat(),
        ),
    ]);
    rules
}

fn admin_rules() -> Vec<Value> {
    let mut rules = rules_per_group(&[READ, WRITE].concat(), |grants| grants.admin);
    rules.push(rule(
        &["create"],
        &["authorization.k8s.io"],
        &["localsubjectaccessreviews"],
    ));
    rules
}

/// Returns the Role and the RoleBinding in `kube-system` with which a component elects its leader under any Lease name.
fn leader_locking(component: &str, service_accounts: &[&str]) -> [Value; 2] {
    let name = format!("system::leader-locking-{component}");
    let mut metadata = metadata(&name);
    metadata["namespace"] = "kube-system".into();

    let leases = rule(
        &["create", "get", "list", "update", "watch"],
        &["coordination.k8s.io"],
        &["leasecandidates", "leases"],
    );
    let mut subjects =
        vec![json!({ "apiGroup": GROUP, "kind": "User", "name": format!("system:{component}") })];
    for account in service_accounts {
        subjects
            .push(json!({ "kind": "ServiceAccount", "name": account, "namespace": "kube-system" }));
    }

    let api_version = format!("{GROUP}/v1");
    [
        json!({ "apiVersion": api_version, "kind": "Role", "metadata": metadata, "rules": [leases] }),
        json!({
            "apiVersion": api_version,
            "kind": "RoleBinding",
            "metadata": metadata,
            "roleRef": { "apiGroup": GROUP, "kind": "Role", "name": name },
            "subjects": subjects,
        }),
    ]
}

pub(super) fn objects() -> Vec<Value> {
    let discovery = [
        "/api",
        "/api/*",
        "/apis",
        "/apis/*",
        "/healthz",
        "/livez",
        "/openapi",
        "/openapi/*",
        "/readyz",
        "/version",
        "/version/",
    ];

    let mut dns = cluster_binding("system:kube-dns", "system:kube-dns", &[]);
    dns["subjects"] =
        json!([{ "kind": "ServiceAccount", "name": "kube-dns", "namespace": "kube-system" }]);
    let edit = merge_rules([edit_rules(), view_rules()]);
    let public = ["/healthz", "/livez", "/readyz", "/version", "/version/"];
    let mut all = vec![
        cluster_role("cluster-admin", vec![rule(ALL, ALL, ALL), paths(ALL, ALL)]),
        // Order the rules by source role name, as the aggregation controller does: "edit", "system:…", "view".
        aggregated_role("admin", None, merge_rules([edit.clone(), admin_rules()])),
        aggregated_role("edit", Some("admin"), edit),
        aggregated_role("view", Some("edit"), view_rules()),
        aggregate_to("admin", admin_rules()),
        aggregate_to("edit", edit_rules()),
        aggregate_to("view", view_rules()),
        cluster_role("system:discovery", vec![paths(&["get"], &discovery)]),
        cluster_role("system:public-info-viewer", vec![paths(&["get"], &public)]),
        cluster_role(
            "system:monitoring",
            vec![
                rule(&["get"], &[""], &["nodes/metrics"]),
                paths(
                    &["get"],
                    &[
                        "/flagz",
                        "/statusz",
                        "/metrics",
                        "/metrics/slis",
                        "/livez",
                        "/readyz",
                        "/healthz",
                        "/livez/*",
                        "/readyz/*",
                        "/healthz/*",
                    ],
                ),
            ],
        ),
        cluster_role(
            "system:service-account-issuer-discovery",
            vec![paths(
                &["get"],
                &[
                    "/.well-known/openid-configuration",
                    "/.well-known/openid-configuration/",
                    "/openid/v1/jwks",
                    "/openid/v1/jwks/",
                ],
            )],
        ),
        cluster_binding(
            "system:service-account-issuer-discovery",
            "system:service-account-issuer-discovery",
            &[("Group", "system:serviceaccounts")],
        ),
        cluster_binding(
            "cluster-admin",
            "cluster-admin",
            &[("Group", "system:masters")],
        ),
        cluster_binding(
            "system:discovery",
            "system:discovery",
            &[("Group", "system:authenticated")],
        ),
        cluster_binding(
            "system:basic-user",
            "system:basic-user",
            &[("Group", "system:authenticated")],
        ),
        cluster_binding(
            "system:public-info-viewer",
            "system:public-info-viewer",
            &[
                ("Group", "system:authenticated"),
                ("Group", "system:unauthenticated"),
            ],
        ),
        cluster_binding(
            "system:monitoring",
            "system:monitoring",
            &[("Group", "system:monitoring")],
        ),
        cluster_binding(
            "system:kube-controller-manager",
            "system:kube-controller-manager",
            &[("User", "system:kube-controller-manager")],
        ),
        cluster_binding(
            "system:kube-scheduler",
            "system:kube-scheduler",
            &[("User", "system:kube-scheduler")],
        ),
        cluster_binding(
            "system:volume-scheduler",
            "system:volume-scheduler",
            &[("User", "system:kube-scheduler")],
        ),
        cluster_binding(
            "system:node-proxier",
            "system:node-proxier",
            &[("User", "system:kube-proxy")],
        ),
        // The `system:node` binding has no subjects by default. It exists for clusters that add third-party node
        // agents.
        cluster_binding("system:node", "system:node", &[]),
        dns,
    ];

    let components = component_roles::ROLES.iter();
    all.extend(components.map(|(name, rules)| {
        cluster_role(
            name,
            rules.iter().map(component_roles::to_policy_rule).collect(),
        )
    }));
    all.extend(leader_locking("kube-scheduler", &["kube-scheduler"]));
    all.extend(leader_locking(
        "kube-controller-manager",
        &["kube-controller-manager", "leader-election-controller"],
    ));
    all
}
