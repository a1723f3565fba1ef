//! The rules of all services, as they were derived last: where one changes among thousands, its alone are derived anew.

use super::derive::rules_of;
use super::{Key, Place, Services};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use std::collections::BTreeMap;
use std::sync::Arc;
use trireme_network::{Address, ServiceRule};

pub(super) type Slices = BTreeMap<String, Arc<EndpointSlice>>;

#[derive(Debug)]
pub(super) struct Memory<A> {
    /// The node's, which decides who is near.
    zone: Option<String>,
    services: BTreeMap<Key, Known<A>>,
}

/// What a service's rules came of, and they.
#[derive(Debug)]
struct Known<A> {
    service: Arc<Service>,
    slices: Arc<Slices>,
    rules: Vec<Arc<ServiceRule<A>>>,
}

impl<A> Default for Memory<A> {
    fn default() -> Memory<A> {
        Memory {
            zone: None,
            services: BTreeMap::new(),
        }
    }
}

impl<A> Known<A> {
    /// What is changed is another object.
    fn is_of(&self, service: &Arc<Service>, slices: &Slices) -> bool {
        let mut pairs = self.slices.values().zip(slices.values());
        Arc::ptr_eq(&self.service, service)
            && self.slices.len() == slices.len()
            && pairs.all(|(one, other)| Arc::ptr_eq(one, other))
    }
}

impl<A: Address> Memory<A> {
    pub fn rules(&mut self, now: &Services, place: Place<'_>) -> Vec<Arc<ServiceRule<A>>> {
        if self.zone.as_deref() != place.zone {
            self.zone = place.zone.map(str::to_owned);
            self.services.clear();
        }
        self.services
            .retain(|key, _| now.services.contains_key(key));
        let (mut rules, none) = (Vec::new(), Arc::default());
        for (key, service) in &now.services {
            let slices = now.slices.get(key).unwrap_or(&none);
            if let Some(known) = self.services.get(key)
                && known.is_of(service, slices)
            {
                rules.extend_from_slice(&known.rules);
                continue;
            }
            let known = Known {
                service: service.clone(),
                slices: slices.clone(),
                rules: rules_of(now, key, service, place)
                    .into_iter()
                    .map(Arc::new)
                    .collect(),
            };
            rules.extend_from_slice(&known.rules);
            self.services.insert(key.clone(), known);
        }
        rules
    }
}
