//! The veth pair of one pod: its creation, and its restoration after another program has changed the node's end.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use trireme_cidr::CidrAddress;

use super::{NODE_MAC, POD_INTERFACE, alias, configure_pod, host_route, remove_interface};
use crate::namespace::{self, run_in};
use crate::netlink::{Entry, Inventory, Link, Netlink, RouteDetail, VethEnd};
use crate::{Addresses, NetworkError, Repair, sysctl};

/// The desired state of a pod's veth pair.
#[derive(Debug)]
pub(super) struct PodInterface {
    pub pod_uid: String,
    pub netns: PathBuf,
    pub addresses: Addresses,
    /// The name of the node's end.
    pub name: String,
    pub mtu: u32,
    /// The source of the node's IPv4 packets to the pod. If it is `0.0.0.0`, the kernel chooses one.
    pub node_ip: Ipv4Addr,
}

impl PodInterface {
    /// Returns a locally administered MAC address, which is unique for each pod IP on the node.
    fn pod_mac(&self) -> [u8; 6] {
        let number = self.addresses.ipv4().map(CidrAddress::to_integer);
        let number = number.or(self.addresses.ipv6().map(CidrAddress::to_integer));
        let [.., a, b, c, d] = number.unwrap_or_default().to_be_bytes();
        [0x02, 0x54, a, b, c, d]
    }

    /// Creates and configures both ends. After an error, neither exists.
    pub fn create(&self, node: &mut Netlink) -> Result<(), NetworkError> {
        node.add_veth(
            &VethEnd {
                name: &self.name,
                hardware: Some(NODE_MAC),
                mtu: Some(self.mtu),
            },
            &VethEnd {
                name: POD_INTERFACE,
                hardware: Some(self.pod_mac()),
                mtu: Some(self.mtu),
            },
            Some(&namespace::open(&self.netns)?),
        )?;

        let link = node.link(&self.name)?;
        let configured = run_in(&self.netns, || configure_pod(&self.addresses))
            .and_then(|inside| inside)
            .and_then(|()| sysctl::reapply_to_interface(&self.name))
            .and_then(|()| self.configure_node_end(node, link.index));
        configured.inspect_err(|_| {
            let _ = node.delete_link(link.index);
        })
    }

    pub fn keep_sysctls(&self) -> Result<(), NetworkError> {
        let name = &self.name;
        if self.addresses.ipv4().is_some() {
            sysctl::keep(&format!("net/ipv4/conf/{name}/forwarding"), "1")?;
        }
        if self.addresses.ipv6().is_some() {
            sysctl::keep(&format!("net/ipv6/conf/{name}/disable_ipv6"), "0")?;
            // Ignore router advertisements from the pod.
            sysctl::keep(&format!("net/ipv6/conf/{name}/accept_ra"), "0")?;
        }
        Ok(())
    }

    fn configure_node_end(&self, node: &mut Netlink, link: u32) -> Result<(), NetworkError> {
        self.keep_sysctls()?;
        if let Some(ip) = self.addresses.ipv4() {
            node.add_neighbour(link, ip, self.pod_mac(), false)?;
            let detail = RouteDetail {
                source: self.ipv4_source(),
                ..RouteDetail::default()
            };
            node.add_route(&host_route(ip, link), detail)?;
        }
        if let Some(ip) = self.addresses.ipv6() {
            node.add_neighbour(link, ip, self.pod_mac(), false)?;
            node.add_route(&host_route(ip, link), RouteDetail::default())?;
        }
        // Set the alias last. After an agent restart, it shows that this pod's network was set up completely.
        node.set_alias(link, &alias(&self.pod_uid, &self.addresses))
    }

    /// Restores whatever differs from the desired state, and adds it to `repairs`.
    pub fn restore(
        &self,
        node: &mut Netlink,
        inventory: &Inventory,
        repairs: &mut Vec<Repair>,
    ) -> Result<(), NetworkError> {
        let link = inventory.links.iter().find(|link| link.name == self.name);
        // The node's end was deleted, renamed, moved to another namespace or attached to a bridge.
        let Some(link) = link.filter(|link| !link.has_controller) else {
            run_in(&self.netns, remove_interface)??;
            self.create(node)?;
            repairs.push(Repair::of_link(&self.name));
            return Ok(());
        };

        let mut found = Vec::new();
        if !self.has_attributes(link) {
            node.configure_link(link, self.mtu, Some(NODE_MAC))?;
            found.push(Repair::of_link(&self.name));
        }
        let expected = self
            .addresses
            .iter()
            .flat_map(|ip| self.entries(ip, link.index));
        let missing = expected.filter(|entry| !inventory.entries.contains(entry));
        found.extend(missing.map(|entry| Repair::from(&entry)));
        if !found.is_empty() {
            self.configure_node_end(node, link.index)?;
        }
        repairs.append(&mut found);
        Ok(())
    }

    fn has_attributes(&self, link: &Link) -> bool {
        link.is_up
            && link.mtu == self.mtu
            && link.hardware == Some(NODE_MAC)
            && link.alias == Some(alias(&self.pod_uid, &self.addresses))
    }

    /// Returns the source address of the node's own IPv4 packets to the pod.
    fn ipv4_source(&self) -> Option<Ipv4Addr> {
        Some(self.node_ip).filter(|ip| !ip.is_unspecified())
    }

    fn entries(&self, address: IpAddr, link: u32) -> [Entry; 2] {
        let route = Entry::Route {
            table: libc::RT_TABLE_MAIN,
            destination: address,
            prefix: address.bit_length(),
            gateway: None,
            source: self
                .ipv4_source()
                .filter(|_| address.is_ipv4())
                .map(IpAddr::V4),
            link,
        };
        let neighbour = Entry::Neighbour {
            link,
            address,
            hardware: self.pod_mac(),
        };
        [route, neighbour]
    }
}
