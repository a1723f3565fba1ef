//! Endpoints controller: maintains the legacy Endpoints objects for clients that do not read EndpointSlices.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, ObjectReference, Service,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::backend::{self, Backend, HEADLESS_LABEL, Port};
use super::{Controller, is_namespace_terminating};
use crate::encoding::object_value;
use crate::view::{Object, View};

const NAME: &str = "endpoint-controller";
const MANAGED_BY_LABEL: &str = "endpoints.kubernetes.io/managed-by";

/// Maximum number of addresses in an Endpoints object, as in Kubernetes. Further addresses appear only in
/// EndpointSlices.
const MAX_ADDRESSES: usize = 1000;
/// Annotation that marks a truncated Endpoints object.
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";

pub(crate) struct EndpointsController;

impl Controller for EndpointsController {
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
        if kind == kinds::SERVICE || kind == kinds::ENDPOINTS {
            return before.or(after).map(Object::key).into_iter().collect();
        }
        backend::affected_services(view, kind, before, after)
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let existing = view.objects.endpoints.get(key);
        let service = view
            .service(key)
            .filter(|service| service.metadata.deletion_timestamp.is_none());
        let Some(service) = service else {
            // Delete only Endpoints that this controller manages, never user-managed ones.
            let managed = existing.filter(|existing| {
                let labels = existing.metadata.labels.as_ref();
                labels
                    .and_then(|labels| labels.get(MANAGED_BY_LABEL))
                    .map(String::as_str)
                    == Some(NAME)
                    && existing.metadata.deletion_timestamp.is_none()
            });
            if let Some(existing) = managed {
                plan.push(Intent::new(
                    NAME,
                    "the Service was deleted",
                    Action::Delete {
                        kind: kinds::ENDPOINTS.clone(),
                        namespace: key.namespace.clone(),
                        name: key.name.clone(),
                        uid: existing.metadata.uid.clone().unwrap_or_default(),
                        resource_version: existing.metadata.resource_version.clone(),
                        grace_seconds: None,
                        propagation: Propagation::Background,
                    },
                ));
            }
            return plan;
        };
        if backend::selector(service).is_none() {
            return plan;
        }

        let (subsets, truncated) = subsets(service, &backend::backends(view, service));
        let labels = labels(service);
        let Some(existing) = existing else {
            if is_namespace_terminating(view, &key.namespace) {
                return plan;
            }
            let list = Endpoints {
                metadata: ObjectMeta {
                    name: Some(key.name.clone()),
                    namespace: Some(key.namespace.clone()),
                    labels: Some(labels),
                    annotations: annotations(None, truncated),
                    ..ObjectMeta::default()
                },
                subsets,
            };
            plan.push(Intent::new(
                NAME,
                format!("Service {} has no Endpoints yet", key.name),
                Action::Create {
                    kind: kinds::ENDPOINTS.clone(),
                    namespace: key.namespace.clone(),
                    object: object_value(&list),
                },
            ));
            return plan;
        };

        let updated = Endpoints {
            metadata: ObjectMeta {
                labels: Some(labels),
                annotations: annotations(existing.metadata.annotations.as_ref(), truncated),
                ..existing.metadata.clone()
            },
            subsets,
        };
        let object = object_value(&updated);
        if updated.metadata != existing.metadata || !existing.has_subsets_of(&object) {
            plan.push(Intent::new(
                NAME,
                "the Service's backend pods changed",
                Action::Update {
                    kind: kinds::ENDPOINTS.clone(),
                    object,
                },
            ));
        }
        plan
    }
}

fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS_LABEL);
    if backend::is_headless(service) {
        labels.insert(HEADLESS_LABEL.to_owned(), String::new());
    }
    labels.insert(MANAGED_BY_LABEL.to_owned(), NAME.to_owned());
    labels
}

fn annotations(
    existing: Option<&BTreeMap<String, String>>,
    truncated: bool,
) -> Option<BTreeMap<String, String>> {
    let mut annotations = existing.cloned().unwrap_or_default();
    annotations.remove(OVER_CAPACITY);
    if truncated {
        annotations.insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    }
    (!annotations.is_empty() || existing.is_some()).then_some(annotations)
}

/// Builds the subsets of an Endpoints object by grouping the backend addresses by their ports. Also returns true if
/// addresses beyond `MAX_ADDRESSES` were dropped.
fn subsets(service: &Service, backends: &[Backend<'_>]) -> (Option<Vec<EndpointSubset>>, bool) {
    let all = backend::publishes_not_ready_addresses(service);
    let family = backend::ip_families(service)[0];
    let mut listed: Vec<&Backend<'_>> = backends
        .iter()
        .filter(|backend| all || !backend.terminating)
        .filter(|backend| !backend.ports.is_empty() || backend::is_headless(service))
        .collect();

    // Sort ready addresses first, so that truncation drops them last.
    listed.sort_by_key(|backend| (!backend.ready, backend.pod.metadata.name.clone()));
    let truncated = listed.len() > MAX_ADDRESSES;
    listed.truncate(MAX_ADDRESSES);
    let mut groups: BTreeMap<Vec<Port>, (Vec<EndpointAddress>, Vec<EndpointAddress>)> =
        BTreeMap::new();
    for backend in listed {
        let pod = backend.pod;
        let mut addresses = backend.addresses.iter();
        let Some(address) = addresses.find(|address| backend::is_in_family(address, family)) else {
            continue;
        };
        let address = EndpointAddress {
            ip: address.to_string(),
            hostname: backend::hostname(pod, service),
            node_name: crate::pod::node_of(pod).map(str::to_owned),
            target_ref: Some(ObjectReference {
                kind: Some("Pod".to_owned()),
                namespace: pod.metadata.namespace.clone(),
                name: pod.metadata.name.clone(),
                uid: pod.metadata.uid.clone(),
                ..ObjectReference::default()
            }),
        };

        let mut ports = backend.ports.clone();
        ports.sort();
        let (ready, not_ready) = groups.entry(ports).or_default();
        if backend.ready {
            ready.push(address);
        } else {
            not_ready.push(address);
        }
    }

    let subsets: Vec<EndpointSubset> = groups
        .into_iter()
        .map(|(ports, (mut ready, mut not_ready))| {
            ready.sort_by(|one, other| one.ip.cmp(&other.ip));
            not_ready.sort_by(|one, other| one.ip.cmp(&other.ip));
            let ports: Vec<EndpointPort> = ports
                .into_iter()
                .map(|port| EndpointPort {
                    name: Some(port.name).filter(|name| !name.is_empty()),
                    port: port.number,
                    protocol: Some(port.protocol),
                    app_protocol: port.application_protocol,
                })
                .collect();
            EndpointSubset {
                addresses: (!ready.is_empty()).then_some(ready),
                not_ready_addresses: (!not_ready.is_empty()).then_some(not_ready),
                ports: (!ports.is_empty()).then_some(ports),
            }
        })
        .collect();
    ((!subsets.is_empty()).then_some(subsets), truncated)
}
