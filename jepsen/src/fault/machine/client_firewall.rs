//! Keeps clients away from a server that briefly serves outdated data, as the manual documents.

use anyhow::Result;

use crate::cluster::Machines;
use crate::fault::network;

const TABLE: &str = "jepsen_clients";

/// Rejects the connections to a machine that do not come from a server.
pub fn block(machines: &Machines, name: &str) -> Result<()> {
    let servers = machines.servers.iter();
    let addresses: Result<Vec<String>> = servers.map(|server| machines.address(server)).collect();
    let addresses = addresses?.join(", ");
    let script = format!(
        "table ip {TABLE} {{ chain input {{ type filter hook input priority 0; \
         iifname != lo ip saddr != {{ {addresses} }} meta l4proto tcp reject with tcp reset; }}\n}}"
    );
    network::nft(&machines.namespace(name)?, &script)
}

pub fn unblock(machines: &Machines, name: &str) -> Result<()> {
    let namespace = machines.namespace(name)?;
    network::nft(&namespace, &format!("delete table ip {TABLE}"))
}
