//! Network for the `RUN` steps of a build: a separate network namespace, masqueraded behind this machine's address.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use trireme_network::dns::{Server, ServerConfig, Snapshot, upstreams};
use trireme_network::{Cidr, firewall, topology};

use crate::local_cluster::{network, record};

/// The values of N for the build subnets 10.89.N.0/24. They are higher than the values that `trireme up` uses for its
/// subnets. Each build needs its own subnet, so the size of this range limits the number of concurrent builds.
const NUMBERS: std::ops::RangeInclusive<u8> = 251..=254;
const PREFIX_LENGTH: u8 = 24;
const FILE: &str = "uplink.json";
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Record of a build's network resources. The record is written before the resources are created, so that they can be
/// removed even if the build is killed.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct NetworkRecord {
    number: u8,
    /// Whether IP forwarding was already enabled on the host before the build enabled it. Cleanup uses this to restore
    /// the setting.
    forwarding_was_on: Option<bool>,
}

impl NetworkRecord {
    fn bridge(&self) -> String {
        format!("trmbuild{}", self.number)
    }

    fn table(&self) -> String {
        format!("trireme_build{}", self.number)
    }

    /// Returns the comment that identifies this build's rules in the host's firewall.
    fn comment(&self) -> String {
        format!("trireme: build {}", self.number)
    }

    fn address(&self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 89, self.number, host)
    }

    fn write(&self, directory: &Path) -> Result<()> {
        let path = directory.join(FILE);
        trireme_atomic_file::replace_unsynced(&path, &serde_json::to_vec(self)?)
            .with_context(|| format!("failed to write {}", path.display()))
    }
}

pub struct BuildNetwork {
    pub namespace: PathBuf,
    /// The namespace of `RUN --network=none`, which has only a loopback interface.
    pub isolated_namespace: PathBuf,
    /// Contents of the build containers' `/etc/resolv.conf`.
    pub resolv_conf: String,
    /// DNS forwarder for the build's containers. It runs only if all of the host's nameservers have loopback addresses,
    /// which the containers cannot reach.
    _resolver: Option<Server>,
}

fn namespace(directory: &Path) -> PathBuf {
    directory.join("netns")
}

fn isolated_namespace(directory: &Path) -> PathBuf {
    directory.join("netns-none")
}

fn cidr(address: Ipv4Addr) -> Result<Cidr> {
    Cidr::new(address, PREFIX_LENGTH).context("prefix length exceeds 32")
}

/// Creates the build's network. The resources are recorded in `directory`, so that [`remove`] can delete them.
pub async fn create(directory: &Path) -> Result<BuildNetwork> {
    let namespace = namespace(directory);
    let mut network = allocate_subnet(directory)?;
    let gateway = network.address(1);
    topology::create_namespace(&namespace)?;
    topology::create_namespace(&isolated_namespace(directory))?;
    topology::connect(
        &network.bridge(),
        &namespace,
        &format!("{}v", network.bridge()),
        "eth0",
        cidr(network.address(2))?,
        Some(gateway),
    )?;
    network.forwarding_was_on = Some(topology::share_uplink(&network.table(), cidr(gateway)?)?);
    network.write(directory)?;
    firewall::admit_as(&network.comment(), cidr(gateway)?.subnet(), gateway)?;

    let host_resolv_conf = std::fs::read_to_string(RESOLV_CONF).unwrap_or_default();
    let (resolv_conf, resolver) = match without_loopback_nameservers(&host_resolv_conf) {
        Some(text) => (text, None),
        None => {
            let config = ServerConfig {
                address: SocketAddr::from((gateway, 53)),
                upstreams: upstreams(&host_resolv_conf, gateway),
            };
            // Start the cluster DNS server with an empty set of records, so that it forwards every query to the host's
            // nameservers.
            let empty_snapshot = Arc::new(Snapshot::new("cluster.local", Vec::new()));
            let (_, names) = tokio::sync::watch::channel(empty_snapshot);
            let server = Server::start(config, names).await?;
            (format!("nameserver {gateway}\n"), Some(server))
        }
    };
    Ok(BuildNetwork {
        namespace,
        isolated_namespace: isolated_namespace(directory),
        resolv_conf,
        _resolver: resolver,
    })
}

/// Allocates the first free subnet for an image build by creating the subnet's bridge. A host-wide lock prevents
/// concurrent builds from choosing the same subnet.
fn allocate_subnet(directory: &Path) -> Result<NetworkRecord> {
    let _lock: nix::fcntl::Flock<File> = network::lock()?;
    for number in NUMBERS {
        let network = NetworkRecord {
            number,
            forwarding_was_on: None,
        };
        if !topology::link_exists(&network.bridge())? {
            network.write(directory)?;
            topology::create_bridge(&network.bridge(), cidr(network.address(1))?)?;
            return Ok(network);
        }
    }
    bail!(
        "{} builds are already running, which is the limit: wait for one to finish",
        NUMBERS.count()
    )
}

/// Removes the resources that [`create`] created, even if [`create`] was interrupted.
pub fn remove(directory: &Path) -> Result<()> {
    let path = directory.join(FILE);
    let Ok(text) = std::fs::read(&path) else {
        return Ok(());
    };
    // The record file is written before any network resource is created. If it is incomplete, there is nothing to
    // remove.
    let Ok(network) = serde_json::from_slice::<NetworkRecord>(&text) else {
        return Ok(());
    };
    topology::delete_namespace(&namespace(directory))?;
    topology::delete_namespace(&isolated_namespace(directory))?;
    topology::delete_link(&network.bridge())?;
    firewall::withdraw_as(&network.comment())?;
    if let Some(was_on) = network.forwarding_was_on {
        let mut others = NUMBERS.filter(|number| *number != network.number);
        let needed = !record::all().is_empty()
            || others.any(|number| {
                let other = NetworkRecord {
                    number,
                    forwarding_was_on: None,
                };
                topology::link_exists(&other.bridge()).unwrap_or(true)
            });
        topology::stop_sharing_uplink::<Ipv4Addr>(&network.table(), was_on || needed)?;
    }
    std::fs::remove_file(&path).with_context(|| format!("failed to remove {}", path.display()))
}

/// Returns `resolv_conf` without its loopback nameservers, or `None` if no nameserver remains.
fn without_loopback_nameservers(resolv_conf: &str) -> Option<String> {
    let resolver = |line: &str| {
        let mut words = line.split_whitespace();
        (words.next() == Some("nameserver")).then(|| words.next().unwrap_or_default().to_owned())
    };
    let is_loopback = |address: &String| {
        let address = address.parse::<IpAddr>();
        address.is_ok_and(|address| address.is_loopback())
    };
    let lines = resolv_conf.lines();
    let remaining: Vec<&str> = lines
        .filter(|line| !resolver(line).as_ref().is_some_and(is_loopback))
        .collect();
    let any = remaining.iter().any(|line| resolver(line).is_some());
    any.then(|| remaining.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_nameservers_are_removed() {
        let text = "# by hand\nnameserver 127.0.0.53\nnameserver 192.0.2.1\nsearch a.example\n";
        assert_eq!(
            without_loopback_nameservers(text).as_deref(),
            Some("# by hand\nnameserver 192.0.2.1\nsearch a.example\n")
        );
        assert_eq!(
            without_loopback_nameservers("nameserver 127.0.0.53\noptions edns0\n"),
            None
        );
        assert_eq!(without_loopback_nameservers(""), None);
    }
}
