//! IP address management (IPAM): the node's pod CIDRs and the allocation of pod IPs from them.

use super::{NodeNetwork, ipv6};
use crate::host::checkpoint;
use k8s_openapi::api::core::v1::Node;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use trireme_model::cidr::ADDITIONAL_CIDRS_ANNOTATION;
use trireme_network::{Address, AddressPool, Addresses, Cidr, NetworkError, PoolError};
use trireme_sync::lock;

/// The checkpoint of the last allocated pod IP, in the node's data directory.
const LAST_ADDRESS_FILE: &str = "last-pod-ip.json";

/// The reason that no IP address could be allocated to a pod.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IpamError {
    #[error("the node has no pod CIDR")]
    NoPodCidr,
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// The addresses of existing pods could not be listed.
    #[error(transparent)]
    Network(#[from] NetworkError),
}

/// Returns the IPv4 pod CIDR that a previous agent process recorded in `file`.
pub(crate) fn recorded_cidr(file: &Path) -> Option<Cidr> {
    checkpoint::read_json::<String>(file).and_then(|text| text.parse().ok())
}

impl NodeNetwork {
    /// Returns the node's IP addresses. The secondary one is included only in a dual-stack cluster.
    pub fn addresses(&self) -> Addresses {
        let first = self.context.config.internal_ip;
        let has_both = self.ipv6.borrow().is_some() && self.context.config.ipv4_cidrs().is_some();
        let second = self.context.config.second_ip.filter(|_| has_both);
        Addresses { first, second }
    }

    /// Returns the IPv4 pod CIDRs that were added to the cluster after its creation.
    pub fn additional_cluster_cidrs(&self) -> Vec<Cidr> {
        let node = self.context.node.borrow();
        let annotations = node.iter().flat_map(|node| &node.metadata.annotations);
        let text = annotations.filter_map(|all| all.get(ADDITIONAL_CIDRS_ANNOTATION));
        text.flat_map(|list| list.split(','))
            .flat_map(str::parse)
            .collect()
    }

    /// Returns true if the node has a pod CIDR for each IP family that its pods require.
    fn has_pod_cidrs(&self) -> bool {
        (self.ipv4_pod_cidr.borrow().is_some() || self.context.config.ipv4_cidrs().is_none())
            && (self.ipv6.borrow().is_some() || self.context.config.internal_ip.is_ipv4())
    }

    /// Waits until the node has its pod CIDRs. Returns the IPv4 pod CIDR, or `None` in an IPv6-only cluster.
    pub async fn pod_cidr(&self) -> Option<Cidr> {
        let mut range = self.ipv4_pod_cidr.subscribe();
        let mut ipv6 = self.ipv6.subscribe();
        while !self.has_pod_cidrs() {
            // `changed` cannot fail, because `self` owns both senders.
            tokio::select! {
                _ = range.changed() => {}
                _ = ipv6.changed() => {}
            }
        }
        *range.borrow()
    }

    /// Allocates a pod IP in each IP family, after waiting for the node's pod CIDRs.
    pub async fn allocate(&self, uid: &str) -> Result<Addresses, IpamError> {
        let range = self.pod_cidr().await;
        let ipv6 = *self.ipv6.borrow();
        let data = &self.context.config.data;
        let Some(range) = range else {
            let range = ipv6.ok_or(IpamError::NoPodCidr)?.pods;
            let mut pool = lock(&self.ipv6_pool);
            let allocated = allocate_and_record(self.pool_of(&mut pool, range)?, uid, data);
            return Ok(allocated?.into());
        };
        let mut pool = lock(&self.pool);
        let pool = self.pool_of(&mut pool, range)?;
        let ipv4 = allocate_and_record(pool, uid, data)?;
        let (first, second) = match ipv6.and_then(|ipv6| pool.paired_ipv6(ipv4, ipv6.pods)) {
            Some(ipv6) if self.context.config.internal_ip.is_ipv6() => {
                (ipv6.into(), Some(ipv4.into()))
            }
            ipv6 => (ipv4.into(), ipv6.map(Into::into)),
        };
        Ok(Addresses { first, second })
    }

    /// Returns the pod IP pool for the CIDR `range`. If no pool for that CIDR is cached, builds one in which the
    /// addresses of existing pods are marked as allocated.
    fn pool_of<'a, A: Address>(
        &self,
        cached: &'a mut Option<AddressPool<A>>,
        range: Cidr<A>,
    ) -> Result<&'a mut AddressPool<A>, IpamError> {
        if let Some(pool) = cached.take_if(|pool| pool.range() == range) {
            return Ok(cached.insert(pool));
        }
        let existing = self.pod_network.list()?;
        let allocated = existing
            .into_iter()
            .filter_map(|a| Some((A::select(&a.address?)?, a.pod_uid)));
        let last = last_allocated(&self.context.config.data);
        let pool = AddressPool::new(range, allocated, last)?;
        Ok(cached.insert(pool))
    }

    /// Releases a pod's IP addresses.
    pub fn release(&self, uid: &str) {
        if let Some(pool) = lock(&self.pool).as_mut() {
            pool.release(uid);
        }
        if let Some(pool) = lock(&self.ipv6_pool).as_mut() {
            pool.release(uid);
        }
    }
}

/// Returns the pod's address. Checkpoints a new one, so that a restarted agent does not reuse a recently released address.
///
/// The checkpoint is not synced, because that would delay every pod's start. After a power failure, the latest addresses can
/// therefore be reused.
fn allocate_and_record<A: Address>(
    pool: &mut AddressPool<A>,
    uid: &str,
    data: &Path,
) -> Result<A, PoolError> {
    if let Some(address) = pool.address_of(uid) {
        return Ok(address);
    }
    let address = pool.allocate(uid)?;
    let ip: IpAddr = address.into();
    if let Err(error) = checkpoint::write_json(&data.join(LAST_ADDRESS_FILE), &ip) {
        tracing::warn!(%error, "failed to checkpoint the last allocated pod IP");
    }
    Ok(address)
}

fn last_allocated<A: Address>(data: &Path) -> Option<A> {
    checkpoint::read_json(&data.join(LAST_ADDRESS_FILE)).and_then(A::from_ip)
}

/// Returns the node's IPv4 pod CIDR, whether it is primary or secondary.
fn ipv4_pod_cidr(node: &Node) -> Option<String> {
    let spec = node.spec.as_ref()?;
    let mut all = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
    all.find(|range| !range.contains(':')).cloned()
}

/// Tracks the pod CIDRs in the Node object and checkpoints them.
pub(crate) async fn watch_pod_cidrs(
    network: Arc<NodeNetwork>,
    file: PathBuf,
    shutdown: CancellationToken,
) {
    let mut node = network.context.node.clone();
    loop {
        let current = node.borrow_and_update().clone();
        if let Some(current) = &current {
            // Apply the IPv6 CIDR before the IPv4 CIDR. A pod that is waiting for the IPv4 CIDR then finds both CIDRs
            // when it resumes, and gets an address in both IP families.
            network
                .pod_network
                .set_mtu(network.settings().and_then(|settings| settings.mtu));
            ipv6::update_from_node(&network, current).await;
        }

        let text = current.and_then(|node| ipv4_pod_cidr(&node));
        if let Some(text) = text.filter(|_| network.context.config.ipv4_cidrs().is_some()) {
            match text.parse::<Cidr>() {
                Ok(cidr) => {
                    let new = network
                        .ipv4_pod_cidr
                        .send_if_modified(|range| range.replace(cidr) != Some(cidr));
                    if new && let Err(error) = checkpoint::write_json(&file, &text) {
                        tracing::warn!(%error, "failed to checkpoint the node's pod CIDR");
                    }
                }
                Err(error) => tracing::warn!(text, %error, "failed to parse the node's pod CIDR"),
            }
        }

        let problem = (!network.has_pod_cidrs()).then_some("the node has no pod CIDR yet");
        network.set_network_problem("network", problem.map(str::to_owned));
        tokio::select! {
            changed = node.changed() => if changed.is_err() { return },
            () = shutdown.cancelled() => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    /// Allocates the addresses of 20 short-lived pods beside one that stays, with a restart before each.
    fn assert_restarts_do_not_reuse_addresses<A: Address>(range: Cidr<A>) {
        let data = tempfile::tempdir().unwrap();
        let data = data.path();
        let mut pool = AddressPool::new(range, [], None).unwrap();
        let staying = allocate_and_record(&mut pool, "staying", data).unwrap();
        let mut seen = vec![staying];
        for pod in 0..20 {
            let existing = [(staying, "staying".to_owned())];
            let mut pool = AddressPool::new(range, existing, last_allocated(data)).unwrap();
            let address = allocate_and_record(&mut pool, &pod.to_string(), data).unwrap();
            assert!(!seen.contains(&address), "{address:?} was reused");
            seen.push(address);
            assert_eq!(allocate_and_record(&mut pool, "staying", data), Ok(staying));
        }
    }

    #[test]
    fn restarts_do_not_reuse_released_addresses() {
        assert_restarts_do_not_reuse_addresses::<Ipv4Addr>("10.42.1.0/24".parse().unwrap());
        assert_restarts_do_not_reuse_addresses::<Ipv6Addr>("fd42:0:0:1::/64".parse().unwrap());
    }
}
