//! Incremental updates of the desired state. If only a few out of thousands of Service rules change, only the map
//! elements of the changed rules are recomputed.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::desired::{Desired, Key, Value, members, reserved_frontends, source_filters};
use super::{Protocol, ServiceRule};
use crate::Address;
use crate::conntrack::Translation;

/// The nftables elements to remove and to add in order to update the Service table. An element whose value changes is
/// in both lists.
pub(super) struct Difference<A> {
    pub removed: Vec<(Key<A>, Value<A>)>,
    pub added: Vec<(Key<A>, Value<A>)>,
}

impl<A: Address> Difference<A> {
    fn between(old: &Desired<A>, new: &Desired<A>) -> Difference<A> {
        Difference {
            removed: missing_from(&old.elements, &new.elements),
            added: missing_from(&new.elements, &old.elements),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &(Key<A>, Value<A>)> {
        self.removed.iter().chain(&self.added)
    }

    /// Returns the removed endpoints, without those that only get another index.
    pub fn removed_endpoints(&self) -> RemovedEndpoints {
        let of = |protocol| {
            let translation = |element| translation(element, protocol);
            let mut removed = BTreeSet::from_iter(self.removed.iter().filter_map(translation));
            for kept in self.added.iter().filter_map(translation) {
                removed.remove(&kept);
            }
            removed
        };
        RemovedEndpoints {
            tcp: of(Protocol::Tcp),
            udp: of(Protocol::Udp),
        }
    }
}

#[derive(Default)]
pub(super) struct RemovedEndpoints {
    pub tcp: BTreeSet<Translation>,
    pub udp: BTreeSet<Translation>,
}

fn translation<A: Address>(
    element: &(Key<A>, Value<A>),
    protocol: Protocol,
) -> Option<Translation> {
    let (
        Key::Endpoint(frontend, _) | Key::MarkedEndpoint(frontend, _),
        Value::Endpoint(address, port),
    ) = *element
    else {
        return None;
    };
    (frontend.protocol == protocol).then(|| Translation {
        address: frontend.address.map(Into::into),
        port: frontend.port,
        endpoint: SocketAddr::new(address.into(), port),
    })
}

/// Returns the elements of `one` that are missing from `other` or have a different value there.
fn missing_from<A: Address>(
    one: &BTreeMap<Key<A>, Value<A>>,
    other: &BTreeMap<Key<A>, Value<A>>,
) -> Vec<(Key<A>, Value<A>)> {
    let all = one.iter().map(|(key, value)| (*key, *value));
    all.filter(|(key, value)| other.get(key) != Some(value))
        .collect()
}

/// The rules that differ between two lists. The other rules are in both lists, in the same order.
struct ChangedRules<A> {
    removed: Vec<Arc<ServiceRule<A>>>,
    added: Vec<Arc<ServiceRule<A>>>,
}

impl<A: Address> ChangedRules<A> {
    /// The result is smallest if the unchanged rules keep their `Arc`.
    fn between(old: &[Arc<ServiceRule<A>>], new: &[Arc<ServiceRule<A>>]) -> ChangedRules<A> {
        // Skip the common ends, so that a change of one rule needs no large set.
        let pairs = old.iter().zip(new);
        let first = pairs.take_while(|(old, new)| old == new).count();
        let pairs = old[first..].iter().rev().zip(new[first..].iter().rev());
        let last = pairs.take_while(|(old, new)| old == new).count();
        let old = &old[first..old.len() - last];
        let new = &new[first..new.len() - last];

        let kept: HashSet<_> = new.iter().map(Arc::as_ptr).collect();
        let is_gone = |rule: &Arc<ServiceRule<A>>| !kept.contains(&Arc::as_ptr(rule));
        let mut old = old.iter().peekable();
        let mut removed = Vec::new();
        let mut added = Vec::new();
        for rule in new {
            while let Some(gone) = old.next_if(|old| *old != rule && is_gone(old)) {
                removed.push(gone.clone());
            }
            if old.next_if_eq(&rule).is_none() {
                added.push(rule.clone());
            }
        }
        removed.extend(old.cloned());
        ChangedRules { removed, added }
    }
}

impl<A: Address> Desired<A> {
    /// Updates the desired nftables elements for a new list of Service rules, and returns the elements that changed.
    /// The resulting state is the same as that from [`Desired::new`].
    pub fn update(&mut self, rules: Vec<Arc<ServiceRule<A>>>) -> Difference<A> {
        let Some(difference) = self.partial_diff(&rules) else {
            let old = std::mem::replace(self, Desired::new(rules));
            return Difference::between(&old, self);
        };
        for (key, _) in &difference.removed {
            self.elements.remove(key);
        }
        self.elements.extend(difference.added.iter().copied());
        self.source_filters = rules.iter().flat_map(|rule| source_filters(rule)).collect();
        self.rules = rules;
        difference
    }

    /// Computes which nftables elements change for the new Service `rules`. It examines only the rules that have changed.
    /// Returns `None` if all elements must be recomputed, for example because one of those rules conflicts with an
    /// unchanged rule.
    fn partial_diff(&self, rules: &[Arc<ServiceRule<A>>]) -> Option<Difference<A>> {
        let changed = ChangedRules::between(&self.rules, rules);
        let old = Desired::new(changed.removed);
        let new = Desired::new(changed.added);

        let exists = |key: &Key<A>| self.elements.contains_key(key);
        let belongs_to_other_rule = |key: &Key<A>| exists(key) && !old.elements.contains_key(key);
        // Check both the `Frontend` key and the `HostPort` key. If a host port has the same address and port as a
        // Service, both store their endpoints under the same keys, so they conflict.
        let is_contested = |key: &Key<A>| match *key {
            Key::Frontend(front) | Key::HostPort(front) => {
                belongs_to_other_rule(&Key::Frontend(front))
                    || belongs_to_other_rule(&Key::HostPort(front))
            }
            _ => false,
        };
        // A reserved frontend has no element, so a claim to it is a conflict that `is_contested` does not find.
        let is_claimed =
            |key: Key<A>| new.elements.contains_key(&key) || belongs_to_other_rule(&key);
        let reserved = rules.iter().flat_map(|rule| reserved_frontends(rule));
        let mut keys = old.elements.keys().chain(new.elements.keys());
        if !(self.conflicts.is_empty() && new.conflicts.is_empty())
            || keys.any(is_contested)
            || reserved.map(Key::Frontend).any(is_claimed)
        {
            return None;
        }

        // Several Service rules can need the same nftables set element. Remove such an element only if no rule needs it
        // any more, and add it only if it does not exist yet.
        let mut difference = Difference::between(&old, &new);
        let is_member = |(_, value): &(Key<A>, Value<A>)| *value == Value::Member;
        if difference.removed.iter().any(is_member) {
            let still_needed: BTreeSet<Key<A>> =
                rules.iter().flat_map(|rule| members(rule)).collect();
            difference
                .removed
                .retain(|(key, _)| !still_needed.contains(key));
        }
        difference
            .added
            .retain(|(key, _)| !belongs_to_other_rule(key));
        Some(difference)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::super::{Affinity, Endpoint, Protocol};
    use super::*;

    struct Rng(u64);

    impl Rng {
        fn below(&mut self, bound: u8) -> u8 {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            ((self.0 >> 33) % u64::from(bound)) as u8
        }

        /// Returns a list that contains one random address with probability `1 / times`, and is otherwise empty.
        fn maybe_address(&mut self, times: u8, third: u8) -> Vec<Ipv4Addr> {
            let address = Ipv4Addr::new(10, 0, third, self.below(6));
            Vec::from_iter((self.below(times) == 0).then_some(address))
        }

        /// Generates a random Service rule. Its addresses and ports come from a small pool, so that the generated rules
        /// often conflict.
        fn rule(&mut self) -> Arc<ServiceRule> {
            let endpoints = (0..self.below(4)).map(|_| Endpoint {
                address: Ipv4Addr::new(10, 42, 0, self.below(5)),
                port: 80,
                local: self.below(2) == 0,
            });
            let endpoints = endpoints.collect();

            let addresses = self.maybe_address(4, 1);
            let (external_ips, restricted_ips) = match self.below(3) {
                // An address from `externalIPs`.
                0 => (addresses, Vec::new()),
                // A load balancer address that is left to a listener on the host.
                1 => (Vec::new(), addresses),
                // A load balancer address that the rule serves.
                _ => (addresses.clone(), addresses),
            };
            Arc::new(ServiceRule {
                name: "a/b:c".to_owned(),
                protocol: Protocol::Tcp,
                cluster_ips: vec![Ipv4Addr::new(10, 43, 0, self.below(200))],
                restricted_ips,
                external_ips,
                host_ips: self.maybe_address(6, 1),
                port: 80,
                node_port: (self.below(4) == 0).then(|| self.below(30).into()),
                at_loopback: self.below(2) == 0,
                endpoints,
                local_only_endpoints: Vec::new(),
                affinity: match self.below(4) {
                    0 => Affinity::ClientIp { timeout_s: 5 },
                    _ => Affinity::None,
                },
                external_local: self.below(2) == 0,
                internal_local: false,
                service_only_ips: self.maybe_address(3, 2),
                sources: Vec::from_iter(
                    (self.below(4) == 0).then(|| "10.0.0.0/8".parse().unwrap()),
                ),
            })
        }
    }

    /// Returns a rule that has only a cluster IP, which ends with `number`.
    fn plain_rule(number: u8) -> ServiceRule {
        ServiceRule {
            cluster_ips: vec![Ipv4Addr::new(10, 43, 0, number)],
            external_ips: Vec::new(),
            restricted_ips: Vec::new(),
            host_ips: Vec::new(),
            node_port: None,
            ..Arc::unwrap_or_clone(Rng(0).rule())
        }
    }

    #[test]
    fn rules_between_two_changes_are_not_recomputed() {
        let old: Vec<_> = (0..10).map(plain_rule).map(Arc::new).collect();
        let mut new = old.clone();
        new[1] = Arc::new(plain_rule(101));
        new.remove(4);
        new.insert(7, Arc::new(plain_rule(107)));

        let changed = ChangedRules::between(&old, &new);
        assert_eq!(changed.removed, [old[1].clone(), old[4].clone()]);
        assert_eq!(changed.added, [new[1].clone(), new[7].clone()]);
    }

    #[test]
    fn an_update_cannot_claim_a_reserved_frontend() {
        let node_ip = Ipv4Addr::new(10, 0, 0, 1);
        let reserving = Arc::new(ServiceRule {
            restricted_ips: vec![node_ip],
            ..plain_rule(1)
        });
        let claiming = Arc::new(ServiceRule {
            external_ips: vec![node_ip],
            ..plain_rule(2)
        });
        let both = vec![reserving, claiming];

        for first in &both {
            let mut updated = Desired::new(vec![first.clone()]);
            updated.update(both.clone());
            assert_eq!(updated.conflicts.len(), 1);
            assert_eq!(updated.elements, Desired::new(both.clone()).elements);
        }
    }

    /// The number of updates that took each path.
    #[derive(Debug, Default)]
    struct Updates {
        partial: u32,
        full: u32,
    }

    /// Applies random updates, each of `changes` rules, and compares every result with a full computation.
    fn check_random_updates(changes: usize) -> Updates {
        let mut updates = Updates::default();
        for seed in 0..200 {
            let mut rng = Rng(seed);
            let mut rules: Vec<Arc<ServiceRule>> = (0..6).map(|_| rng.rule()).collect();
            let mut updated = Desired::new(rules.clone());
            let mut kernel = updated.elements.clone();
            for _ in 0..30 {
                for _ in 0..changes {
                    let index = usize::from(rng.below(rules.len() as u8));
                    match rng.below(5) {
                        0 if rules.len() < 10 => rules.insert(index, rng.rule()),
                        1 if rules.len() > 1 => drop(rules.remove(index)),
                        2 => rules.swap(0, index),
                        _ => rules[index] = rng.rule(),
                    }
                }
                match updated.partial_diff(&rules) {
                    Some(_) => updates.partial += 1,
                    None => updates.full += 1,
                }
                let difference = updated.update(rules.clone());
                for (key, value) in difference.removed {
                    assert_eq!(kernel.remove(&key), Some(value), "seed {seed}");
                }
                for (key, value) in difference.added {
                    assert_eq!(kernel.insert(key, value), None, "seed {seed}");
                }
                let fresh = Desired::new(rules.clone());
                assert_eq!(kernel, fresh.elements, "seed {seed}");
                assert_eq!(updated.elements, fresh.elements, "seed {seed}");
                assert_eq!(updated.source_filters, fresh.source_filters, "seed {seed}");
                assert_eq!(updated.conflicts, fresh.conflicts, "seed {seed}");
            }
        }
        updates
    }

    #[test]
    fn incremental_updates_match_full_computation() {
        let updates = check_random_updates(1);
        assert!(updates.partial > 1000 && updates.full > 300, "{updates:?}");
    }

    #[test]
    fn incremental_updates_of_several_rules_match_full_computation() {
        let updates = check_random_updates(3);
        assert!(updates.partial > 1000 && updates.full > 300, "{updates:?}");
    }
}
