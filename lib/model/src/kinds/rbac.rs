//! The kinds of the API group `rbac.authorization.k8s.io`.

use super::RuleSet;
use super::row::{Row, grouped};

const GROUP: &str = "rbac.authorization.k8s.io";
const PACKAGE: &str = "io.k8s.api.rbac.v1";

pub static CLUSTER_ROLE_BINDING: Row = Row {
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "ClusterRoleBinding",
        "clusterrolebindings",
        "clusterrolebinding",
        "/registry/rbac.authorization.k8s.io/clusterrolebindings",
        RuleSet::ClusterRoleBinding,
    )
};

pub static CLUSTER_ROLE: Row = Row {
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "ClusterRole",
        "clusterroles",
        "clusterrole",
        "/registry/rbac.authorization.k8s.io/clusterroles",
        RuleSet::ClusterRole,
    )
};

pub static ROLE_BINDING: Row = grouped(
    GROUP,
    PACKAGE,
    "RoleBinding",
    "rolebindings",
    "rolebinding",
    "/registry/rbac.authorization.k8s.io/rolebindings",
    RuleSet::RoleBinding,
);

pub static ROLE: Row = grouped(
    GROUP,
    PACKAGE,
    "Role",
    "roles",
    "role",
    "/registry/rbac.authorization.k8s.io/roles",
    RuleSet::Role,
);
