//! ServiceCIDR: says whether a range gives addresses, and keeps one that is deleted while a Service has no other for its address.

use std::net::IpAddr;

use jiff::SignedDuration;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use trireme_model::kinds::{self, Kind};
use trireme_model::range::Range;

use super::ipaddress::held;
use super::ownership::protect;
use super::servicecondition::Finding;
use super::{Controller, object_value};
use crate::intent::{Action, Intent, Plan};
use crate::key::ObjectKey;
use crate::view::{Object, View};

const NAME: &str = "service-cidr-controller";
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const READY: &str = "Ready";
/// For a Service that got its address just before the deletion to come into view; as long as in Kubernetes.
const GRACE: SignedDuration = SignedDuration::from_secs(10);

pub(crate) struct ServiceCidrs;

fn offers(cidr: &ServiceCIDR, address: IpAddr) -> bool {
    let ranges = cidr.spec.iter().flat_map(|it| it.cidrs.iter().flatten());
    let mut ranges = ranges.filter_map(|range| range.parse::<Range>().ok());
    ranges.any(|range| range.offers(address))
}

fn leaves(cidr: &ServiceCIDR) -> bool {
    cidr.metadata.deletion_timestamp.is_some()
}

/// The first Service with an address of this range that is in none that stays.
fn dependent<'a>(view: &'a View, cidr: &ServiceCIDR) -> Option<&'a ObjectKey> {
    let needs = |address: IpAddr| {
        let mut all = view.objects.service_cidrs.values();
        offers(cidr, address) && !all.any(|other| !leaves(other) && offers(other, address))
    };
    let mut services = view.objects.services.iter();
    services.find_map(|(key, service)| held(service).any(needs).then_some(key))
}

fn report(view: &View, cidr: &ServiceCIDR, dependent: Option<&ObjectKey>, plan: &mut Plan) {
    let message = match dependent {
        Some(service) => format!("service {service} still has an address of it"),
        None if leaves(cidr) => "it gives no more addresses".to_owned(),
        None => "Kubernetes Service CIDR is ready".to_owned(),
    };
    let finding = Finding {
        type_: READY,
        holds: !leaves(cidr),
        reason: if leaves(cidr) { "Terminating" } else { READY },
        message: message.clone(),
    };
    let mut updated = cidr.clone();
    let status = updated.status.get_or_insert_default();
    let conditions = status.conditions.get_or_insert_default();
    match conditions.iter_mut().find(|it| it.type_ == READY) {
        Some(known) => *known = finding.written(view, &cidr.metadata, Some(known)),
        None => conditions.push(finding.written(view, &cidr.metadata, None)),
    }
    if updated != *cidr {
        let update = Action::UpdateStatus {
            kind: kinds::SERVICE_CIDR.clone(),
            object: object_value(&updated),
        };
        plan.push(Intent::new(NAME, message, update));
    }
}

impl Controller for ServiceCidrs {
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
        let own = after
            .filter(|_| kind == kinds::SERVICE_CIDR)
            .map(Object::key);
        let leaving = view
            .objects
            .service_cidrs
            .iter()
            .filter(|(_, it)| leaves(it));
        leaving.map(|(key, _)| key.clone()).chain(own).collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(cidr) = view.objects.service_cidrs.get(key) else {
            return plan;
        };
        let deleted = cidr.metadata.deletion_timestamp.as_ref();
        let dependent = deleted.and_then(|_| dependent(view, cidr));
        let rest = deleted.map(|at| GRACE - view.now().duration_since(at.0));
        let rest = rest.filter(SignedDuration::is_positive);
        if let Some(rest) = rest {
            plan.requeue(rest);
        }
        let used = dependent.is_some() || rest.is_some();
        protect(
            NAME,
            kinds::SERVICE_CIDR,
            &cidr.metadata,
            FINALIZER,
            used,
            &mut plan,
        );
        if plan.is_empty() {
            report(view, cidr, dependent, &mut plan);
        }
        plan
    }
}
