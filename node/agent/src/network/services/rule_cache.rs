//! Cache of derived Service rules, so that a change to one Service among thousands recomputes only that Service's
//! rules.

use super::derive::rules_of;
use super::{Key, NodeTopology, ServiceRecords};
use std::collections::BTreeMap;
use std::sync::Arc;
use trireme_network::{Address, ServiceRule};
use trireme_network_feed::Slices;
use trireme_network_feed::service::Service;

/// The rules of all Services in one IP family.
#[derive(Debug)]
pub struct RuleCache<A> {
    /// The node's zone, which affects topology-aware endpoint selection.
    zone: Option<String>,
    services: BTreeMap<Key, CacheEntry<A>>,
}

/// A Service's rules and the objects that they were derived from.
#[derive(Debug)]
struct CacheEntry<A> {
    service: Arc<Service>,
    slices: Arc<Slices>,
    rules: Vec<Arc<ServiceRule<A>>>,
}

impl<A> Default for RuleCache<A> {
    fn default() -> RuleCache<A> {
        RuleCache {
            zone: None,
            services: BTreeMap::new(),
        }
    }
}

impl<A> CacheEntry<A> {
    /// Returns true if the Service and its EndpointSlices are unchanged. Comparing pointers is sufficient, because an
    /// update replaces the `Arc` instead of modifying the object in place.
    fn is_current(&self, service: &Arc<Service>, slices: &Slices) -> bool {
        let mut pairs = self.slices.values().zip(slices.values());
        Arc::ptr_eq(&self.service, service)
            && self.slices.len() == slices.len()
            && pairs.all(|(one, other)| Arc::ptr_eq(one, other))
    }
}

impl<A: Address> RuleCache<A> {
    pub fn rules(
        &mut self,
        current: &ServiceRecords,
        topology: NodeTopology<'_>,
    ) -> Vec<Arc<ServiceRule<A>>> {
        if self.zone.as_deref() != topology.zone {
            self.zone = topology.zone.map(str::to_owned);
            self.services.clear();
        }
        self.services
            .retain(|key, _| current.services.contains_key(key));

        let mut rules = Vec::new();
        let none = Arc::default();
        for (key, service) in &current.services {
            let slices = current.slices.get(key).unwrap_or(&none);
            if let Some(entry) = self.services.get(key)
                && entry.is_current(service, slices)
            {
                rules.extend_from_slice(&entry.rules);
                continue;
            }
            let entry = CacheEntry {
                service: service.clone(),
                slices: slices.clone(),
                rules: rules_of(current, key, service, topology)
                    .into_iter()
                    .map(Arc::new)
                    .collect(),
            };
            rules.extend_from_slice(&entry.rules);
            self.services.insert(key.clone(), entry);
        }
        rules
    }
}
