//! All services by host, by what they come from, and by what they select.

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_controllers::ObjectKey;

use crate::service::{Origin, Service, Visibility};

/// See the module's page.
#[derive(Debug, Default)]
pub struct Registry {
    by_source: BTreeMap<(Origin, ObjectKey), Vec<Arc<Service>>>,
    /// For each host, the one that counts first: Kubernetes' before entries, then the oldest.
    by_host: BTreeMap<String, Vec<Arc<Service>>>,
    /// Services that select pods or WorkloadEntries.
    selecting: SelectorIndex,
    /// Of those, ServiceEntries.
    entries_selecting: SelectorIndex,
    /// For services without an `exportTo`.
    default_export_to: Vec<String>,
}

/// Services with a selector by namespace and the first label that they ask for, so that what selects a pod is found
/// by the pod's labels, and not by a look at every service beside it.
#[derive(Debug, Default)]
struct SelectorIndex(BTreeMap<String, BTreeMap<(String, String), Vec<Arc<Service>>>>);

impl SelectorIndex {
    /// One that selects nothing is left out.
    fn insert(&mut self, service: &Arc<Service>) {
        let Some((name, value)) = service.selector.first_key_value() else {
            return;
        };
        let in_namespace = self.0.entry(service.namespace.clone()).or_default();
        let candidates = in_namespace.entry((name.clone(), value.clone()));
        candidates.or_default().push(service.clone());
    }

    fn remove(&mut self, service: &Arc<Service>) {
        let (Some((name, value)), Some(in_namespace)) = (
            service.selector.first_key_value(),
            self.0.get_mut(&service.namespace),
        ) else {
            return;
        };
        remove(in_namespace, &(name.clone(), value.clone()), service);
        if in_namespace.is_empty() {
            self.0.remove(&service.namespace);
        }
    }

    /// Those that fit the labels, the one that counts first before the others.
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
    /// Puts the services of one object in the place of those it had; whether that makes a difference.
    pub fn replace(&mut self, origin: Origin, key: &ObjectKey, mut services: Vec<Service>) -> bool {
        for service in services.iter_mut().filter(|it| !it.has_export_to) {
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
            self.selecting.remove(&old);
            self.entries_selecting.remove(&old);
        }
        let services: Vec<Arc<Service>> = services.into_iter().map(Arc::new).collect();
        for service in &services {
            let same_host = self.by_host.entry(service.host.clone()).or_default();
            let index = same_host.partition_point(|other| rank(other) <= rank(service));
            same_host.insert(index, service.clone());
            self.selecting.insert(service);
            if origin == Origin::ServiceEntry {
                self.entries_selecting.insert(service);
            }
        }
        if !services.is_empty() {
            self.by_source.insert(slot, services);
        }
        true
    }

    /// Says where services are seen that do not say so themselves.
    pub fn set_default_export_to(&mut self, to: &[String]) {
        if self.default_export_to != to {
            self.default_export_to = to.to_vec();
            for ((origin, key), services) in self.by_source.clone() {
                self.replace(
                    origin,
                    &key,
                    services.iter().map(|it| Service::clone(it)).collect(),
                );
            }
        }
    }

    /// Every host and the services of that name, by host.
    pub fn all(&self) -> impl Iterator<Item = (&String, &Vec<Arc<Service>>)> {
        self.by_host.iter()
    }

    pub fn for_host(&self, host: &str) -> &[Arc<Service>] {
        self.by_host.get(host).map_or(&[], Vec::as_slice)
    }

    /// The service of that name that a namespace sees.
    pub fn visible(&self, host: &str, namespace: &str) -> Option<&Arc<Service>> {
        self.visible_if(host, namespace, |_| true)
    }

    /// Like [`Registry::visible`], among the services for which `is_permitted` holds.
    pub fn visible_if(
        &self,
        host: &str,
        namespace: &str,
        is_permitted: impl Fn(&Service) -> bool,
    ) -> Option<&Arc<Service>> {
        pick_visible(self.for_host(host), namespace, &is_permitted)
    }

    /// All that a namespace sees and for which `is_permitted` holds, by host.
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

    /// Services of a namespace whose selector fits the labels.
    pub fn selecting(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<&Arc<Service>> {
        self.selecting.matching(namespace, labels)
    }

    /// ServiceEntries of a namespace whose selector fits the labels.
    pub fn entries_selecting(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<&Arc<Service>> {
        self.entries_selecting.matching(namespace, labels)
    }
}

/// Of the services of one host, the one that a namespace sees: its own before others.
fn pick_visible<'a>(
    services: &'a [Arc<Service>],
    namespace: &str,
    is_permitted: &impl Fn(&Service) -> bool,
) -> Option<&'a Arc<Service>> {
    let is_visible = |it: &&Arc<Service>| it.visibility.includes(namespace) && is_permitted(it);
    let own = services.iter().filter(|it| it.namespace == namespace);
    own.clone()
        .find(is_visible)
        .or_else(|| services.iter().find(is_visible))
}

/// Whether every label that is asked for is there. An empty selector selects everything.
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
