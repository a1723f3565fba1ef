//! This machine's name and addresses, and the requirements that a server or a node verifies when it starts.
//! `trireme check` reports the same requirements, together with those that are only recommendations.

use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use trireme_model::cidr::IpRange;

pub const DEFAULT_CLUSTER_CIDR: &str = "10.42.0.0/16";
pub const DEFAULT_SERVICE_CIDR: &str = "10.43.0.0/16";

/// Returns this machine's hostname in lowercase, which is the default name of a server or a node.
pub fn host_name() -> Result<String> {
    let name = nix::unistd::gethostname().context("failed to get this machine's hostname")?;
    Ok(name.to_string_lossy().to_lowercase())
}

/// Checks that `address` is assigned to an interface of this machine. Routes and Services only work with such an
/// address.
pub fn check_address(address: IpAddr) -> Result<()> {
    let interfaces =
        nix::ifaddrs::getifaddrs().context("failed to list this machine's addresses")?;
    let local = interfaces.filter_map(|interface| match address {
        IpAddr::V4(_) => Some(interface.address?.as_sockaddr_in()?.ip().into()),
        IpAddr::V6(_) => {
            let local = interface.address?.as_sockaddr_in6()?.ip();
            // Skip link-local IPv6 addresses, because other machines cannot reach one without also specifying an
            // interface.
            (!local.is_unicast_link_local()).then_some(local.into())
        }
    });
    let local: Vec<IpAddr> = local.filter(|ip: &IpAddr| !ip.is_loopback()).collect();
    if local.contains(&address) {
        return Ok(());
    }
    let local: Vec<String> = local.iter().map(IpAddr::to_string).collect();
    bail!(
        "--address {address} is not one of this machine's addresses ({})",
        local.join(", ")
    )
}

pub fn check_root() -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "a node must run as root, to create containers and networks; use sudo"
    );
    Ok(())
}

pub fn check_cgroups() -> Result<()> {
    let missing = trireme_container::missing_controllers();
    ensure!(
        missing.is_empty(),
        "cgroup controllers that containers require are not available: no mounted hierarchy has {}; mount \
         cgroup v2 at /sys/fs/cgroup (as systemd does) and start the node again",
        missing.join(", ")
    );
    Ok(())
}

pub fn check_nftables() -> Result<()> {
    let output = std::process::Command::new("nft")
        .args(["list", "tables"])
        .output()
        .context("failed to run nft (install the package nftables)")?;
    ensure!(
        output.status.success(),
        "nft failed (it needs root, and a kernel with CONFIG_NF_TABLES): {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// The values of `--cluster-cidr` and `--service-cidr`. Each is a comma-separated list.
#[derive(Clone, Copy)]
pub struct ClusterCidrs<'a> {
    pub pods: &'a str,
    pub services: &'a str,
}

impl ClusterCidrs<'_> {
    /// Fails if a pod CIDR overlaps a Service CIDR. Invalid CIDRs are ignored.
    pub fn check_disjoint(self) -> Result<()> {
        let parse = |list: &str| {
            list.split(',')
                .flat_map(str::parse)
                .collect::<Vec<IpRange>>()
        };
        for services in parse(self.services) {
            if let Some(pods) = parse(self.pods)
                .iter()
                .find(|pods| pods.overlaps(&services))
            {
                bail!(
                    "--cluster-cidr {pods} overlaps --service-cidr {services}; pods and Services need separate ranges"
                );
            }
        }
        Ok(())
    }

    /// Fails if one of the CIDRs contains an address of the site.
    pub fn check_excludes_address(self, address: IpAddr) -> Result<()> {
        let prefix_length = if address.is_ipv4() { 32 } else { 128 };
        self.check_excludes_network(address, prefix_length)
    }

    /// Fails if one of the CIDRs overlaps a network of the site. Invalid CIDRs are ignored.
    pub fn check_excludes_network(self, address: IpAddr, prefix_length: u32) -> Result<()> {
        let text = format!("{address}/{prefix_length}");
        let network: IpRange = text.parse().map_err(anyhow::Error::msg)?;

        for (flag, list) in [
            ("--cluster-cidr", self.pods),
            ("--service-cidr", self.services),
        ] {
            let mut cidrs = list.split(',').flat_map(str::parse::<IpRange>);
            if let Some(cidr) = cidrs.find(|cidr| cidr.overlaps(&network)) {
                bail!(
                    "{flag} {cidr} overlaps the address {text}; create the cluster with a range that the site does not use"
                );
            }
        }
        Ok(())
    }
}
