//! Implements the `authorizer` variable of admission CEL expressions.

use std::fmt;

use trireme_cel::{CelAuthorizer, CheckAttributes, CheckDecision};

use crate::auth::authorize::{Authorizer, DeferredChecks};
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::request::selectors::Selectors;

/// Answers CEL authorization checks with this server's authorizer.
pub(super) struct RequestAuthorizer<'a> {
    pub authorizer: &'a Authorizer,
    pub checks: &'a DeferredChecks,
    /// The user who sent the request.
    pub identity: &'a Identity,
}

impl fmt::Debug for RequestAuthorizer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Permissions of {}", self.identity.user)
    }
}

impl CelAuthorizer for RequestAuthorizer<'_> {
    fn decide(&self, check: &CheckAttributes) -> CheckDecision {
        let account = check.account.as_ref();
        let account = account.map(|(space, name)| Identity::of_service_account(space, name, ""));
        let identity = account.as_ref().unwrap_or(self.identity);
        let selectors = Selectors::parse(&check.field_selector, &check.label_selector);
        let attributes = Attributes {
            verb: &check.verb,
            group: &check.group,
            resource: &check.resource,
            subresource: &check.subresource,
            namespace: Some(check.namespace.as_str()).filter(|namespace| !namespace.is_empty()),
            name: &check.name,
            path: check.path.as_deref(),
            untyped_selectors: Some(&selectors),
            ..Attributes::default()
        };
        let decision = self.checks.decide(self.authorizer, identity, &attributes);
        CheckDecision {
            allowed: decision.allowed,
            reason: decision.reason,
            error: decision.error,
        }
    }
}
