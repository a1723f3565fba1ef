//! Node-local IPAM: allocates pod IPs from the node's pod CIDR.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{Ipv4Addr, Ipv6Addr};

use crate::{Address, Cidr};

/// Addresses reserved at the start of the CIDR: the network address, and the node's own address on its VXLAN interface.
const RESERVED_FRONT: u32 = 2;
/// Addresses reserved at the end of the CIDR: the broadcast address.
const RESERVED_BACK: u32 = 1;
/// Maximum number of addresses that are used from an IPv6 CIDR. The limit exceeds the pod count of any node. Using only
/// the start of the CIDR also keeps the text form of pod IPs short.
const MAX_POOL_SIZE: u32 = 1 << 16;

/// Allocates a node's pod IPs. At startup, the agent rebuilds the pool from the existing pods and the last allocated address.
///
/// Allocation is round-robin, so a released address is reused as late as possible. A client that still sends packets to
/// a deleted pod's IP is therefore unlikely to reach an unrelated pod, and outdated NetworkPolicy rules on another node
/// are unlikely to admit one.
#[derive(Debug, Clone)]
pub struct AddressPool<A = Ipv4Addr> {
    range: Cidr<A>,
    used: BTreeMap<A, String>,
    /// Offset in the CIDR of the next address to try.
    next: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    #[error("all {capacity} pod addresses of {range} are in use")]
    Exhausted { range: String, capacity: u32 },
    #[error("pod CIDR {range} is too small: it needs at least four addresses")]
    TooSmall { range: String },
}

impl AddressPool {
    /// Returns the address that is reserved for the node in its pod CIDR.
    pub fn node_address<A: Address>(range: Cidr<A>) -> Option<A> {
        range.nth(1)
    }
}

impl<A: Address> AddressPool<A> {
    /// Creates a pool of pod IPs for the CIDR `range`. `existing` lists the addresses that pods already use, each with
    /// its pod UID. An existing address outside `range` is tracked, but is not allocated again after it is released.
    ///
    /// Allocation continues after `last_allocated`. Without such an address in `range`, it continues after the highest one
    /// in use.
    pub fn new(
        range: Cidr<A>,
        existing: impl IntoIterator<Item = (A, String)>,
        last_allocated: Option<A>,
    ) -> Result<AddressPool<A>, PoolError> {
        let range = range.subnet();
        if range.prefix() > A::BITS - 2 {
            let range = range.to_string();
            return Err(PoolError::TooSmall { range });
        }
        let used: BTreeMap<A, String> = existing.into_iter().collect();
        let mut candidates = last_allocated.iter().chain(used.keys().rev());
        let last = candidates.find(|address| range.contains(**address));
        let offset = last.map(|address| address.to_integer() - range.network().to_integer());
        let next = offset.map_or(0, |offset| offset.min(MAX_POOL_SIZE.into()) as u32 + 1);
        Ok(AddressPool { range, used, next })
    }

    pub fn range(&self) -> Cidr<A> {
        self.range
    }

    /// Returns the number of pod IPs that the pool can allocate.
    pub fn capacity(&self) -> u32 {
        let last = self.range.last().to_integer() - self.range.network().to_integer();
        last.min(u128::from(MAX_POOL_SIZE - 1)) as u32 + 1 - RESERVED_FRONT - RESERVED_BACK
    }

    pub fn in_use(&self) -> usize {
        self.used.len()
    }

    /// Returns the pod's existing address, or allocates the next free one.
    pub fn allocate(&mut self, pod_uid: &str) -> Result<A, PoolError> {
        if let Some(address) = self.address_of(pod_uid) {
            return Ok(address);
        }
        let capacity = self.capacity();
        for step in 0..capacity {
            let slot = (self.next.saturating_sub(RESERVED_FRONT) + step) % capacity;
            let Some(address) = self.range.nth((slot + RESERVED_FRONT).into()) else {
                break;
            };
            if let Entry::Vacant(free) = self.used.entry(address) {
                free.insert(pod_uid.to_owned());
                self.next = slot + RESERVED_FRONT + 1;
                return Ok(address);
            }
        }
        Err(PoolError::Exhausted {
            range: self.range.to_string(),
            capacity,
        })
    }

    /// Returns the IPv6 address of a dual-stack pod. It has the same offset in the node's IPv6 pod CIDR as `primary`
    /// has in this pool's CIDR. The result is unique because the primary address is unique.
    pub fn paired_ipv6(&self, primary: A, range: Cidr<Ipv6Addr>) -> Option<Ipv6Addr> {
        let offset = primary
            .to_integer()
            .checked_sub(self.range.network().to_integer())?;
        range.nth(u32::try_from(offset).ok()?.into())
    }

    pub fn address_of(&self, pod_uid: &str) -> Option<A> {
        self.used
            .iter()
            .find(|(_, uid)| *uid == pod_uid)
            .map(|(address, _)| *address)
    }

    /// Releases and returns the pod's address, or `None` if it had none.
    pub fn release(&mut self, pod_uid: &str) -> Option<A> {
        let address = self.address_of(pod_uid)?;
        self.used.remove(&address);
        Some(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> Cidr {
        text.parse().unwrap()
    }

    #[test]
    fn released_address_is_reused_last() {
        let mut pool = AddressPool::new(range("10.42.0.0/29"), [], None).unwrap();
        assert_eq!(pool.capacity(), 5);
        let first = pool.allocate("a").unwrap();
        assert_eq!(first, Ipv4Addr::new(10, 42, 0, 2));
        assert_eq!(pool.allocate("a").unwrap(), first);
        assert_eq!(pool.release("a"), Some(first));
        assert_eq!(pool.release("a"), None);
        let later: Vec<_> = ["b", "c", "d", "e", "f"]
            .iter()
            .map(|uid| pool.allocate(uid).unwrap())
            .collect();
        assert_eq!(later.last(), Some(&first));
        assert_eq!(
            pool.allocate("g"),
            Err(PoolError::Exhausted {
                range: "10.42.0.0/29".to_owned(),
                capacity: 5
            })
        );
        pool.release("d");
        assert_eq!(pool.allocate("g").unwrap(), later[2]);
    }

    #[test]
    fn new_pool_skips_existing_pods() {
        let existing = Ipv4Addr::new(10, 42, 0, 5);
        let mut pool =
            AddressPool::new(range("10.42.0.0/29"), [(existing, "a".to_owned())], None).unwrap();
        assert_eq!(pool.address_of("a"), Some(existing));
        assert_eq!(pool.allocate("b").unwrap(), Ipv4Addr::new(10, 42, 0, 6));
        assert_eq!(pool.allocate("c").unwrap(), Ipv4Addr::new(10, 42, 0, 2));
    }

    #[test]
    fn paired_ipv6_addresses_are_unique() {
        let mut pool = AddressPool::new(range("10.42.3.0/24"), [], None).unwrap();
        let ipv6_cidr: Cidr<Ipv6Addr> = "fd42:0:0:3::/64".parse().unwrap();
        let mut found = Vec::new();
        for pod in 0..pool.capacity() {
            let primary = pool.allocate(&pod.to_string()).unwrap();
            found.push(pool.paired_ipv6(primary, ipv6_cidr).unwrap());
        }
        assert_eq!(found[0], "fd42:0:0:3::2".parse::<Ipv6Addr>().unwrap());
        found.sort();
        found.dedup();
        assert_eq!(found.len(), 253);
        assert!(found.iter().all(|address| ipv6_cidr.contains(*address)));
        assert!(!found.contains(&AddressPool::node_address(ipv6_cidr).unwrap()));
        assert_eq!(
            pool.paired_ipv6(Ipv4Addr::new(10, 42, 2, 9), ipv6_cidr),
            None
        );
    }

    #[test]
    fn reserved_addresses_are_never_allocated() {
        let mut pool = AddressPool::new(range("10.42.3.0/24"), [], None).unwrap();
        let mut all: Vec<_> = (0..pool.capacity())
            .map(|pod| pool.allocate(&pod.to_string()).unwrap())
            .collect();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 253);
        assert_eq!(all[0], Ipv4Addr::new(10, 42, 3, 2));
        assert_eq!(all[252], Ipv4Addr::new(10, 42, 3, 254));
        assert_eq!(
            AddressPool::new(range("10.42.3.0/31"), [], None).unwrap_err(),
            PoolError::TooSmall {
                range: "10.42.3.0/31".to_owned()
            }
        );
    }

    #[test]
    fn ipv6_pool_uses_start_of_cidr() {
        let ip = |text: &str| text.parse::<Ipv6Addr>().unwrap();
        let range: Cidr<Ipv6Addr> = "fd42:0:0:3::/64".parse().unwrap();
        let mut pool = AddressPool::new(range, [], None).unwrap();
        assert_eq!(pool.allocate("a"), Ok(ip("fd42:0:0:3::2")));
        let mut pool =
            AddressPool::new(range, [(ip("fd42:0:0:3::fffd"), "a".to_owned())], None).unwrap();
        assert_eq!(pool.allocate("b"), Ok(ip("fd42:0:0:3::fffe")));
        assert_eq!(pool.allocate("c"), Ok(ip("fd42:0:0:3::2")));
    }
}
