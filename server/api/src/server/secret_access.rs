//! RBAC checks for Secrets that are served outside the API, such as certificates that the xDS server sends to proxies.

use futures_util::future::BoxFuture;
use trireme_state::Revision;

use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::server::api::Api;

impl Api {
    /// Returns true if `identity` is currently authorized to `get` the Secret.
    pub fn may_get_secret(&self, identity: &Identity, namespace: &str, name: &str) -> bool {
        let attributes = Attributes {
            verb: "get",
            resource: "secrets",
            namespace: Some(namespace),
            name,
            ..Attributes::default()
        };
        self.authorizer().decide(identity, &attributes).allowed
    }

    /// Waits up to one second until [`Api::may_get_secret`] reflects the roles and bindings at `revision`.
    pub fn wait_for_rbac(&self, revision: Revision) -> BoxFuture<'_, ()> {
        Box::pin(self.authorizer().wait_for_revision(revision))
    }
}
