//! IPAddress controller: maintains one IPAddress object for each Service cluster IP. IPAddress objects with a different
//! `managed-by` label are left alone.
//!
//! Keys are IP addresses. The API server allocates a cluster IP when it writes the Service, and the IPAddress object
//! only reflects that allocation.

use std::net::IpAddr;

use k8s_openapi::api::networking::v1::IPAddress;
use serde_json::json;
use trireme_model::cidr::{ALLOCATOR, MANAGED_BY_LABEL};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use crate::view::{Object, View, cluster_ips};

const NAME: &str = "ipaddress-controller";
const FAMILY_LABEL: &str = "ipaddress.kubernetes.io/ip-family";

pub(crate) struct IpAddressController;

/// Returns true if this controller manages the IPAddress object, and the object's parent Service does not have
/// `address` as a cluster IP.
fn is_outdated(view: &View, ip_address: &IPAddress, address: IpAddr) -> bool {
    let labels = ip_address.metadata.labels.as_ref();
    let managed_by = labels.and_then(|labels| labels.get(MANAGED_BY_LABEL));
    let parent = &ip_address.spec.parent_ref;
    let namespace = parent.namespace.as_deref().unwrap_or_default();
    let owner = view.service(&ObjectKey::new(namespace, &*parent.name));
    managed_by.is_some_and(|managed_by| managed_by == ALLOCATOR)
        && ip_address.metadata.deletion_timestamp.is_none()
        && !owner
            .is_some_and(|service| cluster_ips(service).any(|cluster_ip| cluster_ip == address))
}

impl Controller for IpAddressController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::IP_ADDRESS {
            return before.or(after).map(Object::key).into_iter().collect();
        }
        let both = [before, after].into_iter().flatten();
        both.filter_map(Object::service)
            .flat_map(|service| cluster_ips(service))
            .map(|address| ObjectKey::cluster(address.to_string()))
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Ok(address) = key.name.parse::<IpAddr>() else {
            return plan;
        };
        if let Some(ip_address) = view.objects.ip_addresses.get(key) {
            if is_outdated(view, ip_address, address) {
                let delete = Action::Delete {
                    kind: kinds::IP_ADDRESS.clone(),
                    namespace: String::new(),
                    name: key.name.clone(),
                    uid: ip_address.metadata.uid.clone().unwrap_or_default(),
                    resource_version: ip_address.metadata.resource_version.clone(),
                    grace_seconds: None,
                    propagation: Propagation::Background,
                };
                plan.push(Intent::new(
                    NAME,
                    "the Service no longer has this cluster IP",
                    delete,
                ));
            }
            return plan;
        }

        let owners = view.index.services_by_ip.get(&address);
        if let Some(owner) = owners.and_then(|owners| owners.first()) {
            let family = if address.is_ipv6() { "IPv6" } else { "IPv4" };
            let create = Action::Create {
                kind: kinds::IP_ADDRESS.clone(),
                namespace: String::new(),
                object: json!({
                    "apiVersion": "networking.k8s.io/v1",
                    "kind": "IPAddress",
                    "metadata": {"name": key.name, "labels": {FAMILY_LABEL: family, MANAGED_BY_LABEL: ALLOCATOR}},
                    "spec": {"parentRef": {
                        "group": "", "resource": "services", "namespace": owner.namespace, "name": owner.name,
                    }},
                }),
            };
            plan.push(Intent::new(
                NAME,
                format!("the cluster IP of Service {owner} has no IPAddress object"),
                create,
            ));
        }
        plan
    }
}
