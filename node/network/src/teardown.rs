//! A node that leaves: nothing of its pods' networks stays on the machine.

use std::net::Ipv4Addr;
use std::path::Path;

use crate::{
    NetworkError, NodeRoutes, PodNetwork, PodNetworkConfig, PolicyRules, ServiceRules, firewall,
};

/// Removes all that this crate made in the current network namespace for the node whose pods' namespaces lie in
/// `directory`. Their processes have ended.
pub fn clear(directory: &Path) -> Result<(), NetworkError> {
    let pods = PodNetwork::new(PodNetworkConfig {
        directory: directory.to_owned(),
        node_ip: Ipv4Addr::UNSPECIFIED,
        mtu: None,
    })?;
    for pod in pods.list()? {
        pods.teardown(&pod.pod_uid)?;
    }
    NodeRoutes::clear()?;
    ServiceRules::clear()?;
    PolicyRules::clear()?;
    firewall::withdraw()
}
