//! The errors of CNI networks. They appear in pod events and in the node's Ready condition.

use super::plugin::PluginError;
use crate::error::FileError;
use std::path::PathBuf;
use trireme_network::NetworkError;
use trireme_node_lifecycle::cni::{ConfigError, SelectionError};

#[derive(Debug, thiserror::Error)]
pub(crate) enum CniError {
    #[error("no CNI configuration exists in {}", .0.display())]
    NoConfiguration(PathBuf),
    #[error("network {network} has no spec.config, and {} has no valid configuration of that name", directory.display())]
    NoNamedConfiguration { network: String, directory: PathBuf },
    #[error("invalid CNI configuration in {origin}: {cause}")]
    Config { origin: String, cause: ConfigError },
    #[error(transparent)]
    Selection(#[from] SelectionError),
    #[error("failed to get the NetworkAttachmentDefinition {network}: {cause}")]
    Definition {
        network: String,
        cause: trireme_client::Error,
    },
    #[error("network {network} needs a device of {resource}; add one to the limits of a container")]
    NoDevice { network: String, resource: String },
    #[error("network {network}: {cause}")]
    Plugin { network: String, cause: PluginError },
    #[error("the plugins of network {network} did not assign {expected}")]
    NotAssigned { network: String, expected: String },
    #[error("network {network}: failed to use the gateway {gateway}: {cause}")]
    Gateway {
        network: String,
        gateway: std::net::IpAddr,
        cause: NetworkError,
    },
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error("failed to write the network status annotation: {0}")]
    Status(trireme_client::Error),
    #[error("a bridge needs the kernel module br_netfilter for Services and NetworkPolicies: {0}")]
    BridgeFilter(NetworkError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Network(#[from] NetworkError),
}

impl PluginError {
    pub(super) fn in_network(self, network: &str) -> CniError {
        CniError::Plugin {
            network: network.to_owned(),
            cause: self,
        }
    }
}
