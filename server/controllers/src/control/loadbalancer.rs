//! Load balancer controller for Services of type `LoadBalancer`.
//!
//! If an address pool applies to a Service, the Service gets its own IP from that pool. Otherwise the Service is
//! exposed on the node IPs, which all such Services share. In that case, a node's IP is withdrawn when the node is
//! lost, or when a pod on the node has one of the Service's ports as a host port. A port that another Service already
//! uses is rejected.

mod pool;
mod ports;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service, ServiceSpec};
use trireme_model::import_hold;
use trireme_model::kinds::{self, Kind};
use trireme_model::metallb::{self, ADDRESS_FROM_POOL, PORTS_ERROR};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan};

use super::servicecondition::{DesiredCondition, conditions};
use super::{Controller, backend};
use crate::encoding::object_value;
use crate::node::ready_status;
use crate::view::{Object, View, in_namespace};

use pool::Allocation;

const NAME: &str = metallb::CONTROLLER;
/// Label that excludes a node from load balancers.
const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The `loadBalancerClass` that exposes a Service on the node IPs even if address pools exist.
const NODES_CLASS: &str = "trireme.io/nodes";
/// Maximum number of nodes whose IPs a Service lists. Every agent receives the list and has a rule for each IP, so the
/// cost of an unlimited list would grow with the square of the cluster's size.
const MAX_EXPOSED_NODES: usize = 256;

pub(crate) struct LoadBalancerController;

fn field(service: &Service, read: fn(&ServiceSpec) -> Option<&str>) -> &str {
    service.spec.as_ref().and_then(read).unwrap_or_default()
}

fn is_load_balancer(service: &Service) -> bool {
    field(service, |spec| spec.type_.as_deref()) == "LoadBalancer"
}

fn class(service: &Service) -> &str {
    field(service, |spec| spec.load_balancer_class.as_deref())
}

/// Returns true if the Service's `loadBalancerClass` belongs to another implementation.
fn has_other_class(service: &Service) -> bool {
    !matches!(class(service), "" | NODES_CLASS)
}

fn is_local(service: &Service) -> bool {
    field(service, |spec| spec.external_traffic_policy.as_deref()) == "Local"
}

/// Returns the IPs in `status.loadBalancer.ingress`.
fn ingress_ips(service: &Service) -> Vec<&str> {
    service
        .status
        .iter()
        .flat_map(|status| &status.load_balancer)
        .flat_map(|balancer| balancer.ingress.iter().flatten())
        .filter_map(|ingress| ingress.ip.as_deref())
        .collect()
}

/// Returns a node's internal IPs, or none if the node is excluded, terminating or not ready.
fn addresses(node: &Node) -> Vec<IpAddr> {
    let excluded = node
        .metadata
        .labels
        .as_ref()
        .is_some_and(|labels| labels.contains_key(EXCLUDED_LABEL));
    if excluded || node.metadata.deletion_timestamp.is_some() || ready_status(node) != Some("True")
    {
        return Vec::new();
    }
    node.status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten())
        .filter(|address| address.type_ == "InternalIP")
        .filter_map(|address| address.address.parse().ok())
        .collect()
}

fn addresses_of(object: Option<&Object>) -> Vec<IpAddr> {
    match object {
        Some(Object::Node(node)) => addresses(node),
        _ => Vec::new(),
    }
}

fn name_of(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// Returns the names of the nodes that have ready endpoints of the Service.
fn endpoint_nodes(view: &View, service: &ObjectKey) -> BTreeSet<String> {
    view.slices_of(service)
        .flat_map(|slice| slice.decode().endpoints.unwrap_or_default())
        .filter(|endpoint| {
            let ready = endpoint
                .conditions
                .as_ref()
                .and_then(|conditions| conditions.ready);
            ready.unwrap_or(true)
        })
        .filter_map(|endpoint| endpoint.node_name)
        .collect()
}

fn load_balancers(view: &View) -> impl Iterator<Item = ObjectKey> + '_ {
    view.objects
        .services
        .iter()
        .filter(|(_, service)| is_load_balancer(service))
        .map(|(key, _)| key.clone())
}

/// Returns the `LoadBalancer` Services that have no IP yet.
fn pending_services(view: &View) -> impl Iterator<Item = ObjectKey> + '_ {
    let all = load_balancers(view);
    all.filter(|key| {
        view.service(key)
            .is_some_and(|service| ingress_ips(service).is_empty())
    })
}

/// The result of exposing a `LoadBalancer` Service: its ingress IPs, the status conditions to set, and an event to
/// emit, if any.
struct Exposure {
    addresses: BTreeSet<IpAddr>,
    conditions: Vec<DesiredCondition>,
    event: Option<EventRecord>,
}

fn expose(view: &View, key: &ObjectKey, service: &Service) -> Exposure {
    let mut exposure = Exposure {
        addresses: BTreeSet::new(),
        conditions: Vec::new(),
        event: None,
    };
    if !is_load_balancer(service) || import_hold::is_held(&service.metadata) {
        return exposure;
    }

    let metadata = &service.metadata;
    let warning = |reason, message| EventRecord::warning(kinds::SERVICE, metadata, reason, message);
    let pool_condition = |is_true, reason, message| DesiredCondition {
        type_: ADDRESS_FROM_POOL,
        is_true,
        reason,
        message,
    };
    match pool::allocate(view, key, service) {
        Allocation::Address { address, pool } => {
            let message = format!("{address} from address pool {pool}");
            if !metallb::allocated_ips_typed(service).contains(&IpAddr::V4(address)) {
                let event_message = format!("Assigned {message}");
                let event =
                    EventRecord::normal(kinds::SERVICE, metadata, "IPAllocated", event_message);
                exposure.event = Some(event);
            }
            exposure.addresses.insert(address.into());
            exposure
                .conditions
                .push(pool_condition(true, "Assigned", message));
        }
        Allocation::Failed(error) => {
            let event_message = format!("Failed to assign an address: {error}");
            exposure.event = Some(warning("AllocationFailed", event_message));
            exposure
                .conditions
                .push(pool_condition(false, "AllocationFailed", error.to_string()));
        }
        Allocation::Nodes => match ports::find_conflict(view, service) {
            Some(conflict) => {
                let event_message = format!("Error syncing load balancer: {conflict}");
                exposure.event = Some(warning("SyncLoadBalancerFailed", event_message));
                exposure.conditions.push(DesiredCondition {
                    type_: PORTS_ERROR,
                    is_true: true,
                    reason: "PortsTaken",
                    message: conflict,
                });
            }
            None => {
                let hosts = is_local(service).then(|| endpoint_nodes(view, key));
                let nodes = view.nodes().filter(|node| {
                    let name = name_of(node);
                    hosts.as_ref().is_none_or(|hosts| hosts.contains(name))
                        && !ports::is_used_by_pod(view, service, name)
                });
                let families = backend::ip_families(service);
                let addresses = nodes
                    .map(|node| addresses(node))
                    .filter(|addresses| !addresses.is_empty());
                exposure.addresses = addresses
                    .take(MAX_EXPOSED_NODES)
                    .flatten()
                    .filter(|address| {
                        families
                            .iter()
                            .any(|family| backend::is_in_family(address, family))
                    })
                    .collect();
                if ingress_ips(service).is_empty() && !exposure.addresses.is_empty() {
                    exposure.event = Some(EventRecord::normal(
                        kinds::SERVICE,
                        metadata,
                        "EnsuredLoadBalancer",
                        "Ensured load balancer",
                    ));
                }
            }
        },
    }
    exposure
}

impl Controller for LoadBalancerController {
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
        if kind == kinds::SERVICE {
            let service = |object: Option<&Object>| object.and_then(Object::service).cloned();
            let before = service(before);
            let now = service(after);
            let claim = |service: &Option<Arc<Service>>| ports::claim(view, service.as_ref()?);
            let allocated_ips = |service: &Option<Arc<Service>>| {
                let service = service.as_ref();
                service.map_or_else(Vec::new, |service| metallb::allocated_ips_typed(service))
            };
            let own = after.map(Object::key);
            // If this Service's claim on ports of the node IPs changed, or if it released a pool IP, also enqueue the
            // other Services that may be waiting for those ports or that IP.
            if claim(&before) != claim(&now) {
                return load_balancers(view).chain(own).collect();
            }
            let current_ips = allocated_ips(&now);
            if allocated_ips(&before)
                .iter()
                .any(|address| !current_ips.contains(address))
            {
                return pending_services(view).chain(own).collect();
            }
            return own.into_iter().collect();
        }

        if kind == kinds::IP_ADDRESS_POOL || ports::host_ports_changed(before, after) {
            return load_balancers(view).collect();
        }
        if kind == kinds::NAMESPACE {
            let labels = |object: Option<&Object>| {
                object.and_then(|object| object.metadata().labels.clone())
            };
            let Some(namespace) = after.filter(|_| labels(before) != labels(after)) else {
                return Vec::new();
            };
            let name = namespace.key().name.clone();
            let services = in_namespace(&view.objects.services, &name);
            return services
                .filter(|(_, service)| is_load_balancer(service))
                .map(|(key, _)| key.clone())
                .collect();
        }

        if kind == kinds::ENDPOINT_SLICE {
            return [before, after]
                .into_iter()
                .flatten()
                .filter_map(|object| {
                    let labels = object.metadata().labels.as_ref()?;
                    let name = labels.get(crate::view::SERVICE_NAME_LABEL)?;
                    let key = ObjectKey::new(object.key().namespace.clone(), name.clone());
                    view.service(&key)
                        .is_some_and(|service| is_load_balancer(service) && is_local(service))
                        .then_some(key)
                })
                .collect();
        }

        if kind == kinds::NODE && addresses_of(before) != addresses_of(after) {
            return load_balancers(view).collect();
        }
        Vec::new()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(service) = view.service(key) else {
            return plan;
        };
        if service.metadata.deletion_timestamp.is_some()
            || is_load_balancer(service) && has_other_class(service)
        {
            return plan;
        }

        let Exposure {
            addresses,
            conditions: findings,
            event,
        } = expose(view, key, service);
        let desired: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let published = ingress_ips(service);
        let own = [PORTS_ERROR, ADDRESS_FROM_POOL];
        let conditions = conditions(view, service, &own, findings);
        let status = service.status.as_ref();
        let conditions_current =
            status.and_then(|status| status.conditions.as_ref()) == conditions.as_ref();
        if published == desired && conditions_current {
            return plan;
        }

        let mut updated = Service::clone(service);
        let ingress = desired
            .iter()
            .map(|ip| LoadBalancerIngress {
                ip: Some(ip.clone()),
                ip_mode: Some("VIP".to_owned()),
                ..LoadBalancerIngress::default()
            })
            .collect();
        let status = updated.status.get_or_insert_default();
        status.conditions = conditions;
        status.load_balancer.get_or_insert_default().ingress =
            (!desired.is_empty()).then_some(ingress);

        let mut intent = Intent::new(
            NAME,
            format!(
                "service {key} should have ingress IPs [{}], but its status lists [{}]",
                desired.join(", "),
                published.join(", ")
            ),
            Action::UpdateStatus {
                kind: kinds::SERVICE.clone(),
                object: object_value(&updated),
            },
        );
        if let Some(event) = event {
            intent = intent.with_event(event);
        }
        plan.push(intent);
        plan
    }
}
