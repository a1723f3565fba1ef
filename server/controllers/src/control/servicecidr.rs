//! ServiceCIDR controller: maintains the `Ready` condition, and blocks the deletion of a ServiceCIDR while a Service
//! has a cluster IP that no other ServiceCIDR covers.

use std::net::IpAddr;

use jiff::SignedDuration;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use trireme_model::cidr::IpRange;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::Controller;
use super::ownership::protect;
use super::servicecondition::DesiredCondition;
use crate::encoding::object_value;
use crate::view::{Object, View, cluster_ips};

const NAME: &str = "service-cidr-controller";
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const READY: &str = "Ready";
/// Minimum delay before a terminating ServiceCIDR is removed, as in Kubernetes. A Service may have been allocated an IP
/// from the range just before the deletion was requested, and the delay lets that Service reach the controllers' cache.
const DELETION_GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(10);

pub(crate) struct ServiceCidrController;

fn contains_address(cidr: &ServiceCIDR, address: IpAddr) -> bool {
    let ranges = cidr
        .spec
        .iter()
        .flat_map(|spec| spec.cidrs.iter().flatten());
    let mut ranges = ranges.filter_map(|range| range.parse::<IpRange>().ok());
    ranges.any(|range| range.is_allocatable(address))
}

fn is_terminating(cidr: &ServiceCIDR) -> bool {
    cidr.metadata.deletion_timestamp.is_some()
}

/// Returns the first Service that depends on this ServiceCIDR: the Service has a cluster IP in this range, and every
/// ServiceCIDR that covers the IP is terminating.
fn dependent<'a>(view: &'a View, cidr: &ServiceCIDR) -> Option<&'a ObjectKey> {
    let needs = |address: IpAddr| {
        let mut all = view.objects.service_cidrs.values();
        contains_address(cidr, address)
            && !all.any(|other| !is_terminating(other) && contains_address(other, address))
    };
    let mut services = view.objects.services.iter();
    services.find_map(|(key, service)| cluster_ips(service).any(needs).then_some(key))
}

fn update_ready_condition(
    view: &View,
    cidr: &ServiceCIDR,
    dependent: Option<&ObjectKey>,
    plan: &mut Plan,
) {
    let message = match dependent {
        Some(service) => format!("service {service} still has a cluster IP in this ServiceCIDR"),
        None if is_terminating(cidr) => {
            "the ServiceCIDR is terminating and no longer allocates IPs".to_owned()
        }
        None => "Kubernetes Service CIDR is ready".to_owned(),
    };
    let desired = DesiredCondition {
        type_: READY,
        is_true: !is_terminating(cidr),
        reason: if is_terminating(cidr) {
            "Terminating"
        } else {
            READY
        },
        message: message.clone(),
    };

    let mut updated = cidr.clone();
    let status = updated.status.get_or_insert_default();
    let conditions = status.conditions.get_or_insert_default();
    match conditions
        .iter_mut()
        .find(|condition| condition.type_ == READY)
    {
        Some(existing) => *existing = desired.into_condition(view, &cidr.metadata, Some(existing)),
        None => conditions.push(desired.into_condition(view, &cidr.metadata, None)),
    }

    if updated != *cidr {
        let update = Action::UpdateStatus {
            kind: kinds::SERVICE_CIDR.clone(),
            object: object_value(&updated),
        };
        plan.push(Intent::new(NAME, message, update));
    }
}

impl Controller for ServiceCidrController {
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
        if kind != kinds::SERVICE && kind != kinds::SERVICE_CIDR {
            return Vec::new();
        }
        let changed = after
            .filter(|_| kind == kinds::SERVICE_CIDR)
            .map(Object::key);
        let terminating = view
            .objects
            .service_cidrs
            .iter()
            .filter(|(_, cidr)| is_terminating(cidr));
        terminating
            .map(|(key, _)| key.clone())
            .chain(changed)
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(cidr) = view.objects.service_cidrs.get(key) else {
            return plan;
        };
        let deleted = cidr.metadata.deletion_timestamp.as_ref();
        let dependent = deleted.and_then(|_| dependent(view, cidr));
        let remaining = deleted.map(|at| DELETION_GRACE_PERIOD - view.now().duration_since(at.0));
        let remaining = remaining.filter(SignedDuration::is_positive);
        if let Some(remaining) = remaining {
            plan.requeue(remaining);
        }
        let used = dependent.is_some() || remaining.is_some();
        protect(
            NAME,
            kinds::SERVICE_CIDR,
            &cidr.metadata,
            FINALIZER,
            used,
            &mut plan,
        );
        if plan.is_empty() {
            update_ready_condition(view, cidr, dependent, &mut plan);
        }
        plan
    }
}
