//! The service registry: all services, indexed by host, source object and selector.

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_reconcile::ObjectKey;

use crate::service::{Origin, Service, Visibility};

/// All services of the mesh, indexed by host, source object and selector.
#[derive(Debug, Default)]
pub struct Registry {
    by_source: BTreeMap<(Origin, ObjectKey), Vec<Arc<Service>>>,
    /// The services for each host in order of precedence: Kubernetes Services before ServiceEntries, then oldest first.
    by_host: BTreeMap<String, Vec<Arc<Service>>>,
    /// An index for finding the services whose selector matches the labels of a pod or WorkloadEntry.
    services_selecting: SelectorIndex,
    /// Like `services_selecting`, but only for the services that ServiceEntries define. It finds those whose workload
    /// selector matches the labels of a pod or WorkloadEntry.
    entries_selecting: SelectorIndex,
    /// The `exportTo` list from MeshConfig that applies to services that do not specify their own.
    default_export_to: Vec<String>,
}

/// Index of services by namespace and by the first label of their selector. Given a pod's labels, the index finds the
/// services that select the pod without scanning the whole namespace.
#[derive(Debug, Default)]
struct SelectorIndex(BTreeMap<String, BTreeMap<(String, String), Vec<Arc<Service>>>>);

impl SelectorIndex {
    /// Adds a service to the index, unless its selector is empty.
    fn insert(&mut self, service: &Arc<Service>) {
        let Some((name, value)) = service.selector.first_key_value() else {
            return;
        };
        let in_namespace = self.0.entry(service.namespace.clone()).or_default();
        let candidates = in_namespace.entry((name.clone(), value.clone()));
        candidates.or_default().push(service.clone());
    }

    fn remove(&mut self, service: &Arc<Service>) {
        let Some((name, value)) = service.selector.first_key_value() else {
            return;
        };
        let Some(in_namespace) = self.0.get_mut(&service.namespace) else {
            return;
        };
        remove(in_namespace, &(name.clone(), value.clone()), service);
        if in_namespace.is_empty() {
            self.0.remove(&service.namespace);
        }
    }

    /// Returns the services in `namespace` whose selector matches `labels`. Kubernetes Services come before
    /// ServiceEntries, and older objects come before newer ones.
    fn matching(&self, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<&Arc<Service>> {
        let Some(in_namespace) = self.0.get(namespace) else {
            return Vec::new();
        };
        let candidates = labels
            .iter()
            .filter_map(|(name, value)| in_namespace.get(&(name.clone(), value.clone())));
        let mut found: Vec<&Arc<Service>> = candidates
            .flatten()
            .filter(|service| selects(&service.selector, labels))
            .collect();
        found.sort_by(|one, other| rank(one).cmp(&rank(other)));
        found
    }
}

fn rank(service: &Service) -> impl Ord + '_ {
    (service.origin, service.created, &service.source)
}

impl Registry {
    /// Replaces the registry's services for one Kubernetes Service or ServiceEntry (`origin` and `key`) with
    /// `services`. Returns true if they changed.
    pub fn replace(&mut self, origin: Origin, key: &ObjectKey, mut services: Vec<Service>) -> bool {
        for service in services.iter_mut().filter(|service| !service.has_export_to) {
            service.visibility = Visibility::read(
                self.default_export_to.iter().map(String::as_str),
                &service.namespace,
            );
        }

        let slot = (origin, key.clone());
        let before = self.by_source.get(&slot);
        let same = before.map_or(services.is_empty(), |before| {
            before.len() == services.len()
                && before
                    .iter()
                    .zip(&services)
                    .all(|(one, other)| **one == *other)
        });
        if same {
            return false;
        }

        for old in self.by_source.remove(&slot).unwrap_or_default() {
            remove(&mut self.by_host, &old.host, &old);
            self.services_selecting.remove(&old);
            self.entries_selecting.remove(&old);
        }

        let services: Vec<Arc<Service>> = services.into_iter().map(Arc::new).collect();
        for service in &services {
            let same_host = self.by_host.entry(service.host.clone()).or_default();
            let index = same_host.partition_point(|other| rank(other) <= rank(service));
            same_host.insert(index, service.clone());
            self.services_selecting.insert(service);
            if origin == Origin::ServiceEntry {
                self.entries_selecting.insert(service);
            }
        }

        if !services.is_empty() {
            self.by_source.insert(slot, services);
        }
        true
    }

    /// Sets the default visibility for services that do not specify `exportTo`.
    pub fn set_default_export_to(&mut self, to: &[String]) {
        if self.default_export_to != to {
            self.default_export_to = to.to_vec();
            for ((origin, key), services) in self.by_source.clone() {
                self.replace(
                    origin,
                    &key,
                    services
                        .iter()
                        .map(|service| Service::clone(service))
                        .collect(),
                );
            }
        }
    }

    /// Returns every host with its services, sorted by host.
    pub fn all(&self) -> impl Iterator<Item = (&String, &Vec<Arc<Service>>)> {
        self.by_host.iter()
    }

    pub fn for_host(&self, host: &str) -> &[Arc<Service>] {
        self.by_host.get(host).map_or(&[], Vec::as_slice)
    }

    /// Returns the service for `host` that is exported to `namespace`. If several services have that host, one that is
    /// defined in `namespace` is preferred.
    pub fn visible(&self, host: &str, namespace: &str) -> Option<&Arc<Service>> {
        self.visible_if(host, namespace, |_| true)
    }

    /// Like [`Registry::visible`], but considers only services for which `is_permitted` returns true.
    pub fn visible_if(
        &self,
        host: &str,
        namespace: &str,
        is_permitted: impl Fn(&Service) -> bool,
    ) -> Option<&Arc<Service>> {
        pick_visible(self.for_host(host), namespace, &is_permitted)
    }

    /// Returns all services that are visible in a namespace and for which `is_permitted` returns true, sorted by host.
    pub fn all_visible<'a>(
        &'a self,
        namespace: &'a str,
        is_permitted: impl Fn(&Service) -> bool + 'a,
    ) -> impl Iterator<Item = (&'a String, &'a Arc<Service>)> {
        let hosts = self.by_host.iter();
        hosts.filter_map(move |(host, services)| {
            Some((host, pick_visible(services, namespace, &is_permitted)?))
        })
    }

    pub fn for_source(&self, origin: Origin, key: &ObjectKey) -> &[Arc<Service>] {
        self.by_source
            .get(&(origin, key.clone()))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns the services in a namespace whose selector matches the labels.
    pub fn services_selecting(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<&Arc<Service>> {
        self.services_selecting.matching(namespace, labels)
    }

    /// Returns the ServiceEntries in a namespace whose selector matches the labels.
    pub fn entries_selecting(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<&Arc<Service>> {
        self.entries_selecting.matching(namespace, labels)
    }
}

/// Given services that share a host, selects one that is visible in the namespace. A service defined in that namespace
/// is preferred.
fn pick_visible<'a>(
    services: &'a [Arc<Service>],
    namespace: &str,
    is_permitted: &impl Fn(&Service) -> bool,
) -> Option<&'a Arc<Service>> {
    let is_visible =
        |service: &&Arc<Service>| service.visibility.includes(namespace) && is_permitted(service);
    let local = services
        .iter()
        .filter(|service| service.namespace == namespace);
    local
        .clone()
        .find(is_visible)
        .or_else(|| services.iter().find(is_visible))
}

/// Returns true if `labels` contains every label of the selector. An empty selector matches everything.
pub fn selects(selector: &BTreeMap<String, String>, labels: &BTreeMap<String, String>) -> bool {
    selector
        .iter()
        .all(|(name, value)| labels.get(name) == Some(value))
}

fn remove<K: Ord>(index: &mut BTreeMap<K, Vec<Arc<Service>>>, slot: &K, service: &Arc<Service>) {
    if let Some(services) = index.get_mut(slot) {
        services.retain(|other| !Arc::ptr_eq(other, service));
        if services.is_empty() {
            index.remove(slot);
        }
    }
}
