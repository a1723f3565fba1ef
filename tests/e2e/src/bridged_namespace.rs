//! A network namespace that a bridge connects to the host, for test servers that run outside a cluster.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use trireme_network::{Cidr, topology};

pub(crate) struct BridgedNamespace {
    /// The name of both the bridge and the namespace.
    name: String,
    pub path: PathBuf,
    pub address: Ipv4Addr,
    /// A directory for the server's files. `scripts/with-test-directory.sh` finds the bridge and the namespace by the
    /// name of this directory.
    pub scratch: tempfile::TempDir,
}

impl BridgedNamespace {
    /// Creates the namespace with the address `.2` in the /24 `subnet`. The host has the address `.1`.
    pub fn create(name: String, subnet: [u8; 3]) -> Result<Self> {
        let in_subnet = |host| Ipv4Addr::new(subnet[0], subnet[1], subnet[2], host);
        let gateway = in_subnet(1);
        let scratch = tempfile::Builder::new()
            .prefix(&format!("{name}."))
            .tempdir_in(crate::test_directory())?;
        let namespace = Self {
            path: PathBuf::from(format!("/run/netns/{name}")),
            name,
            address: in_subnet(2),
            scratch,
        };

        // A test run that was killed may have left these behind.
        namespace.remove()?;
        topology::create_bridge(&namespace.name, cidr(gateway)?)?;
        topology::create_namespace(&namespace.path)?;
        topology::connect(
            &namespace.name,
            &namespace.path,
            &namespace.veth(),
            "eth0",
            cidr(namespace.address)?,
            Some(gateway),
        )?;
        Ok(namespace)
    }

    fn veth(&self) -> String {
        format!("{}v", self.name)
    }

    fn remove(&self) -> Result<()> {
        // The kernel destroys a namespace and its veth pair in the background, which may take longer than the start of
        // the next test.
        topology::delete_link(&self.veth())?;
        topology::delete_namespace(&self.path)?;
        topology::delete_link(&self.name)?;
        Ok(())
    }
}

impl Drop for BridgedNamespace {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            eprintln!("failed to remove {}: {error:#}", self.name);
        }
    }
}

fn cidr(address: Ipv4Addr) -> Result<Cidr> {
    Cidr::new(address, 24).context("24 is a valid prefix length")
}
