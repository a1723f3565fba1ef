//! Resolves the endpoints of a service from EndpointSlices, ServiceEntries and WorkloadEntries.

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_model::istio::WorkloadEntrySpec;
use trireme_proxy_xds::metadata;
use trireme_reconcile::ObjectKey;

use crate::locality::{LOCALITY_LABEL, Locality};
use crate::mtls;
use crate::service::{Origin, Port, Resolution, Service, TargetPort};
use crate::view::{Pod, View, canonical, selects};
use crate::workload::CLUSTER_ID;

/// One endpoint of a service port.
#[derive(Debug, Clone, PartialEq)]
pub struct Endpoint {
    /// An IP address, or a hostname if the service uses DNS resolution.
    pub address: String,
    pub port: u32,
    pub labels: Arc<BTreeMap<String, String>>,
    pub locality: Locality,
    pub weight: u32,
    pub workload: metadata::Workload,
    pub node: String,
    /// The endpoint's SPIFFE identity, if it accepts mTLS.
    pub identity: Option<String>,
}

fn identity_of(view: &View, pod: &Pod, port: u32) -> Option<String> {
    mtls::accepts_mtls(view, pod, port)
        .then(|| mtls::identity(view, &pod.key.namespace, &pod.service_account))
}

/// Returns the endpoints that accept new connections, in a deterministic order. The cost depends only on the size of
/// this service.
pub fn endpoints(view: &View, service: &Service, port: &Port) -> Vec<Endpoint> {
    let mut found = match service.origin {
        Origin::Kubernetes => slice_endpoints(view, service, port),
        Origin::ServiceEntry => service_entry_endpoints(view, service, port),
    };
    if !service.selector.is_empty() {
        add_workload_entries(view, service, port, &mut found);
    }
    found.sort_by(|one, other| {
        let rank = |endpoint: &Endpoint| {
            (
                endpoint.locality.clone(),
                endpoint.address.clone(),
                endpoint.port,
            )
        };
        rank(one).cmp(&rank(other))
    });
    found.dedup_by(|one, other| one.address == other.address && one.port == other.port);
    found
}

fn slice_endpoints(view: &View, service: &Service, port: &Port) -> Vec<Endpoint> {
    let mut found = Vec::new();
    // A dual-stack pod counts as one endpoint, with its address in the Service's primary IP family. A headless Service
    // includes both families, because its clients may connect to either address.
    let count = if service.is_headless() {
        service.families.len()
    } else {
        1
    };

    let is_used = |family| {
        service
            .families
            .iter()
            .take(count)
            .any(|used| *used == family)
    };
    for slice in view
        .slices_of(&service.source)
        .filter(|slice| is_used(slice.family))
    {
        let mut ports = slice.ports.iter();
        let Some((_, number)) = ports.find(|(name, _)| *name == port.name) else {
            continue;
        };
        for endpoint in &slice.endpoints {
            if !endpoint.ready && !service.publish_not_ready {
                continue;
            }
            let pod = endpoint.pod.as_ref().and_then(|key| view.pods.get(key));
            if endpoint.pod.is_some() && pod.is_none() && view.issues_identities() {
                // The pod has been deleted, but the EndpointSlice still lists it. Skip the endpoint: the pod's identity
                // is no longer known, so clients would connect in plaintext.
                continue;
            }
            let on_node = || view.localities.get(&endpoint.node).cloned();
            let zone = || Locality {
                zone: endpoint.zone.clone(),
                ..Locality::default()
            };
            let locality = pod
                .and_then(|pod| pod.locality_from_label())
                .or_else(|| on_node().filter(|locality| !locality.is_unknown()))
                .unwrap_or_else(zone);
            found.push(Endpoint {
                address: endpoint.address.clone(),
                port: *number,
                labels: pod.map(|pod| pod.labels.clone()).unwrap_or_default(),
                locality,
                weight: 1,
                workload: workload_of(
                    pod.map_or("", |pod| &pod.workload),
                    &service.namespace,
                    pod.map(|pod| &*pod.labels),
                ),
                node: endpoint.node.clone(),
                identity: pod.and_then(|pod| identity_of(view, pod, *number)),
            });
        }
    }
    found
}

fn service_entry_endpoints(view: &View, service: &Service, port: &Port) -> Vec<Endpoint> {
    let target = match port.target {
        TargetPort::Number(number) => number,
        TargetPort::Name(_) => port.number,
    };
    let mut found: Vec<Endpoint> = service
        .endpoints
        .iter()
        .filter_map(|entry| from_workload_entry(entry, service, port, target, &service.name))
        .collect();
    let uses_dns = matches!(
        service.resolution,
        Resolution::Dns | Resolution::DnsRoundRobin
    );
    if uses_dns && found.is_empty() && service.selector.is_empty() {
        // A wildcard host cannot be resolved through DNS.
        if crate::host::is_wildcard(&service.host) {
            return found;
        }
        found.push(Endpoint {
            address: service.host.clone(),
            port: target,
            labels: Arc::default(),
            locality: Locality::default(),
            weight: 1,
            workload: workload_of("", &service.namespace, None),
            node: String::new(),
            identity: None,
        });
    }

    if !service.selector.is_empty() {
        let from = ObjectKey::new(service.namespace.clone(), String::new());
        let in_namespace = view.pods.range(from..);
        let in_namespace = in_namespace.take_while(|(key, _)| key.namespace == service.namespace);
        let pods = in_namespace.map(|(_, pod)| pod);
        for pod in
            pods.filter(|pod| pod.live && pod.ready && selects(&service.selector, &pod.labels))
        {
            found.push(Endpoint {
                address: pod.address.clone(),
                port: target,
                labels: pod.labels.clone(),
                locality: locality_of(view, pod),
                weight: 1,
                workload: workload_of(&pod.workload, &pod.key.namespace, Some(&*pod.labels)),
                node: pod.node.clone(),
                identity: identity_of(view, pod, target),
            });
        }
    }
    found
}

fn add_workload_entries(view: &View, service: &Service, port: &Port, found: &mut Vec<Endpoint>) {
    let from = ObjectKey::new(service.namespace.clone(), String::new());
    let in_namespace = view.workload_entries.range(from..);
    for (key, entry) in in_namespace.take_while(|(key, _)| key.namespace == service.namespace) {
        if !selects(&service.selector, &entry.spec.labels) {
            continue;
        }
        let target = match &port.target {
            TargetPort::Number(number) => *number,
            TargetPort::Name(name) => *entry.spec.ports.get(name).unwrap_or(&port.number),
        };
        found.extend(from_workload_entry(
            &entry.spec,
            service,
            port,
            target,
            &key.name,
        ));
    }
}

fn from_workload_entry(
    entry: &WorkloadEntrySpec,
    service: &Service,
    port: &Port,
    target: u32,
    name: &str,
) -> Option<Endpoint> {
    if entry.address.is_empty() {
        return None;
    }
    let label = entry
        .labels
        .get(LOCALITY_LABEL)
        .map(|label| label.replace('.', "/"));
    let locality = match entry.locality.is_empty() {
        true => label.unwrap_or_default(),
        false => entry.locality.clone(),
    };
    Some(Endpoint {
        address: entry.address.clone(),
        port: *entry.ports.get(&port.name).unwrap_or(&target),
        labels: Arc::new(entry.labels.clone()),
        locality: Locality::parse(&locality),
        weight: entry.weight.max(1),
        workload: workload_of(name, &service.namespace, Some(&entry.labels)),
        node: String::new(),
        identity: None,
    })
}

/// Returns a pod's locality: from its own label, or else from its node.
pub fn locality_of(view: &View, pod: &Pod) -> Locality {
    pod.locality_from_label()
        .or_else(|| view.localities.get(&pod.node).cloned())
        .unwrap_or_default()
}

fn workload_of(
    name: &str,
    namespace: &str,
    labels: Option<&BTreeMap<String, String>>,
) -> metadata::Workload {
    let (canonical_name, canonical_revision) = match labels {
        Some(labels) => canonical(labels, name),
        None => (name.to_owned(), String::new()),
    };
    metadata::Workload {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        canonical_name,
        canonical_revision,
        cluster: CLUSTER_ID.to_owned(),
    }
}

/// Returns true if auto mTLS is enabled and every endpoint of a service accepts mTLS.
pub fn all_accept_mtls(view: &View, service: &Service, port: &Port) -> bool {
    let found = endpoints(view, service, port);
    !found.is_empty()
        && view.mesh.enable_auto_mtls != Some(false)
        && found.iter().all(|endpoint| endpoint.identity.is_some())
}
