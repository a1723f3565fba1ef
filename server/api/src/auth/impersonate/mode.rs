//! The impersonation modes of KEP-5284, and the authorization checks of each.
//!
//! A constrained mode needs two permissions: `impersonate-on:MODE:VERB` for the request, and `impersonate:MODE` for the
//! identity. The legacy mode needs only `impersonate` for the identity.

use std::collections::BTreeMap;

use tokio::time::Instant;
use trireme_formats::name;
use trireme_model::status::{FieldError, Status};

use super::Impersonation;
use super::metrics::Attempts;
use crate::auth::authorize::{Authorizer, forbidden};
use crate::request::attributes::Attributes;
use crate::request::identity::{Identity, MASTERS};

/// The API group of the resources that exist only to authorize impersonation.
const AUTHENTICATION: &str = "authentication.k8s.io";
/// The key that replaces a caller's `extra` in the checks of the associated-node mode. It lists the original keys.
const ASSOCIATED_NODE_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";
/// With at least this many groups or extra values, a constrained mode first tries one check for the name `*`.
const MIN_WILDCARD_VALUES: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    UserInfo,
    Legacy,
}

impl Mode {
    /// All modes, in the order in which they are tried.
    pub const ALL: [Mode; 5] = [
        Mode::AssociatedNode,
        Mode::ArbitraryNode,
        Mode::ServiceAccount,
        Mode::UserInfo,
        Mode::Legacy,
    ];

    /// Returns the verb that allows impersonating an identity in this mode.
    pub fn verb(self) -> &'static str {
        match self {
            Mode::AssociatedNode => "impersonate:associated-node",
            Mode::ArbitraryNode => "impersonate:arbitrary-node",
            Mode::ServiceAccount => "impersonate:serviceaccount",
            Mode::UserInfo => "impersonate:user-info",
            Mode::Legacy => "impersonate",
        }
    }

    pub fn name(self) -> &'static str {
        self.verb().strip_prefix("impersonate:").unwrap_or("legacy")
    }

    pub fn is_constrained(self) -> bool {
        self != Mode::Legacy
    }

    /// Returns true if this mode covers the requested identity.
    pub fn applies(self, caller: &Identity, wanted: &Impersonation) -> bool {
        let has_only_user =
            wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty();
        let node = node_name(&wanted.user);
        let is_service_account = service_account(&wanted.user).is_some();
        match self {
            Mode::AssociatedNode => has_only_user && node.is_some_and(|node| runs_on(caller, node)),
            Mode::ArbitraryNode => has_only_user && node.is_some(),
            Mode::ServiceAccount => has_only_user && is_service_account,
            Mode::UserInfo => node.is_none() && !is_service_account,
            Mode::Legacy => true,
        }
    }
}

/// Returns the node name in a valid node user name.
pub(super) fn node_name(user: &str) -> Option<&str> {
    let node = user.strip_prefix("system:node:")?;
    name::subdomain(node).is_empty().then_some(node)
}

/// Returns the namespace and name in a valid service account user name.
pub(super) fn service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, account) = user
        .strip_prefix("system:serviceaccount:")?
        .split_once(':')?;
    let is_valid = name::label(namespace).is_empty() && name::subdomain(account).is_empty();
    is_valid.then_some((namespace, account))
}

/// Returns true if the caller is a service account whose token is bound to this node or to a pod on it.
fn runs_on(caller: &Identity, node: &str) -> bool {
    service_account(&caller.user).is_some() && caller.associated_node() == Some(node)
}

/// The authorization checks of one mode for one caller.
pub(super) struct ModeCheck<'a> {
    mode: Mode,
    caller: Identity,
    authorizer: &'a Authorizer,
    metrics: &'a Attempts,
}

impl<'a> ModeCheck<'a> {
    pub fn new(
        mode: Mode,
        caller: &Identity,
        authorizer: &'a Authorizer,
        metrics: &'a Attempts,
    ) -> ModeCheck<'a> {
        let mut caller = caller.clone();
        if mode == Mode::AssociatedNode {
            // The checks are the same for all pods of a DaemonSet, so they share the entries of a webhook's cache.
            let keys = std::mem::take(&mut caller.extra).into_keys().collect();
            caller.extra = BTreeMap::from([(ASSOCIATED_NODE_KEYS.to_owned(), keys)]);
        }
        ModeCheck {
            mode,
            caller,
            authorizer,
            metrics,
        }
    }

    /// Checks that the caller may make `request` while it impersonates in this mode.
    pub async fn request(&self, request: &Attributes<'_>) -> Result<(), Status> {
        let verb = format!("impersonate-on:{}:{}", self.mode.name(), request.verb);
        let attributes = Attributes {
            verb: &verb,
            ..request.clone()
        };
        self.authorize(&attributes).await
    }

    /// Checks that the caller may impersonate every part of the identity.
    pub async fn identity(&self, wanted: &Impersonation) -> Result<(), Status> {
        self.authorize(&self.user_attributes(&wanted.user)).await?;
        if !wanted.uid.is_empty() {
            self.authorize(&self.attributes("uids", &wanted.uid))
                .await?;
        }
        self.groups(&wanted.groups).await?;
        self.extra(&wanted.extra).await
    }

    async fn authorize(&self, attributes: &Attributes<'_>) -> Result<(), Status> {
        let started = Instant::now();
        let decision = self.authorizer.decide(&self.caller, attributes).await;
        self.metrics
            .record(self.mode.name(), decision.allowed, started);
        let reason = match (decision.error, decision.reason) {
            _ if decision.allowed => return Ok(()),
            (None, reason) => reason,
            (Some(error), reason) if reason.is_empty() => error,
            (Some(error), reason) => format!("{error}: {reason}"),
        };
        Err(forbidden(&self.caller, attributes, &reason))
    }

    fn attributes<'b>(&self, resource: &'b str, name: &'b str) -> Attributes<'b> {
        let is_core = matches!(resource, "users" | "groups" | "serviceaccounts");
        Attributes {
            verb: self.mode.verb(),
            group: match is_core && !self.mode.is_constrained() {
                true => "",
                false => AUTHENTICATION,
            },
            version: "v1",
            resource,
            name,
            ..Attributes::default()
        }
    }

    fn user_attributes<'b>(&self, user: &'b str) -> Attributes<'b> {
        if let Some((namespace, account)) = service_account(user) {
            return Attributes {
                namespace: Some(namespace),
                ..self.attributes("serviceaccounts", account)
            };
        }
        match (self.mode, node_name(user)) {
            (Mode::AssociatedNode, _) => self.attributes("nodes", "*"),
            (Mode::ArbitraryNode, Some(node)) => self.attributes("nodes", node),
            _ => self.attributes("users", user),
        }
    }

    async fn groups(&self, groups: &[String]) -> Result<(), Status> {
        if self.mode.is_constrained() {
            for (group, description) in [("", "empty string"), (MASTERS, MASTERS)] {
                if groups.iter().any(|wanted| wanted == group) {
                    let reason = format!("impersonating the {description} group is not allowed");
                    let attributes = self.attributes("groups", group);
                    return Err(forbidden(&self.caller, &attributes, &reason));
                }
            }
            let all = self.attributes("groups", "*");
            if groups.len() >= MIN_WILDCARD_VALUES && self.authorize(&all).await.is_ok() {
                return Ok(());
            }
        }
        for group in groups {
            self.authorize(&self.attributes("groups", group)).await?;
        }
        Ok(())
    }

    async fn extra(&self, extra: &BTreeMap<String, Vec<String>>) -> Result<(), Status> {
        let attributes = |key, value| Attributes {
            subresource: key,
            ..self.attributes("userextras", value)
        };
        if self.mode.is_constrained() {
            if let Some(reason) = extra
                .iter()
                .find_map(|(key, values)| extra_error(key, values))
            {
                return Err(forbidden(&self.caller, &attributes("", ""), &reason));
            }
            let count: usize = extra.values().map(Vec::len).sum();
            if count >= MIN_WILDCARD_VALUES && self.authorize(&attributes("*", "*")).await.is_ok() {
                return Ok(());
            }
        }
        for (key, values) in extra {
            for value in values {
                self.authorize(&attributes(key, value)).await?;
            }
        }
        Ok(())
    }
}

/// Returns the reason that a constrained mode rejects an extra field, if any.
fn extra_error(key: &str, values: &[String]) -> Option<String> {
    if key.is_empty() {
        return Some("impersonating the empty string key in extra is not allowed".to_owned());
    }
    if let Some(detail) = name::domain_path(key).pop() {
        let error = FieldError::invalid("extra.key", key, detail);
        return Some(format!(
            "impersonating an invalid key in extra is not allowed: {error}"
        ));
    }
    if key != key.to_lowercase() {
        return Some(format!(
            "impersonating a non-lowercase key in extra is not allowed: {key:?}"
        ));
    }
    let has_empty_value = values.iter().any(String::is_empty);
    has_empty_value
        .then(|| "impersonating the empty string value in extra is not allowed".to_owned())
}
