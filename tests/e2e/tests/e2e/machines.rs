//! A cluster whose nodes are machines with their own systemd and Debian's CNI plugins. The server runs outside them.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result};
use e2e::cluster::trireme;
use e2e::drift::shell;
use e2e::machine::Rack;

use crate::kernel::server::Server;

/// The server's address. The nodes have the addresses that follow it.
pub const SERVER_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const NODE_UNIT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../packaging/trireme-node.service"
);
/// Removes what a reboot removes from a machine's network namespace, which outlives the machine.
const RESET_NETWORK: &str = "nft flush ruleset
    for link in $(ip -brief link | grep -oE '^[^ @]+' | grep -vxE 'lo|eth0'); do ip link delete $link || true; done
    ip route flush table all protocol 84 || true";

pub struct Machines {
    pub rack: Rack,
    pub names: Vec<String>,
    pub server: Server,
    _scratch: tempfile::TempDir,
}

impl Machines {
    /// Starts `count` nodes with the given flags, after running `setup_script` on each. Call it inside
    /// [`e2e::isolation::in_private_network`].
    pub fn up(prefix: &str, count: u8, setup_script: &str, flags: &str) -> Result<Machines> {
        let scratch = tempfile::tempdir_in(e2e::test_directory())?;
        let trireme = trireme()?;
        let files = [
            &trireme,
            &trireme.with_file_name("trireme-shim"),
            &trireme.with_file_name("trireme-proxy"),
            Path::new(NODE_UNIT),
        ];
        // A name becomes part of an interface's name, which is limited to 15 bytes.
        let names: Vec<String> = (1..=count)
            .map(|number| format!("{prefix:.5}-{number}"))
            .collect();
        let mut rack = Rack::new()?;
        for (index, name) in names.iter().enumerate() {
            rack.add(name, &format!("192.0.2.{}", index + 2), &files)?;
        }

        let server = Server::start(SERVER_ADDRESS, scratch.path())?;
        let plugins = trireme_testing::peers().join("extensions/cni");
        for name in &names {
            rack.copy_directory(name, &plugins, "/opt/cni/bin")?;
            let address = rack.address(name)?;
            let script = format!(
                "mv trireme-node.service /etc/systemd/system; mv trireme* /usr/bin
                {setup_script}
                {}
                echo 'OPTIONS={} --address {address} {flags}' > /etc/default/trireme-node
                systemctl enable --now trireme-node",
                server.mirror_script(),
                server.node_flags()
            );
            rack.run(name, &script).with_context(|| rack.journals())?;
        }
        Ok(Machines {
            rack,
            names,
            server,
            _scratch: scratch,
        })
    }

    /// Cuts the power of all nodes, and waits until their agents run again.
    pub fn reboot(&mut self) -> Result<()> {
        for name in &self.names {
            self.rack.cut_power(name)?;
            shell(&Path::new("/run/netns").join(name), RESET_NETWORK)?;
            self.rack.power_on(name)?;
            self.rack.run(name, "systemctl start trireme-node")?;
        }
        Ok(())
    }
}
