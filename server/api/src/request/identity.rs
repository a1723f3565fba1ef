//! The authenticated identity of a request, and well-known user and group names.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// Members of this group bypass authorization, as in Kubernetes. The group lets administrators regain access when RBAC
/// is misconfigured.
pub const MASTERS: &str = "system:masters";
/// Prefix of the common name in the certificate of an etcd client. The Kubernetes API rejects these certificates.
pub const ETCD_USER_PREFIX: &str = "trireme:etcd:";
pub const AUTHENTICATED: &str = "system:authenticated";
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
pub const ANONYMOUS: &str = "system:anonymous";
pub const NODES: &str = "system:nodes";
const NODE_PREFIX: &str = "system:node:";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// The key in a service account's `extra` that names the node of the pod that its token is bound to.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// An authenticated (or anonymous) user. gRPC services read the `Identity` from the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
}

impl Identity {
    pub fn new(
        user: impl Into<String>,
        groups: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        let mut groups: Vec<String> = groups.into_iter().map(Into::into).collect();
        if !groups.iter().any(|group| group == AUTHENTICATED) {
            groups.push(AUTHENTICATED.to_owned());
        }
        Identity {
            user: user.into(),
            uid: String::new(),
            groups,
            extra: BTreeMap::new(),
        }
    }

    pub fn anonymous() -> Self {
        Identity {
            user: ANONYMOUS.to_owned(),
            uid: String::new(),
            groups: vec![UNAUTHENTICATED.to_owned()],
            extra: BTreeMap::new(),
        }
    }

    /// Returns the API server's own identity, used for bootstrap writes.
    pub fn server() -> Self {
        Identity::new("system:apiserver", [MASTERS])
    }

    pub fn is_anonymous(&self) -> bool {
        self.groups.iter().any(|group| group == UNAUTHENTICATED)
    }

    pub fn is_master(&self) -> bool {
        self.in_group(MASTERS)
    }

    /// Returns true if this identity belongs to a node or to a control plane server. A server's controllers use the
    /// server's identity.
    pub(crate) fn is_system_component(&self) -> bool {
        let server = self.user == "system:apiserver" || self.user.starts_with("system:server:");
        self.node().is_some() || server && self.is_master()
    }

    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|one| one == group)
    }

    /// Returns the node name if this is a node's identity.
    pub fn node(&self) -> Option<&str> {
        if !self.in_group(NODES) {
            return None;
        }
        self.user
            .strip_prefix(NODE_PREFIX)
            .filter(|name| !name.is_empty())
    }

    /// Returns the namespace and name if this is a service account.
    pub fn service_account(&self) -> Option<(&str, &str)> {
        self.user
            .strip_prefix(SERVICE_ACCOUNT_PREFIX)?
            .split_once(':')
    }

    /// Returns the node name if this is a service account whose token is bound to a node or to a pod on a node.
    pub(crate) fn associated_node(&self) -> Option<&str> {
        match self.extra.get(NODE_NAME)?.as_slice() {
            [node] if self.service_account().is_some() => Some(node.as_str()),
            _ => None,
        }
    }

    pub fn of_service_account(namespace: &str, name: &str, uid: &str) -> Self {
        let mut identity = Identity::new(
            format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}"),
            [
                "system:serviceaccounts".to_owned(),
                format!("system:serviceaccounts:{namespace}"),
            ],
        );
        identity.uid = uid.to_owned();
        identity
    }
}

/// Returns the identity as a Kubernetes `UserInfo` object.
pub(crate) fn user_info(identity: &Identity) -> Value {
    let mut info = json!({ "username": identity.user, "groups": identity.groups });
    if !identity.uid.is_empty() {
        info["uid"] = identity.uid.as_str().into();
    }
    if !identity.extra.is_empty() {
        info["extra"] = json!(identity.extra);
    }
    info
}
