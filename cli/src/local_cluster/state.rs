//! State of a `trireme up` cluster. Resources are recorded before they are created, so that `trireme down` can remove
//! them even if `up` was killed.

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
/// The files in the data directory for `etcdctl`: the CA bundle, the client certificate and its key.
pub const ETCD_CLIENT_FILES: [&str; 3] = ["etcd-ca.pem", "etcd-root.pem", "etcd-root-key.pem"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Server,
    Node,
}

/// A simulated machine: a network namespace with one process in it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    pub role: Role,
    pub address: IpAddr,
    /// Secondary IPv4 address, in a dual-stack cluster whose primary family is IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second: Option<Ipv4Addr>,
    pub namespace: PathBuf,
    /// Name of the host-side veth interface that attaches this server or node to the cluster's bridge.
    pub link: String,
    pub data: PathBuf,
    pub log: PathBuf,
    pub process: Option<ProcessId>,
}

/// IPv6 configuration of the machines' network.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Ipv6 {
    /// The bridge's address. The machines get higher addresses in the same subnet.
    pub gateway: Ipv6Addr,
    /// True if the machines have no IPv4 addresses.
    pub alone: bool,
    /// Whether IPv6 forwarding was already enabled on the host before `trireme up` enabled it.
    pub forwarding_was_on: Option<bool>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    /// Short ID of the cluster, unique on this host. It is part of the names of the cluster's host resources, such as
    /// network namespaces, veth links, nftables tables and cgroups.
    pub id: String,
    pub bridge: String,
    /// The bridge's IPv4 address; unused in an IPv6-only cluster. The machines get higher addresses in the same subnet.
    pub gateway: Ipv4Addr,
    /// Set if IPv6 is the cluster's primary IP family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6>,
    pub machines: Vec<Machine>,
    /// Port of the load balancer on 127.0.0.1, which kubectl connects to.
    pub api_port: u16,
    pub balancer: Option<ProcessId>,
    /// Whether IPv4 forwarding was already enabled on the host before `trireme up` enabled it.
    pub forwarding_was_on: Option<bool>,
    /// Value of the `--registries` flag that is passed to the nodes. It is saved so that a restarted cluster uses the
    /// same file.
    #[serde(default)]
    pub registries: Option<PathBuf>,
    #[serde(default)]
    pub resolv_conf: Option<PathBuf>,
    /// The servers' `--authentication-config` flag, kept for restarts.
    #[serde(default)]
    pub authentication_config: Option<PathBuf>,
    /// The servers' `--authorization-config` flag, kept for restarts.
    #[serde(default)]
    pub authorization_config: Option<PathBuf>,
    /// Audit logging flags that `trireme up` passes to every server.
    pub audit: Option<Audit>,
    /// The names of the disabled components.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disabled: Vec<String>,
    /// The port of the etcd API, if `--etcd` has enabled it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd_port: Option<u16>,
}

/// Locks the cluster in `data` against other `up` and `down` commands until the guard is dropped.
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
                "failed to parse {} as a `trireme up` state file",
                path.display()
            )
        })?;
        Ok(Some(state))
    }

    /// Returns the processes that were started for the cluster. Some may have exited.
    pub fn processes(&self) -> impl Iterator<Item = ProcessId> {
        let machines = self.machines.iter().filter_map(|machine| machine.process);
        machines.chain(self.balancer)
    }

    /// Saves the cluster's state in its data directory, and a copy in `/run/trireme`. `trireme down` uses the copy if
    /// the data directory has been deleted.
    pub fn save(&self, data: &Path) -> Result<()> {
        self.write(&data.join(FILE))?;
        record::write(self)
    }

    /// Writes the state atomically.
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
