//! Node teardown: removes all pod networking state from the host.

use std::net::Ipv4Addr;
use std::path::Path;

use crate::{
    NetworkError, NodeRoutes, PodNetwork, PodNetworkConfig, PolicyRules, ServiceRules, firewall,
};

/// Removes everything that this crate created in the current network namespace. `directory` contains the node's pod
/// network namespaces. The pods' processes must have exited.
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
