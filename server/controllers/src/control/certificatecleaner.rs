//! CSR cleaner controller: deletes a CertificateSigningRequest one hour after it was issued, denied or failed, or after
//! a day if it is still pending.

use jiff::{SignedDuration, Timestamp};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use crate::view::{CsrSummary, Object, View};

const NAME: &str = "certificatesigningrequest-cleaner-controller";

/// How long a CertificateSigningRequest is kept after it was issued, denied or failed.
const COMPLETED_TTL: SignedDuration = SignedDuration::from_hours(1);
/// How long a pending CertificateSigningRequest (not issued, denied or failed) is kept, counted from its creation or
/// approval.
const PENDING_TTL: SignedDuration = SignedDuration::from_hours(24);

pub(crate) struct CsrCleanerController;

/// Returns when the CSR should be deleted, and the reason.
fn expiry(request: &CsrSummary) -> Option<(Timestamp, &'static str)> {
    let created = request
        .metadata
        .creation_timestamp
        .as_ref()
        .map(|at| at.0)?;

    // Add a TTL to a timestamp from the CSR's conditions. Clients set those timestamps, so guard against overflow.
    let after = |at: Timestamp, ttl| at.checked_add(ttl).unwrap_or(Timestamp::MAX);
    let condition_time = |condition: &str| {
        request
            .conditions
            .get(condition)
            .map(|at| at.unwrap_or(created))
    };
    let expires = [
        condition_time("Denied")
            .map(|at| (after(at, COMPLETED_TTL), "the CSR was denied an hour ago")),
        condition_time("Failed").map(|at| (after(at, COMPLETED_TTL), "the CSR failed an hour ago")),
        condition_time("Approved").map(|at| match request.is_issued {
            true => (
                after(at, COMPLETED_TTL),
                "the CSR's certificate was issued an hour ago",
            ),
            false => (
                after(at, PENDING_TTL),
                "the CSR was approved a day ago but never signed",
            ),
        }),
    ];

    let first = expires.into_iter().flatten().min();
    first.or_else(|| {
        let is_pending = request.conditions.is_empty();
        is_pending.then(|| {
            (
                after(created, PENDING_TTL),
                "the CSR has been pending for a day",
            )
        })
    })
}

impl Controller for CsrCleanerController {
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
        let Some((expires, reason)) = expiry(request) else {
            return plan;
        };
        let remaining = expires.duration_since(view.now());
        if remaining.is_positive() {
            plan.requeue(remaining);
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
                // Use the resource version as a precondition, because the CSR may have been approved or denied in the
                // meantime.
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
    fn completed_csrs_expire_before_pending_ones() {
        let expires = |status: Value| {
            let created = "2030-01-01T00:00:00Z";
            let request =
                json!({"metadata": {"name": "a", "creationTimestamp": created}, "status": status});
            let end = expiry(&CsrSummary::read(request).unwrap());
            end.map(|(at, _)| at.to_string())
        };
        let condition_time =
            |condition: &str, at: &str| json!([{"type": condition, "lastUpdateTime": at}]);
        let three = "2030-01-01T03:00:00Z";
        let expect = |status: Value, at: &str| assert_eq!(expires(status).as_deref(), Some(at));
        expect(json!({}), "2030-01-02T00:00:00Z");
        let denied = condition_time("Denied", three);
        expect(json!({"conditions": denied}), "2030-01-01T04:00:00Z");
        let approved = condition_time("Approved", three);
        expect(json!({"conditions": approved}), "2030-01-02T03:00:00Z");
        let issued = json!({"conditions": approved, "certificate": "YQ=="});
        expect(issued, "2030-01-01T04:00:00Z");
        let late = condition_time("Denied", "9999-12-30T22:00:00Z");
        assert!(expires(json!({"conditions": late})).is_some());
        let other = condition_time("Odd", three);
        assert_eq!(expires(json!({"conditions": other})), None);
    }
}
