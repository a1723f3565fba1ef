//! What expressions learn when they ask who may do what.

use std::fmt;

use trireme_cel::{Asked, Authority};

use crate::auth::authorize::Authorizer;
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;

/// Answers as this server's authorizer does.
pub(super) struct Permissions<'a> {
    pub authorizer: &'a Authorizer,
    /// Who sent the request.
    pub identity: &'a Identity,
}

impl fmt::Debug for Permissions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Permissions of {}", self.identity.user)
    }
}

impl Authority for Permissions<'_> {
    fn decide(&self, asked: &Asked) -> (bool, String) {
        let account = asked.account.as_ref();
        let account = account.map(|(space, name)| Identity::of_service_account(space, name, ""));
        let identity = account.as_ref().unwrap_or(self.identity);
        // Roles know no selectors.
        let attributes = Attributes {
            verb: &asked.verb,
            group: &asked.group,
            resource: &asked.resource,
            subresource: &asked.subresource,
            namespace: Some(asked.namespace.as_str()).filter(|namespace| !namespace.is_empty()),
            name: &asked.name,
            path: asked.path.as_deref(),
            ..Attributes::default()
        };
        let decision = self.authorizer.decide(identity, &attributes);
        (decision.allowed, decision.reason)
    }
}
