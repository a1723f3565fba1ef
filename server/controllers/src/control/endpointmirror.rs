//! EndpointSlice mirroring controller: mirrors the user-managed Endpoints of a Service without a selector into
//! EndpointSlices, because Service forwarding rules and DNS read only EndpointSlices.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::{Controller, backend, is_namespace_terminating, ownership};
use crate::encoding::object_value;
use crate::view::{Object, SERVICE_NAME_LABEL, View};

const NAME: &str = "endpointslicemirroring-controller";
const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGED_BY: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";

/// Maximum number of addresses mirrored per subset, as in Kubernetes.
const MAX_ADDRESSES: usize = 1000;

pub(crate) struct EndpointSliceMirroringController;

impl Controller for EndpointSliceMirroringController {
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
        if kind == kinds::SERVICE || kind == kinds::ENDPOINTS {
            return before.or(after).map(Object::key).into_iter().collect();
        }
        if kind != kinds::ENDPOINT_SLICE {
            return Vec::new();
        }
        let service = |object: &Object| {
            let metadata = object.metadata();
            let labels = metadata.labels.as_ref()?;
            (labels.get(MANAGED_BY_LABEL)? == MANAGED_BY).then_some(())?;
            Some(ObjectKey::new(
                metadata.namespace.clone()?,
                labels.get(SERVICE_NAME_LABEL)?,
            ))
        };
        [before, after]
            .into_iter()
            .flatten()
            .filter_map(service)
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let mut existing: BTreeMap<String, EndpointSlice> = view
            .slices_of(key)
            .filter(|slice| {
                let labels = slice.metadata.labels.as_ref();
                labels
                    .and_then(|labels| labels.get(MANAGED_BY_LABEL))
                    .map(String::as_str)
                    == Some(MANAGED_BY)
            })
            .map(|slice| {
                (
                    slice.metadata.name.clone().unwrap_or_default(),
                    slice.decode(),
                )
            })
            .collect();
        for desired in desired_slices(view, key) {
            let name = desired.metadata.name.clone().unwrap_or_default();
            match existing.remove(&name) {
                None if is_namespace_terminating(view, &key.namespace) => {}
                None => plan.push(Intent::new(
                    NAME,
                    format!("user-managed Endpoints {} are not mirrored yet", key.name),
                    Action::Create {
                        kind: kinds::ENDPOINT_SLICE.clone(),
                        namespace: key.namespace.clone(),
                        object: object_value(&desired),
                    },
                )),
                Some(current) => {
                    let same = current.endpoints.as_deref().unwrap_or_default()
                        == desired.endpoints.as_deref().unwrap_or_default()
                        && current.ports.as_deref().unwrap_or_default()
                            == desired.ports.as_deref().unwrap_or_default()
                        && current.metadata.labels == desired.metadata.labels;
                    if same || current.metadata.deletion_timestamp.is_some() {
                        continue;
                    }
                    let mut updated = current;
                    updated.endpoints = desired.endpoints;
                    updated.ports = desired.ports;
                    updated.metadata.labels = desired.metadata.labels;
                    plan.push(Intent::new(
                        NAME,
                        "the mirrored Endpoints changed",
                        Action::Update {
                            kind: kinds::ENDPOINT_SLICE.clone(),
                            object: object_value(&updated),
                        },
                    ));
                }
            }
        }

        for (name, slice) in existing {
            if slice.metadata.deletion_timestamp.is_some() {
                continue;
            }
            plan.push(Intent::new(
                NAME,
                "the mirrored EndpointSlice is no longer needed for any Endpoints addresses",
                Action::Delete {
                    kind: kinds::ENDPOINT_SLICE.clone(),
                    namespace: key.namespace.clone(),
                    name,
                    uid: slice.metadata.uid.clone().unwrap_or_default(),
                    resource_version: slice.metadata.resource_version.clone(),
                    grace_seconds: None,
                    propagation: Propagation::Background,
                },
            ));
        }
        plan
    }
}

/// Returns the EndpointSlices that mirror an Endpoints object: one per subset and IP family.
fn desired_slices(view: &View, key: &ObjectKey) -> Vec<EndpointSlice> {
    let not_terminating = |metadata: &ObjectMeta| metadata.deletion_timestamp.is_none();
    let list = view
        .objects
        .endpoints
        .get(key)
        .filter(|list| not_terminating(&list.metadata));
    let Some(list) = list else {
        return Vec::new();
    };
    let service = view
        .service(key)
        .filter(|service| not_terminating(&service.metadata));
    let Some(service) = service else {
        return Vec::new();
    };

    let external = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
    let skipped = list
        .metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(SKIP_LABEL))
        .is_some_and(|skip| skip == "true");
    if skipped || external == Some("ExternalName") || backend::selector(service).is_some() {
        return Vec::new();
    }

    let Some(list) = &list.decode() else {
        return Vec::new();
    };
    let mut slices = Vec::new();
    for (index, subset) in list.subsets.iter().flatten().enumerate() {
        for (family, is_ipv4) in [("IPv4", true), ("IPv6", false)] {
            let endpoints = endpoints_of(subset, is_ipv4);
            if !endpoints.is_empty() {
                slices.push(slice(list, index, family, subset, endpoints));
            }
        }
    }
    slices
}

fn endpoints_of(subset: &EndpointSubset, is_ipv4: bool) -> Vec<Endpoint> {
    let ready = subset
        .addresses
        .iter()
        .flatten()
        .map(|address| (address, true));
    let unready = subset
        .not_ready_addresses
        .iter()
        .flatten()
        .map(|address| (address, false));
    ready
        .chain(unready)
        .filter(|(address, _)| {
            let address: Result<IpAddr, _> = address.ip.parse();
            address.is_ok_and(|address| address.is_ipv4() == is_ipv4)
        })
        .take(MAX_ADDRESSES)
        .map(|(address, ready)| endpoint(address, ready))
        .collect()
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            ..EndpointConditions::default()
        }),
        hostname: address
            .hostname
            .clone()
            .filter(|hostname| !hostname.is_empty()),
        node_name: address.node_name.clone().filter(|name| !name.is_empty()),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn slice(
    list: &Endpoints,
    index: usize,
    family: &str,
    subset: &EndpointSubset,
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    let owner = &list.metadata;
    let name = owner.name.clone().unwrap_or_default();
    let mut labels = owner.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME_LABEL.to_owned(), name.clone());
    labels.insert(MANAGED_BY_LABEL.to_owned(), MANAGED_BY.to_owned());

    let ports = subset.ports.iter().flatten().map(|port| EndpointPort {
        name: Some(port.name.clone().unwrap_or_default()),
        port: Some(port.port),
        protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
        app_protocol: super::backend::valid_app_protocol(port.app_protocol.as_ref()),
    });
    EndpointSlice {
        address_type: family.to_owned(),
        endpoints: Some(endpoints),
        metadata: ObjectMeta {
            // A mirrored EndpointSlice is named after its Endpoints object, subset index and IP family, so the
            // controller can find an existing slice by name alone.
            name: Some(format!("{name}-mirror-{index}-{}", family.to_lowercase())),
            namespace: owner.namespace.clone(),
            labels: Some(labels),
            owner_references: Some(vec![ownership::controller_reference(
                kinds::ENDPOINTS,
                owner,
            )]),
            ..ObjectMeta::default()
        },
        ports: Some(ports.collect()),
    }
}
