//! `node.json`, in which a node stores the result of joining the cluster. The join token is therefore only needed on
//! the first start, and after the Node has been deleted.

mod servers;

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use trireme_daemon::Directory;

pub use servers::SavedServers;

pub const FILE: &str = "node.json";
/// The cgroup root of the last agent, which `trireme leave` needs to stop the containers.
pub const CGROUP_ROOT_FILE: &str = "cgroup-root";

/// The contents of `node.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeRecord {
    pub name: String,
    pub address: IpAddr,
    #[serde(flatten)]
    pub servers: SavedServers,
    pub service_cidr: String,
    pub cluster_cidr: String,
    pub cluster_domain: String,
    pub cluster_dns: String,
    /// The node's address in the secondary IP family of a dual-stack cluster.
    #[serde(default, rename = "ipv6")]
    pub second: Option<IpAddr>,
}

impl NodeRecord {
    /// Returns `None` if the node has not joined a cluster yet.
    pub fn load(directory: &Directory) -> Result<Option<NodeRecord>> {
        let Some(text) = directory.read(FILE)? else {
            return Ok(None);
        };
        let record = serde_json::from_str(&text)
            .context("failed to parse node.json in the data directory")?;
        Ok(Some(record))
    }

    pub fn save(&self, directory: &Directory) -> Result<()> {
        directory.write(FILE, &serde_json::to_string_pretty(self)?)?;
        Ok(())
    }
}

/// Returns the name of the node whose data directory is `data`, if there is one.
pub fn name_in(data: &Path) -> Result<Option<String>> {
    if !data.exists() {
        return Ok(None);
    }
    let record = NodeRecord::load(&Directory::open(data)?)?;
    Ok(record.map(|record| record.name))
}

/// A failure is only logged, so that the agent starts on a full disk.
pub fn save_cgroup_root(data: &Path, root: &str) {
    let path = data.join(CGROUP_ROOT_FILE);
    if cgroup_root_in(data).as_deref() != Some(root)
        && let Err(error) = trireme_atomic_file::replace(&path, root.as_bytes())
    {
        tracing::warn!(%error, root, "failed to record the cgroup root; pass it to `trireme leave` with --cgroup-root");
    }
}

/// Returns `None` if the last agent was of release 0.2.0 or earlier.
pub fn cgroup_root_in(data: &Path) -> Option<String> {
    std::fs::read_to_string(data.join(CGROUP_ROOT_FILE)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_node_json_of_first_release() {
        let written = r#"{"name": "n1", "address": "10.0.0.5", "servers": ["10.0.0.1:6443"],
            "service_cidr": "10.43.0.0/16", "cluster_cidr": "10.42.0.0/16",
            "cluster_domain": "cluster.local", "cluster_dns": "169.254.20.10"}"#;
        let joined: NodeRecord = serde_json::from_str(written).unwrap();
        assert_eq!(joined.second, None);
        assert_eq!(joined.servers.known().others, ["10.0.0.1:6443"]);
    }
}
