//! EndpointSlice controller: lists the pods that back each Service, at most 100 per slice.
//!
//! Endpoints are not moved between slices, and only changed slices are written, so a change to one pod costs one write.

mod hints;
mod trigger_time;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::backend::{self, Backend, HEADLESS_LABEL, Port};
use super::{Controller, is_namespace_terminating, ownership};
use crate::digest::{fnv1a, mix, name_suffix};
use crate::encoding::object_value;
use crate::view::{Object, SERVICE_NAME_LABEL, View};

const NAME: &str = "endpointslice-controller";
const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGED_BY: &str = "endpointslice-controller.k8s.io";

/// Maximum number of endpoints per slice, as in Kubernetes. This bounds the size of the write when one endpoint
/// changes.
const MAX_ENDPOINTS_PER_SLICE: usize = 100;

/// The endpoints that a Service's EndpointSlices should contain. The outer key is the set of resolved ports, and the
/// inner key is the pod UID.
type DesiredEndpoints = BTreeMap<Vec<Port>, BTreeMap<String, Endpoint>>;

pub(crate) struct EndpointSliceController;

impl Controller for EndpointSliceController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn is_latency_sensitive(&self) -> bool {
        true
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::SERVICE {
            return before.or(after).map(Object::key).into_iter().collect();
        }
        if kind == kinds::ENDPOINT_SLICE {
            return [before, after]
                .into_iter()
                .flatten()
                .filter_map(|slice| {
                    let metadata = slice.metadata();
                    let service = metadata.labels.as_ref()?.get(SERVICE_NAME_LABEL)?;
                    Some(ObjectKey::new(metadata.namespace.clone()?, service.clone()))
                })
                .collect();
        }
        let mut keys = backend::affected_services(view, kind, before, after);
        if kind == kinds::NODE && hints::weight(before) != hints::weight(after) {
            let services = view.objects.services.iter();
            let shared = services.filter(|(_, service)| hints::is_proportional(service));
            keys.extend(shared.map(|(key, _)| key.clone()));
        }
        keys
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, seed: u64) -> Plan {
        let mut plan = Plan::default();
        let managed: Vec<EndpointSlice> = view
            .slices_of(key)
            .filter(|slice| {
                let labels = slice.metadata.labels.as_ref();
                labels
                    .and_then(|labels| labels.get(MANAGED_BY_LABEL))
                    .map(String::as_str)
                    == Some(MANAGED_BY)
            })
            .filter(|slice| slice.metadata.deletion_timestamp.is_none())
            .map(|slice| slice.decode())
            .collect();

        let service = view
            .service(key)
            .filter(|service| service.metadata.deletion_timestamp.is_none());
        let Some(service) = service else {
            for slice in &managed {
                plan.push(delete(slice, "the Service was deleted"));
            }
            return plan;
        };
        if backend::selector(service).is_none() {
            for slice in &managed {
                plan.push(delete(slice, "the Service no longer has a selector"));
            }
            return plan;
        }

        let families = backend::ip_families(service);
        for slice in managed
            .iter()
            .filter(|slice| !families.contains(&slice.address_type.as_str()))
        {
            plan.push(delete(
                slice,
                "the Service does not use the EndpointSlice's IP family",
            ));
        }

        let backends = backend::backends(view, service);
        for family in families {
            let existing: Vec<&EndpointSlice> = managed
                .iter()
                .filter(|slice| slice.address_type == family)
                .collect();
            reconcile_family(view, service, family, &backends, existing, seed, &mut plan);
        }
        plan
    }
}

fn delete(slice: &EndpointSlice, reason: &str) -> Intent {
    Intent::new(
        NAME,
        reason,
        Action::Delete {
            kind: kinds::ENDPOINT_SLICE.clone(),
            namespace: slice.metadata.namespace.clone().unwrap_or_default(),
            name: slice.metadata.name.clone().unwrap_or_default(),
            uid: slice.metadata.uid.clone().unwrap_or_default(),
            resource_version: slice.metadata.resource_version.clone(),
            grace_seconds: None,
            propagation: Propagation::Background,
        },
    )
}

fn endpoint_of(
    view: &View,
    service: &Service,
    backend: &Backend<'_>,
    family: &str,
) -> Option<Endpoint> {
    let mut addresses = backend.addresses.iter();
    let address = addresses.find(|address| backend::is_in_family(address, family))?;
    let pod = backend.pod;
    Some(Endpoint {
        addresses: vec![address.to_string()],
        conditions: Some(EndpointConditions {
            ready: Some(backend.ready),
            serving: Some(backend.serving),
            terminating: Some(backend.terminating),
        }),
        hostname: backend::hostname(pod, service),
        node_name: crate::pod::node_of(pod).map(str::to_owned),
        target_ref: Some(ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..ObjectReference::default()
        }),
        zone: backend::zone(view, pod),
        ..Endpoint::default()
    })
}

fn slice_ports(ports: &[Port]) -> Vec<EndpointPort> {
    ports
        .iter()
        .map(|port| EndpointPort {
            name: Some(port.name.clone()),
            protocol: Some(port.protocol.clone()),
            port: Some(port.number),
            app_protocol: port.application_protocol.clone(),
        })
        .collect()
}

fn ports_of(slice: &EndpointSlice) -> Vec<Port> {
    let mut ports: Vec<Port> = slice
        .ports
        .iter()
        .flatten()
        .map(|port| Port {
            name: port.name.clone().unwrap_or_default(),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            number: port.port.unwrap_or(0),
            application_protocol: port.app_protocol.clone(),
        })
        .collect();
    ports.sort();
    ports
}

/// Returns the endpoint's pod UID. Because endpoints are identified by UID, a pod stays in the same slice when its
/// state changes.
fn identity(endpoint: &Endpoint) -> String {
    endpoint
        .target_ref
        .as_ref()
        .and_then(|target| target.uid.clone())
        .unwrap_or_default()
}

fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels: BTreeMap<String, String> = service
        .metadata
        .labels
        .iter()
        .flatten()
        .filter(|(name, _)| *name != SERVICE_NAME_LABEL && *name != MANAGED_BY_LABEL)
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    labels.remove(HEADLESS_LABEL);
    if backend::is_headless(service) {
        labels.insert(HEADLESS_LABEL.to_owned(), String::new());
    }
    let name = service.metadata.name.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME_LABEL.to_owned(), name);
    labels.insert(MANAGED_BY_LABEL.to_owned(), MANAGED_BY.to_owned());
    labels
}

/// Reconciles the slices of one IP family with the Service's backends.
fn reconcile_family(
    view: &View,
    service: &Service,
    family: &'static str,
    backends: &[Backend<'_>],
    existing: Vec<&EndpointSlice>,
    seed: u64,
    plan: &mut Plan,
) {
    // Pods may resolve a named port to different numbers, so there are separate slices for each set of ports.
    let mut desired = DesiredEndpoints::new();
    for backend in backends {
        if let Some(endpoint) = endpoint_of(view, service, backend, family) {
            let mut ports = backend.ports.clone();
            ports.sort();
            desired
                .entry(ports)
                .or_default()
                .insert(identity(&endpoint), endpoint);
        }
    }

    let hints_event = hints::set_hints(view, service, &existing, &mut desired);
    let first = plan.intents.len();
    if desired.is_empty() {
        // Keep one empty placeholder slice to distinguish "no endpoints" from "not reconciled yet".
        let ports = existing
            .first()
            .map(|slice| ports_of(slice))
            .unwrap_or_default();
        desired.insert(ports, BTreeMap::new());
    }

    let labels = labels(service);
    let mut slices: BTreeMap<Vec<Port>, Vec<&EndpointSlice>> = BTreeMap::new();
    for slice in existing {
        let mut ports = ports_of(slice);
        // A placeholder takes the first endpoints in place, so that no client sees it beside their slice.
        if slice.endpoints.as_ref().is_none_or(Vec::is_empty)
            && !desired.contains_key(&ports)
            && let Some(wanted) = desired.keys().next()
        {
            ports.clone_from(wanted);
        }
        slices.entry(ports).or_default().push(slice);
    }

    for (ports, found) in &slices {
        if !desired.contains_key(ports) {
            for slice in found {
                // Delete the obsolete slices after the new slices exist, so that the Service is never without
                // endpoints.
                let reason =
                    "no backend pod of the Service has the ports listed in the EndpointSlice";
                plan.push(delete(slice, reason).in_wave(1));
            }
        }
    }

    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let namespace_terminating = is_namespace_terminating(view, namespace);
    let mut random = mix(seed ^ fnv1a(family.as_bytes()));
    for (ports, mut endpoints) in desired {
        let slices = slices.remove(&ports).unwrap_or_default();
        let mut contents: Vec<(Option<&EndpointSlice>, Vec<Endpoint>)> = slices
            .into_iter()
            .map(|slice| {
                let mut seen = BTreeSet::new();
                let retained = slice
                    .endpoints
                    .iter()
                    .flatten()
                    .filter(|endpoint| seen.insert(identity(endpoint)))
                    .filter_map(|endpoint| endpoints.remove(&identity(endpoint)))
                    .take(MAX_ENDPOINTS_PER_SLICE)
                    .collect();
                (Some(slice), retained)
            })
            .collect();

        let mut unassigned = endpoints.into_values();
        for (_, content) in &mut contents {
            let capacity = MAX_ENDPOINTS_PER_SLICE.saturating_sub(content.len());
            content.extend(unassigned.by_ref().take(capacity));
        }

        loop {
            let content: Vec<Endpoint> =
                unassigned.by_ref().take(MAX_ENDPOINTS_PER_SLICE).collect();
            if content.is_empty() && !contents.is_empty() {
                break;
            }
            contents.push((None, content));
        }

        let filled = contents.iter().any(|(_, content)| !content.is_empty());
        let mut kept_placeholder = false;
        for (slice, content) in contents {
            let Some(slice) = slice else {
                if namespace_terminating {
                    continue;
                }
                let name = loop {
                    let base = service.metadata.name.clone().unwrap_or_default();
                    let name = format!("{base}-{}", name_suffix(random));
                    random = mix(random);
                    let namespace = service.metadata.namespace.clone().unwrap_or_default();
                    let key = ObjectKey::new(namespace, name.clone());
                    if !view.objects.endpoint_slices.contains_key(&key) {
                        break name;
                    }
                };
                plan.push(create(
                    view, service, family, &ports, content, &labels, name,
                ));
                continue;
            };
            if content.is_empty() && (filled || kept_placeholder) {
                plan.push(delete(slice, "the EndpointSlice has no endpoints left").in_wave(1));
                continue;
            }

            kept_placeholder |= content.is_empty();
            let time = trigger_time::of(
                view,
                service,
                slice.endpoints.as_deref().unwrap_or_default(),
                &content,
            );
            update(slice, &ports, content, &labels, time, plan);
        }
    }

    // Attach the Kubernetes Event about topology hints to the first planned EndpointSlice write only, so that the Event
    // is emitted once.
    if let Some(intent) = plan.intents.get_mut(first) {
        intent.event = hints_event;
    }
}

fn create(
    view: &View,
    service: &Service,
    family: &str,
    ports: &[Port],
    endpoints: Vec<Endpoint>,
    labels: &BTreeMap<String, String>,
    name: String,
) -> Intent {
    let owner = &service.metadata;
    let base = owner.name.clone().unwrap_or_default();
    let time = trigger_time::of(view, service, &[], &endpoints);
    let mut slice = EndpointSlice {
        address_type: family.to_owned(),
        endpoints: Some(endpoints),
        metadata: ObjectMeta {
            name: Some(name),
            generate_name: Some(format!("{base}-")),
            namespace: owner.namespace.clone(),
            labels: Some(labels.clone()),
            owner_references: Some(vec![ownership::controller_reference(kinds::SERVICE, owner)]),
            ..ObjectMeta::default()
        },
        ports: Some(slice_ports(ports)),
    };
    trigger_time::annotate(&mut slice, time);
    Intent::new(
        NAME,
        format!("Service {base} has endpoints that are not in any EndpointSlice"),
        Action::Create {
            kind: kinds::ENDPOINT_SLICE.clone(),
            namespace: owner.namespace.clone().unwrap_or_default(),
            object: object_value(&slice),
        },
    )
}

fn update(
    slice: &EndpointSlice,
    ports: &[Port],
    endpoints: Vec<Endpoint>,
    labels: &BTreeMap<String, String>,
    time: Option<jiff::Timestamp>,
    plan: &mut Plan,
) {
    let same = slice.endpoints.as_deref().unwrap_or_default() == endpoints.as_slice()
        && slice.metadata.labels.as_ref() == Some(labels);
    if same {
        return;
    }
    let mut updated = EndpointSlice::clone(slice);
    updated.endpoints = Some(endpoints);
    updated.ports = Some(slice_ports(ports));
    updated.metadata.labels = Some(labels.clone());
    trigger_time::annotate(&mut updated, time);
    plan.push(Intent::new(
        NAME,
        "the Service's backend pods changed",
        Action::Update {
            kind: kinds::ENDPOINT_SLICE.clone(),
            object: object_value(&updated),
        },
    ));
}
