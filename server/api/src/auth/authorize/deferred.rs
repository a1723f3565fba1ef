//! Authorization checks by synchronous code, such as built-in admission plugins and CEL expressions.
//!
//! That code cannot wait for a webhook. A check that needs one is denied and recorded as pending. The caller then
//! discards the result of the code, sends the pending call, and runs the code again.

use std::sync::OnceLock;

use super::chain::{Responses, WebhookCall};
use super::{Authorizer, Decision, request_scope};
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;

#[derive(Default)]
pub(crate) struct DeferredChecks {
    responses: Responses,
    /// The first missing response. Later checks may result from the provisional denial, so they are not recorded.
    pending: OnceLock<Box<WebhookCall>>,
}

impl DeferredChecks {
    /// Returns the decision, or a provisional denial if a webhook must be called first.
    pub fn decide(
        &self,
        authorizer: &Authorizer,
        identity: &Identity,
        attributes: &Attributes<'_>,
    ) -> Decision {
        let decision =
            authorizer.try_decide(identity, attributes, &|call| self.responses.get(call));
        decision.unwrap_or_else(|call| {
            self.pending.get_or_init(|| Box::new(call));
            Decision::no_opinion()
        })
    }

    /// Removes and returns the webhook call that a check needed.
    pub fn take_pending(&mut self) -> Option<Box<WebhookCall>> {
        self.pending.take()
    }

    /// Calls the webhook, and keeps its response for later checks.
    pub async fn resolve(&mut self, call: Box<WebhookCall>) {
        let decision = Box::pin(request_scope::send(&call)).await;
        self.responses.insert(&call, decision);
    }

    /// Returns a copy with the same responses and no pending call.
    pub fn fork(&self) -> DeferredChecks {
        DeferredChecks {
            responses: self.responses.clone(),
            pending: OnceLock::new(),
        }
    }

    /// Runs `evaluate` until none of its checks is pending, and returns its last result.
    pub async fn run<T>(evaluate: impl Fn(&DeferredChecks) -> T) -> T {
        let mut checks = DeferredChecks::default();
        loop {
            let call = {
                let result = evaluate(&checks);
                match checks.take_pending() {
                    Some(call) => call,
                    None => return result,
                }
            };
            checks.resolve(call).await;
        }
    }
}
