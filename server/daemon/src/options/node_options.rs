//! The server's flags for the node controllers. The leader's values apply, so all servers need the same ones.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use trireme_model::cidr::IpRange;

#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Time without a heartbeat after which a node is unreachable.
    pub grace_period: Duration,
    /// Prefix length of the IPv4 pod CIDR of each new node.
    pub cidr_mask_size: u8,
    pub additional_cidrs: Vec<IpRange>,
    /// The settings of the pod network, as Node annotations.
    pub annotations: Vec<(&'static str, String)>,
}

impl NodeOptions {
    /// Checks the options against the cluster's comma-separated pod and Service CIDRs.
    pub(crate) fn check(&self, cluster_cidr: &str, service_cidr: &str) -> Result<()> {
        let ipv4 = |text: &str| {
            text.split(',')
                .flat_map(str::parse::<IpRange>)
                .find(|cidr| !cidr.is_ipv6())
        };
        let pods = ipv4(cluster_cidr);
        let mask = self.cidr_mask_size;
        let mut used: Vec<IpRange> = pods.into_iter().chain(ipv4(service_cidr)).collect();
        for cidr in &self.additional_cidrs {
            ensure!(
                pods.is_some() && !cidr.is_ipv6(),
                "invalid --additional-cluster-cidrs {cidr}: only a cluster's IPv4 pod CIDR can be extended"
            );
            if let Some(other) = used.iter().find(|other| other.overlaps(cidr)) {
                bail!("invalid --additional-cluster-cidrs {cidr}: it overlaps {other}");
            }
            ensure!(
                cidr.prefix() <= mask,
                "invalid --additional-cluster-cidrs {cidr}: it is smaller than one node's /{mask}"
            );
            used.push(*cidr);
        }
        // Earlier releases start with such a CIDR, and an operator may assign pod CIDRs by hand.
        if let Some(cidr) = pods.filter(|cidr| cidr.prefix() > mask) {
            tracing::warn!(%cidr, mask, "the cluster CIDR is smaller than --node-cidr-mask-size, so no node gets a subnet of it");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additional_cidrs_must_be_usable() {
        let check = |cidrs: &str| {
            let additional_cidrs = cidrs.split(',').map(|cidr| cidr.parse().unwrap()).collect();
            let options = NodeOptions {
                grace_period: Duration::ZERO,
                cidr_mask_size: 24,
                additional_cidrs,
                annotations: Vec::new(),
            };
            options.check("10.42.0.0/16", "10.43.0.0/16")
        };
        check("10.44.0.0/16,10.45.0.0/24").unwrap();
        for (cidrs, cause) in [
            ("10.42.7.0/24", "overlaps 10.42.0.0/16"),
            ("10.43.0.0/20", "overlaps 10.43.0.0/16"),
            ("10.44.0.0/16,10.44.0.0/15", "overlaps 10.44.0.0/16"),
            ("10.44.0.0/25", "smaller than one node's /24"),
            ("fd42::/56", "IPv4"),
        ] {
            let error = check(cidrs).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
