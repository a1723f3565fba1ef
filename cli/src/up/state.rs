//! What `trireme up` made, written down before it is made, so that `trireme down` can remove it
//! even when `up` was killed half-way.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use super::process::ProcessId;
use super::record;
use crate::audit::Audit;

const FILE: &str = "up.json";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Server,
    Node,
}

/// One machine of the cluster: a network namespace with one process in it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    pub role: Role,
    pub address: IpAddr,
    /// Behind one of IPv6, where the cluster has both families.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second: Option<Ipv4Addr>,
    pub namespace: PathBuf,
    /// The bridge's end of its cable.
    pub link: String,
    pub data: PathBuf,
    pub log: PathBuf,
    pub process: Option<ProcessId>,
}

/// The machines' network of IPv6.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Ipv6 {
    /// The bridge's own address; machines follow it.
    pub gateway: Ipv6Addr,
    /// They have no IPv4.
    pub alone: bool,
    /// Forwarding of IPv6 before we turned it on.
    pub forwarding_was_on: Option<bool>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    /// Short and unique on this machine: part of every name made here.
    pub id: String,
    pub bridge: String,
    /// The bridge's own address of IPv4, unless the cluster has IPv6 alone; machines follow it.
    pub gateway: Ipv4Addr,
    /// Where IPv6 is the cluster's first family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6>,
    pub machines: Vec<Machine>,
    /// Where this machine's own kubectl reaches the servers.
    pub api_port: u16,
    pub balancer: Option<ProcessId>,
    /// Forwarding before we turned it on.
    pub forwarding_was_on: Option<bool>,
    /// What the nodes are told, also when they start again.
    #[serde(default)]
    pub registries: Option<PathBuf>,
    #[serde(default)]
    pub resolv_conf: Option<PathBuf>,
    /// And the servers.
    #[serde(default)]
    pub authentication_config: Option<PathBuf>,
    /// What the servers note of requests.
    pub audit: Option<Audit>,
}

/// Keeps other `up`s and `down`s from the cluster in `data` until it is dropped.
pub fn lock(data: &Path) -> Result<Flock<File>> {
    let directory =
        File::open(data).with_context(|| format!("failed to open {}", data.display()))?;
    Flock::lock(directory, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| match error {
        Errno::EWOULDBLOCK => anyhow::anyhow!(
            "another `trireme up` or `trireme down` is running in {}: wait for it to finish, or interrupt it",
            data.display()
        ),
        other => anyhow::anyhow!("failed to lock {}: {other}", data.display()),
    })
}

impl State {
    pub fn load(data: &Path) -> Result<Option<Self>> {
        let path = data.join(FILE);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).context(format!("failed to read {}", path.display())),
        };
        let state = serde_json::from_str(&text).with_context(|| {
            format!(
                "{} does not describe a cluster of `trireme up`",
                path.display()
            )
        })?;
        Ok(Some(state))
    }

    /// In the cluster's directory, and where `down` finds it without that.
    pub fn save(&self, data: &Path) -> Result<()> {
        self.write(&data.join(FILE))?;
        record::write(self)
    }

    /// Whole or not at all.
    pub fn write(&self, path: &Path) -> Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        trireme_atomic_file::replace(path, &text)
            .with_context(|| format!("failed to write {}", path.display()))
    }

    pub fn servers(&self) -> impl Iterator<Item = &Machine> {
        self.machines
            .iter()
            .filter(|machine| machine.role == Role::Server)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Machine> {
        self.machines
            .iter()
            .filter(|machine| machine.role == Role::Node)
    }

    pub fn machine_mut(&mut self, name: &str) -> Option<&mut Machine> {
        self.machines
            .iter_mut()
            .find(|machine| machine.name == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive() {
        let data = tempfile::tempdir().expect("directory");
        let first = lock(data.path()).expect("free");
        let error = lock(data.path()).expect_err("taken").to_string();
        assert!(error.contains("is running in"), "{error}");
        drop(first);
        lock(data.path()).expect("the lock should be released");
    }
}
