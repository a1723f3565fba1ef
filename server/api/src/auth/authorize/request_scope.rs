//! The authorization state of one API request, which exists only if an authorizer chain is configured.
//!
//! The server authorizes some requests more than once, for example before and after it decodes the body. With this
//! state, such a request causes one call to each webhook and counts as one decision, and its audit event gets the
//! decision that took effect.

use std::sync::{Arc, Mutex};

use tokio::task::futures::TaskLocalFuture;
use trireme_sync::lock;

use super::Decision;
use super::chain::{Responses, WebhookCall};
use crate::request::attributes::Attributes;

/// Maximum number of webhook responses and of decisions that one request keeps. Only batch calls need more than a few.
/// Beyond the limit, a check may be sent and counted twice.
const MAX_ENTRIES: usize = 256;

tokio::task_local! {
    static CURRENT: Option<RequestScope>;
}

#[derive(Clone, Default)]
pub(crate) struct RequestScope(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    responses: Responses,
    decisions: Vec<(Subject, Decision)>,
}

/// The object, collection or path that a request is for.
#[derive(PartialEq, Eq)]
struct Subject([String; 6]);

impl Subject {
    fn of(attributes: &Attributes<'_>) -> Subject {
        // A list that selects one name is authorized for that name, but its URL contains no name.
        let name = match attributes.verb {
            "list" | "watch" | "deletecollection" => "",
            _ => attributes.name,
        };
        let parts = [
            attributes.path.unwrap_or_default(),
            attributes.group,
            attributes.resource,
            attributes.subresource,
            attributes.namespace.unwrap_or_default(),
            name,
        ];
        Subject(parts.map(str::to_owned))
    }
}

/// Runs `work` with `scope` as the state of the current request.
pub(super) fn enter<Work: Future>(
    scope: Option<RequestScope>,
    work: Work,
) -> TaskLocalFuture<Option<RequestScope>, Work> {
    CURRENT.scope(scope, work)
}

fn current() -> Option<RequestScope> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}

/// Sends a webhook call, unless the current request has already sent it.
pub(super) async fn send(call: &WebhookCall) -> Decision {
    let scope = current();
    let known = scope
        .as_ref()
        .and_then(|scope| lock(&scope.0).responses.get(call));
    if let Some(decision) = known {
        return decision;
    }

    let decision = call.webhook.authorize(&call.spec).await;
    if let Some(scope) = scope {
        let mut state = lock(&scope.0);
        if state.responses.count() < MAX_ENTRIES {
            state.responses.insert(call, decision.clone());
        }
    }
    decision
}

/// Records a decision on the current request. Returns false if it only repeats an earlier decision.
pub(super) fn record(attributes: &Attributes<'_>, decision: &Decision) -> bool {
    let Some(scope) = current() else {
        return true;
    };
    let subject = Subject::of(attributes);
    let mut state = lock(&scope.0);
    if let Some((_, earlier)) = state.decisions.iter_mut().find(|(of, _)| *of == subject) {
        return std::mem::replace(earlier, decision.clone()) != *decision;
    }
    if state.decisions.len() < MAX_ENTRIES {
        state.decisions.push((subject, decision.clone()));
    }
    true
}

/// A handle to the decision that the current request receives later.
pub(crate) struct DecisionSlot {
    scope: RequestScope,
    subject: Subject,
}

impl DecisionSlot {
    /// Returns `None` if no authorizer chain is configured.
    pub fn of(attributes: &Attributes<'_>) -> Option<Box<DecisionSlot>> {
        Some(Box::new(DecisionSlot {
            scope: current()?,
            subject: Subject::of(attributes),
        }))
    }

    pub fn get(&self) -> Option<Decision> {
        let state = lock(&self.scope.0);
        let found = state.decisions.iter().find(|(of, _)| *of == self.subject);
        found.map(|(_, decision)| decision.clone())
    }
}
