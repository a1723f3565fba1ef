//! Event TTL controller: deletes an Event one hour after its last occurrence.

use jiff::SignedDuration;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use crate::view::{Object, View};

const NAME: &str = "event-ttl-controller";

/// The default of kube-apiserver's `--event-ttl`.
const EVENT_TTL: SignedDuration = SignedDuration::from_hours(1);
/// Maximum number of expired Events that one reconciliation deletes. The next reconciliation continues once the
/// controllers' cache shows these deletions.
const MAX_DELETIONS: usize = 500;
const ALL: &str = "events";

pub(crate) struct EventTtlController;

impl Controller for EventTtlController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        // One work item covers all Events. Enqueue it when the first Event appears or the oldest Event has expired. The
        // reconciliation then keeps requeueing itself.
        let first = kind == kinds::EVENT && after.is_some() && view.objects.events.len() == 1;
        let expired = kind == kinds::EVENT
            && view
                .index
                .events_by_age
                .first()
                .is_some_and(|(last_seen, _)| *last_seen + EVENT_TTL <= view.now());
        if first || expired {
            vec![ObjectKey::cluster(ALL)]
        } else {
            Vec::new()
        }
    }

    fn reconcile(&self, view: &View, _key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        for (last_seen, key) in &view.index.events_by_age {
            let expires = *last_seen + EVENT_TTL;
            if expires > view.now() {
                plan.requeue(expires.duration_since(view.now()));
                break;
            }
            if plan.intents.len() >= MAX_DELETIONS {
                break;
            }
            let Some(event) = view.objects.events.get(key) else {
                continue;
            };
            plan.push(Intent::new(
                NAME,
                "the Event last occurred an hour ago",
                Action::Delete {
                    kind: kinds::EVENT.clone(),
                    namespace: key.namespace.clone(),
                    name: key.name.clone(),
                    uid: event.metadata.uid.clone().unwrap_or_default(),
                    resource_version: event.metadata.resource_version.clone(),
                    grace_seconds: None,
                    propagation: Propagation::Background,
                },
            ));
        }
        plan
    }
}
