//! Authorization checks for long-lived streams that cannot wait for a webhook, such as the Secrets of an xDS stream.
//!
//! A check that needs a webhook is denied until a background task has the webhook's response. The task repeats the call
//! while the stream is open, and announces each new response, so that the stream checks again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use trireme_sync::lock;

use super::chain::WebhookCall;
use super::{Authorizer, Decision};
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;

/// Interval between the checks of one permission. The webhook's cache serves them until its TTL expires, so a revoked
/// permission takes effect at most this long after the TTL.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of webhook responses that one stream keeps up to date. Further checks are denied. A proxy needs one
/// for each Secret that its configuration names.
const MAX_SUBSCRIPTIONS: usize = 1024;

pub(crate) struct StreamChecks {
    authorizer: Arc<Authorizer>,
    /// The subscriptions by webhook name and serialized review.
    subscriptions: Mutex<BTreeMap<(String, String), Subscription>>,
}

struct Subscription {
    latest: watch::Receiver<Option<Decision>>,
    _task: AbortOnDropHandle<()>,
}

impl StreamChecks {
    pub fn new(authorizer: Arc<Authorizer>) -> StreamChecks {
        StreamChecks {
            authorizer,
            subscriptions: Mutex::default(),
        }
    }

    pub fn is_allowed(&self, identity: &Identity, attributes: &Attributes<'_>) -> bool {
        let response_to = |call: &WebhookCall| self.latest_response(call);
        let decision = self
            .authorizer
            .try_decide(identity, attributes, &response_to);
        decision.is_ok_and(|decision| decision.allowed)
    }

    fn latest_response(&self, call: &WebhookCall) -> Option<Decision> {
        let key = (call.webhook.name().to_owned(), call.spec.to_string());
        let mut subscriptions = lock(&self.subscriptions);
        if let Some(subscription) = subscriptions.get(&key) {
            return subscription.latest.borrow().clone();
        }

        if subscriptions.len() < MAX_SUBSCRIPTIONS {
            let (sender, latest) = watch::channel(None);
            let task = refresh(
                self.authorizer.clone(),
                key.0.clone(),
                call.spec.clone(),
                sender,
            );
            let subscription = Subscription {
                latest,
                _task: AbortOnDropHandle::new(self.authorizer.runtime.spawn(task)),
            };
            subscriptions.insert(key, subscription);
        }
        None
    }
}

/// Keeps `latest` up to date with the response of the webhook called `name`, also across configuration reloads.
async fn refresh(
    authorizer: Arc<Authorizer>,
    name: String,
    spec: serde_json::Value,
    latest: watch::Sender<Option<Decision>>,
) {
    let mut reloads = authorizer.chain.subscribe();
    loop {
        let webhook = authorizer.chain().and_then(|chain| chain.webhook(&name));
        let decision = match webhook {
            Some(webhook) => Some(webhook.authorize(&spec).await),
            None => None,
        };
        let effect = |decision: &Decision| (decision.allowed, decision.denied);
        let new_effect = decision.as_ref().map(effect);
        if latest.send_replace(decision).as_ref().map(effect) != new_effect {
            authorizer.changes.send_replace(());
        }
        // Both a reload and the timeout start the next check.
        let _ = tokio::time::timeout(REFRESH_INTERVAL, reloads.changed()).await;
    }
}
