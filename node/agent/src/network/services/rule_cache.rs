//! Cache of derived Service rules, so that a change to one Service among thousands recomputes only that Service's
//! rules.

use super::derive::rules_of;
use super::{Key, NodeTopology, ServiceRecords};
use std::sync::Arc;
use trireme_network::{Address, ServiceRule};

/// The rules of one Service.
type Rules<A> = Box<[Arc<ServiceRule<A>>]>;

/// The rules of all Services in one IP family.
#[derive(Debug)]
pub struct RuleCache<A> {
    /// The node's zone, which affects topology-aware endpoint selection.
    zone: Option<String>,
    /// The snapshot that the rules were derived from.
    records: ServiceRecords,
    /// The rules of each Service in `records`, in the same order.
    rules: Vec<Rules<A>>,
}

impl<A> Default for RuleCache<A> {
    fn default() -> RuleCache<A> {
        RuleCache {
            zone: None,
            records: ServiceRecords::default(),
            rules: Vec::new(),
        }
    }
}

impl<A: Address> RuleCache<A> {
    pub fn rules(
        &mut self,
        current: &ServiceRecords,
        topology: NodeTopology<'_>,
    ) -> Vec<Arc<ServiceRule<A>>> {
        if self.zone.as_deref() != topology.zone {
            *self = RuleCache {
                zone: topology.zone.map(str::to_owned),
                ..RuleCache::default()
            };
        }

        let previous = std::mem::replace(&mut self.records, current.clone());
        let previous_rules = std::mem::take(&mut self.rules);
        let mut cached = previous.services.iter().zip(previous_rules).peekable();

        for (key, service) in &current.services {
            // Both snapshots are sorted by key, so the Services before this one have been deleted.
            while cached.next_if(|((old_key, _), _)| *old_key < key).is_some() {}

            // Comparing pointers is sufficient, because an update replaces the `Arc` instead of modifying the object.
            let unchanged = cached.next_if(|((_, old_service), _)| {
                Arc::ptr_eq(old_service, service) && has_same_slices(&previous, current, key)
            });
            self.rules.push(match unchanged {
                Some((_, rules)) => rules,
                None => {
                    let derived = rules_of(current, key, service, topology);
                    derived.into_iter().map(Arc::new).collect()
                }
            });
        }
        self.rules.iter().flatten().cloned().collect()
    }
}

/// Returns true if two snapshots share the EndpointSlices of a Service.
fn has_same_slices(one: &ServiceRecords, other: &ServiceRecords, key: &Key) -> bool {
    one.slices.get(key).map(Arc::as_ptr) == other.slices.get(key).map(Arc::as_ptr)
}
