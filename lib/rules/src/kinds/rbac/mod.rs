//! Kinds of the group `rbac.authorization.k8s.io`: role-based access control (RBAC).

mod binding;
pub(super) mod clusterrole;
pub(super) mod clusterrolebinding;
pub(super) mod role;
pub(super) mod rolebinding;
mod rule;

const GROUP: &str = "rbac.authorization.k8s.io";
