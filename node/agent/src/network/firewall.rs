//! The host firewall rules that allow pod traffic.

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv6Addr};
use trireme_network::{Cidr, NetworkError, firewall};

/// The cluster's pod CIDRs, whose traffic the host firewall must accept.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FirewallPlan {
    pub ipv4: Vec<Cidr>,
    pub ipv6: Option<Cidr<Ipv6Addr>>,
}

impl FirewallPlan {
    /// Adds the missing rules, and returns the chains that lacked them.
    pub fn apply(&self, dns: IpAddr) -> Result<Vec<String>, NetworkError> {
        let mut chains = Vec::new();
        for pods in &self.ipv4 {
            chains.extend(firewall::admit(*pods, dns)?);
        }
        if let Some(pods) = self.ipv6 {
            chains.extend(firewall::admit_ipv6(pods, dns)?);
        }
        Ok(chains)
    }
}
