//! The address of cluster DNS on the loopback interface. It is recorded, so that `trireme leave` can remove it.

use super::checkpoint;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use trireme_network::{NetworkError, dns};

const FILE: &str = "dns-address";

pub(super) fn claim(data: &Path, address: IpAddr) -> Result<(), NetworkError> {
    record(data, address);
    dns::claim_address(address).map(drop)
}

pub(super) fn record(data: &Path, address: IpAddr) {
    let write = || -> io::Result<()> {
        std::fs::write(checkpoint::directory(data)?.join(FILE), address.to_string())
    };
    if let Err(error) = write() {
        tracing::warn!(%error, "failed to record the DNS address; `trireme leave` will not remove it");
    }
}

/// Removes the address that the node with this data directory has last used.
pub fn release_dns_address(data: &Path) -> Result<(), NetworkError> {
    let recorded = checkpoint::directory(data)
        .and_then(|directory| std::fs::read_to_string(directory.join(FILE)));
    match recorded.ok().and_then(|text| text.parse::<IpAddr>().ok()) {
        Some(address) => dns::release_address(address),
        None => Ok(()),
    }
}
