//! Requests for certificates go when nobody needs them any more: what was decided after an hour, what was not after a day.

use jiff::{SignedDuration, Timestamp};
use trireme_model::kinds::{self, Kind};

use super::Controller;
use crate::intent::{Action, Intent, Plan, Propagation};
use crate::key::ObjectKey;
use crate::view::{Object, RequestOutline, View};

const NAME: &str = "certificatesigningrequest-cleaner-controller";

/// Since it was signed, denied, or could not be signed.
const DONE: SignedDuration = SignedDuration::from_hours(1);
/// Since it was made, or approved.
const WAITING: SignedDuration = SignedDuration::from_hours(24);

pub(crate) struct CertificateCleaner;

/// When a request goes, and why.
fn end(request: &RequestOutline) -> Option<(Timestamp, &'static str)> {
    let made = request
        .metadata
        .creation_timestamp
        .as_ref()
        .map(|at| at.0)?;
    // Times are what clients write.
    let after = |at: Timestamp, life| at.checked_add(life).unwrap_or(Timestamp::MAX);
    let said = |condition: &str| request.said.get(condition).map(|at| at.unwrap_or(made));
    let ends = [
        said("Denied").map(|at| (after(at, DONE), "it was denied an hour ago")),
        said("Failed").map(|at| (after(at, DONE), "it failed an hour ago")),
        said("Approved").map(|at| match request.is_issued {
            true => (after(at, DONE), "its certificate was issued an hour ago"),
            false => (after(at, WAITING), "nobody has signed it for a day"),
        }),
    ];
    let first = ends.into_iter().flatten().min();
    first.or_else(|| {
        let waits = request.said.is_empty();
        waits.then(|| (after(made, WAITING), "nobody has decided on it for a day"))
    })
}

impl Controller for CertificateCleaner {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        match after {
            Some(after) if kind == kinds::CERTIFICATE_SIGNING_REQUEST => vec![after.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(request) = view.objects.certificate_requests.get(key) else {
            return plan;
        };
        let Some((ends, reason)) = end(request) else {
            return plan;
        };
        let left = ends.duration_since(view.now());
        if left.is_positive() {
            plan.requeue(left);
            return plan;
        }
        plan.push(Intent::new(
            NAME,
            reason,
            Action::Delete {
                kind: kinds::CERTIFICATE_SIGNING_REQUEST.clone(),
                namespace: String::new(),
                name: key.name.clone(),
                uid: request.metadata.uid.clone().unwrap_or_default(),
                // Somebody may have decided on it.
                resource_version: request.metadata.resource_version.clone(),
                grace_seconds: None,
                propagation: Propagation::Background,
            },
        ));
        plan
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use trireme_model::typed::Typed;

    use super::*;

    #[test]
    fn what_was_decided_goes_sooner() {
        let ends = |status: Value| {
            let made = "2030-01-01T00:00:00Z";
            let request =
                json!({"metadata": {"name": "a", "creationTimestamp": made}, "status": status});
            let end = end(&RequestOutline::read(request).unwrap());
            end.map(|(at, _)| at.to_string())
        };
        let said = |condition: &str, at: &str| json!([{"type": condition, "lastUpdateTime": at}]);
        let three = "2030-01-01T03:00:00Z";
        let expect = |status: Value, at: &str| assert_eq!(ends(status).as_deref(), Some(at));
        expect(json!({}), "2030-01-02T00:00:00Z");
        let denied = said("Denied", three);
        expect(json!({"conditions": denied}), "2030-01-01T04:00:00Z");
        let approved = said("Approved", three);
        expect(json!({"conditions": approved}), "2030-01-02T03:00:00Z");
        let issued = json!({"conditions": approved, "certificate": "YQ=="});
        expect(issued, "2030-01-01T04:00:00Z");
        let late = said("Denied", "9999-12-30T22:00:00Z");
        assert!(ends(json!({"conditions": late})).is_some());
        let other = said("Odd", three);
        assert_eq!(ends(json!({"conditions": other})), None);
    }
}
