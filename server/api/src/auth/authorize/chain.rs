//! The configured authorizer chain, like kube-apiserver's union authorizer: the first authorizer that allows or denies
//! a request decides it.
//!
//! Evaluation is synchronous, so that admission plugins and CEL expressions can use it. It stops at the first webhook
//! whose response the caller does not have. The caller then sends that [`WebhookCall`] and evaluates the chain again.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;

use super::webhook::{Webhook, review};
use super::{Authorizer, Decision};
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;

pub(super) struct Chain {
    pub links: Vec<Link>,
}

/// One authorizer of the chain.
pub(super) struct Link {
    pub name: String,
    pub method: Method,
}

pub(super) enum Method {
    Node,
    Rbac,
    AlwaysAllow,
    AlwaysDeny,
    Webhook(Arc<Webhook>),
}

impl Method {
    /// Returns the authorizer's `type` in the configuration file.
    pub fn type_name(&self) -> &'static str {
        match self {
            Method::Node => "Node",
            Method::Rbac => "RBAC",
            Method::AlwaysAllow => "AlwaysAllow",
            Method::AlwaysDeny => "AlwaysDeny",
            Method::Webhook(_) => "Webhook",
        }
    }
}

/// A SubjectAccessReview that must be sent to a webhook before the chain can decide.
pub(crate) struct WebhookCall {
    pub(super) webhook: Arc<Webhook>,
    pub(super) spec: Value,
}

/// The decisions that webhooks have returned for one operation.
#[derive(Clone, Default)]
pub(super) struct Responses(Vec<Response>);

#[derive(Clone)]
struct Response {
    webhook: String,
    spec: Value,
    decision: Decision,
}

impl Responses {
    pub fn get(&self, call: &WebhookCall) -> Option<Decision> {
        let is_match = |response: &&Response| {
            response.webhook == call.webhook.name() && response.spec == call.spec
        };
        Some(self.0.iter().find(is_match)?.decision.clone())
    }

    pub fn insert(&mut self, call: &WebhookCall, decision: Decision) {
        self.0.push(Response {
            webhook: call.webhook.name().to_owned(),
            spec: call.spec.clone(),
            decision,
        });
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// The result of the chain, and the authorizer that allowed or denied the request.
pub(super) struct Verdict<'a> {
    pub decision: Decision,
    pub decided_by: Option<&'a Link>,
}

impl Chain {
    /// Evaluates the chain. `response_to` returns a webhook's decision if the caller has it.
    ///
    /// # Errors
    /// Returns the first webhook call for which `response_to` has no decision.
    pub fn evaluate(
        &self,
        authorizer: &Authorizer,
        identity: &Identity,
        attributes: &Attributes<'_>,
        response_to: &dyn Fn(&WebhookCall) -> Option<Decision>,
    ) -> Result<Verdict<'_>, WebhookCall> {
        let mut reasons = Vec::new();
        let mut errors = Vec::new();
        for link in &self.links {
            let decision = match &link.method {
                Method::Node => authorizer.decide_for_node(identity, attributes),
                Method::Rbac => authorizer.policy().decide(identity, attributes),
                // kube-apiserver disables anonymous authentication in its AlwaysAllow mode.
                Method::AlwaysAllow if identity.is_anonymous() => Decision::no_opinion(),
                Method::AlwaysAllow => Decision::allow(""),
                // As in Kubernetes, AlwaysDeny has no opinion, so a later authorizer can allow the request.
                Method::AlwaysDeny => Decision {
                    reason: "Everything is forbidden.".to_owned(),
                    ..Decision::no_opinion()
                },
                Method::Webhook(webhook) => {
                    let call = WebhookCall {
                        webhook: webhook.clone(),
                        spec: review::spec(identity, attributes),
                    };
                    response_to(&call).ok_or(call)?
                }
            };
            if decision.allowed || decision.denied {
                return Ok(Verdict {
                    decision,
                    decided_by: Some(link),
                });
            }
            reasons.extend(Some(decision.reason).filter(|reason| !reason.is_empty()));
            errors.extend(decision.error);
        }

        let decision = Decision {
            reason: reasons.join("\n"),
            error: (!errors.is_empty()).then(|| errors.join(", ")),
            ..Decision::no_opinion()
        };
        Ok(Verdict {
            decision,
            decided_by: None,
        })
    }

    pub fn webhook(&self, name: &str) -> Option<Arc<Webhook>> {
        self.links.iter().find_map(|link| match &link.method {
            Method::Webhook(webhook) if link.name == name => Some(webhook.clone()),
            _ => None,
        })
    }

    /// Returns the types of the authorizers that are not webhooks.
    pub fn builtin_types(&self) -> BTreeSet<&'static str> {
        let methods = self.links.iter().map(|link| &link.method);
        let builtin = methods.filter(|method| !matches!(method, Method::Webhook(_)));
        builtin.map(Method::type_name).collect()
    }
}
