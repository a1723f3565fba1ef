//! ResourceQuota controller: recalculates each quota's usage. The API server charges a new object to the quota in the
//! same transaction that creates the object. This controller counts objects that predate the quota, and releases the
//! usage of deleted or finished objects.

use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaStatus};
use trireme_model::kinds::{self, Kind};
use trireme_model::quota::{
    Amounts, ExtendedUsage, Subject, Tally, charges, is_extended_request, limits, read, requests,
    usage_ends_at, write,
};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::Controller;
use crate::encoding::object_value;
use crate::pod::Pod;
use crate::view::{Object, View, in_namespace};

const NAME: &str = "resourcequota-controller";

pub(crate) struct ResourceQuotaController;

impl Controller for ResourceQuotaController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        let Some(key) = after.or(before).map(Object::key) else {
            return Vec::new();
        };
        if kind == kinds::DEVICE_CLASS {
            return view
                .objects
                .resource_quotas
                .iter()
                .filter(|(_, quota)| limits_extended_resources(quota))
                .map(|(key, _)| key.clone())
                .collect();
        }
        if key.namespace.is_empty() {
            return Vec::new();
        }

        let counts = |quota: &ResourceQuota| {
            let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
            hard.is_some_and(|hard| hard.keys().any(|name| charges(kind, name)))
                || (kind == kinds::RESOURCE_CLAIM && limits_extended_resources(quota))
        };
        let mut keys: Vec<ObjectKey> = view
            .objects
            .resource_quotas
            .in_namespace(&key.namespace)
            .filter(|(_, quota)| counts(quota))
            .map(|(key, _)| key.clone())
            .collect();

        // Most pod updates change only the status, which does not affect quota usage.
        if !keys.is_empty()
            && let Some(Object::Pod(before)) = before
            && let Some(Object::Pod(after)) = after
            && quota_relevant_state(before) == quota_relevant_state(after)
        {
            keys.clear();
        }

        if kind == kinds::RESOURCE_QUOTA && after.is_some() && !keys.contains(&key) {
            keys.push(key);
        }
        keys
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(quota) = view.objects.resource_quotas.get(key) else {
            return plan;
        };
        let spec = quota.spec.clone().unwrap_or_default();
        let hard = spec.hard.clone().unwrap_or_default();
        let mut tally = Tally::new(&spec, hard.keys().map(String::as_str));
        for kind in &view.kinds().watchable() {
            if kind.is_namespaced() && tally.track(kind) {
                count(view, kind, &key.namespace, &mut tally, &mut plan);
            }
        }
        if tally.counts_extended_usage() {
            tally.add_amounts(extended_usage(view, &key.namespace));
        }

        let used = tally.used();
        let old = quota.status.clone().unwrap_or_default();
        // Compare parsed quantities, because the same value can be written in several ways, such as `1Gi` and `1024Mi`.
        if old.hard.unwrap_or_default() == hard && read(old.used.as_ref()) == used {
            return plan;
        }

        let mut updated = ResourceQuota::clone(quota);
        updated.status = Some(ResourceQuotaStatus {
            hard: Some(hard),
            used: Some(write(&used)),
        });
        plan.push(Intent::new(
            NAME,
            "the quota usage changed",
            Action::UpdateStatus {
                kind: kinds::RESOURCE_QUOTA.clone(),
                object: object_value(&updated),
            },
        ));
        plan
    }
}

/// Returns the mutable properties of a pod that affect how it is charged to a quota.
fn quota_relevant_state(pod: &Pod) -> impl PartialEq {
    let spec = pod.spec.as_deref();
    (
        usage_ends_at(pod),
        spec.and_then(|spec| spec.active_deadline_seconds),
        // A resize changes these, in the spec or once the node has applied it.
        requests(pod),
        limits(pod),
    )
}

fn count(view: &View, kind: &Kind, namespace: &str, tally: &mut Tally<'_>, plan: &mut Plan) {
    let objects = &view.objects;
    let now = view.now();
    if kind == kinds::POD {
        for (_, pod) in in_namespace(&objects.pods, namespace) {
            tally.add(kind, Subject::Pod(pod), now);
            if let Some(ends_at) = usage_ends_at(pod).filter(|ends_at| *ends_at > now) {
                plan.requeue(ends_at.duration_since(now));
            }
        }
    } else if kind == kinds::SERVICE {
        for (_, service) in in_namespace(&objects.services, namespace) {
            tally.add(kind, Subject::Service(service), now);
        }
    } else if kind == kinds::PERSISTENT_VOLUME_CLAIM {
        for (_, claim) in objects.persistent_volume_claims.in_namespace(namespace) {
            tally.add(kind, Subject::Claim(claim), now);
        }
    } else if kind == kinds::RESOURCE_CLAIM {
        for (_, claim) in objects.resource_claims.in_namespace(namespace) {
            tally.add(kind, Subject::Devices(claim), now);
        }
    } else {
        for _ in view.keys(kind, Some(namespace)) {
            tally.add(kind, Subject::Other, now);
        }
    }
}

fn limits_extended_resources(quota: &ResourceQuota) -> bool {
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
    hard.is_some_and(|hard| hard.keys().any(|name| is_extended_request(name)))
}

fn extended_usage(view: &View, namespace: &str) -> Amounts {
    let mut extended = ExtendedUsage::default();
    for class in view.objects.device_classes.values() {
        extended.add_class(class);
    }
    for (_, pod) in in_namespace(&view.objects.pods, namespace) {
        extended.add_pod(pod, view.now());
    }
    for (_, claim) in view.objects.resource_claims.in_namespace(namespace) {
        extended.add_claim(claim);
    }
    extended.take_used()
}
