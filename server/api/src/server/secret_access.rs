//! Authorization for Secrets that are served outside the API, such as certificates that the xDS server sends to proxies.

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use trireme_state::Revision;

use crate::auth::authorize::StreamChecks;
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::server::api::Api;

/// The access of one stream's client to Secrets.
pub struct SecretAccess {
    identity: Identity,
    checks: StreamChecks,
}

impl SecretAccess {
    /// Returns true if the client is currently authorized to `get` the Secret. If that depends on an authorization
    /// webhook, returns false until the webhook has responded; [`Api::subscribe_authorization`] announces the response.
    pub fn may_get(&self, namespace: &str, name: &str) -> bool {
        let attributes = Attributes {
            verb: "get",
            version: "v1",
            resource: "secrets",
            namespace: Some(namespace),
            name,
            ..Attributes::default()
        };
        // Istio's documentation grants `list`, which also reveals the content of every Secret.
        let listing = Attributes {
            verb: "list",
            name: "",
            ..attributes
        };
        [attributes, listing]
            .iter()
            .any(|attributes| self.checks.is_allowed(&self.identity, attributes))
    }
}

impl Api {
    /// Returns the access of `identity` to Secrets. Keep the value for as long as the client's stream is open.
    pub fn secret_access(&self, identity: Identity) -> SecretAccess {
        SecretAccess {
            identity,
            checks: StreamChecks::new(self.authorizer().clone()),
        }
    }

    /// Subscribes to the events other than RBAC changes that can change the result of [`SecretAccess::may_get`]: a new
    /// authorization configuration, and a new response from a webhook.
    pub fn subscribe_authorization(&self) -> watch::Receiver<()> {
        self.authorizer().subscribe_changes()
    }

    /// Waits up to one second until [`SecretAccess::may_get`] reflects the roles and bindings at `revision`.
    pub fn wait_for_rbac(&self, revision: Revision) -> BoxFuture<'_, ()> {
        Box::pin(self.authorizer().wait_for_revision(revision))
    }
}
