//! Learns from the kernel's netlink notifications that another program has changed the node's network.
//!
//! A notification names the netlink port of the program that caused it, which tells Trireme's own changes from those of
//! others. The monitor reports only which part of the network to check; it compares nothing itself.

use std::collections::BTreeSet;
use std::io;

use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::NetworkError;
use crate::netlink::{MessageHeader, ROUTE_PROTOCOL, split_message};
use crate::own_ports::is_own_port;
use crate::pod::LINK_PREFIX;
use crate::table::Table;

/// The kernel allocates this memory only while notifications wait. Rebuilding the table of 10,000 Services causes about
/// 20 MiB of them.
const SOCKET_BUFFER_BYTES: usize = 128 << 20;
const DATAGRAM_BYTES: usize = 32 << 10;

const ROUTE_GROUPS: [u32; 10] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_NEIGH,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_IPV6_NETCONF,
];

/// A part of the node's network that may no longer be as Trireme has set it up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Another program has written to one of Trireme's tables.
    Table(Table),
    /// A table of another program has changed.
    HostFirewall,
    /// The routes to other nodes, the tunnel, or an uplink.
    Routes,
    /// The interfaces of the pods, with their routes and neighbour entries.
    Pods,
    Addresses,
    Sysctls,
    /// Notifications were lost, so anything may have changed.
    Unknown,
}

/// The subscriptions of the calling thread's network namespace.
pub struct Monitor {
    nftables: AsyncFd<Socket>,
    routing: AsyncFd<Socket>,
    buffer: Vec<u8>,
}

impl Monitor {
    /// Subscribes to all changes. Must be called within a Tokio runtime.
    pub fn open() -> Result<Monitor, NetworkError> {
        Monitor::with_groups(&ROUTE_GROUPS)
    }

    /// Subscribes only to the changes of nftables.
    pub fn of_nftables() -> Result<Monitor, NetworkError> {
        Monitor::with_groups(&[])
    }

    fn with_groups(route_groups: &[u32]) -> Result<Monitor, NetworkError> {
        let open = || -> io::Result<Monitor> {
            Ok(Monitor {
                nftables: subscribe(NETLINK_NETFILTER, &[libc::NFNLGRP_NFTABLES as u32])?,
                routing: subscribe(NETLINK_ROUTE, route_groups)?,
                buffer: vec![0; DATAGRAM_BYTES],
            })
        };
        open().map_err(NetworkError::netlink("subscribe to network changes"))
    }

    /// Waits for the next changes. Cancel-safe.
    pub async fn changes(&mut self) -> BTreeSet<Change> {
        // An overflow of the socket's buffer is signalled as an error.
        let interest = Interest::READABLE | Interest::ERROR;
        let mut changes = BTreeSet::new();
        while changes.is_empty() {
            tokio::task::coop::consume_budget().await;
            let (ready, classify): (_, Classifier) = tokio::select! {
                ready = self.nftables.ready(interest) => (ready, classify_nftables),
                ready = self.routing.ready(interest) => (ready, classify_routing),
            };
            let Ok(mut ready) = ready else {
                // The runtime is shutting down.
                return std::future::pending().await;
            };

            let length = match ready.try_io(|socket| socket.get_ref().recv(&mut self.buffer, 0)) {
                Err(_would_block) => continue,
                Ok(Err(_overflow)) => return BTreeSet::from([Change::Unknown]),
                Ok(Ok(length)) => length,
            };
            let mut rest = &self.buffer[..length];
            while let Some((header, body, next)) = split_message(rest) {
                changes.extend(classify(&header, body));
                rest = next;
            }
        }
        changes
    }
}

fn subscribe(protocol: i32, groups: &[u32]) -> io::Result<AsyncFd<Socket>> {
    let socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.set_nonblocking(true)?;
    // In a user namespace, the system's limit applies instead.
    if setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES).is_err() {
        setsockopt(&socket, sockopt::RcvBuf, &SOCKET_BUFFER_BYTES)?;
    }
    for group in groups {
        socket.add_membership(*group)?;
    }
    // SAFETY: a `Socket` keeps the same descriptor open for its lifetime.
    Ok(unsafe { AsyncFd::register(socket)? })
}

type Classifier = fn(&MessageHeader, &[u8]) -> Vec<Change>;

fn classify_nftables(header: &MessageHeader, body: &[u8]) -> Vec<Change> {
    let kind = i32::from(header.kind & 0xff);
    if kind == libc::NFT_MSG_NEWGEN || is_own_port(header.port) {
        return Vec::new();
    }
    match (Table::of_message(body), kind) {
        (Some(table), _) => vec![Change::Table(table)],
        // Programs such as fail2ban change their sets all the time.
        (None, libc::NFT_MSG_NEWSETELEM | libc::NFT_MSG_DELSETELEM) => Vec::new(),
        (None, _) => vec![Change::HostFirewall],
    }
}

/// Trireme's own routing changes are reported too. Checking them finds no difference, and changes nothing.
fn classify_routing(header: &MessageHeader, body: &[u8]) -> Vec<Change> {
    match header.kind {
        // When a link goes down, the kernel removes its IPv4 routes without a notification.
        libc::RTM_NEWLINK | libc::RTM_DELLINK => {
            match crate::netlink::link_name(body).is_some_and(|name| name.starts_with(LINK_PREFIX))
            {
                true => vec![Change::Pods],
                false => vec![Change::Routes, Change::Pods, Change::Addresses],
            }
        }
        // Removing an address also removes the routes that use it as their source.
        libc::RTM_NEWADDR | libc::RTM_DELADDR if !is_pod_interface(body) => {
            vec![Change::Routes, Change::Pods, Change::Addresses]
        }
        libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH => match interface_of(body) {
            Some(name) if name.starts_with(LINK_PREFIX) => vec![Change::Pods],
            Some(name) if name.starts_with("trireme-") => vec![Change::Routes],
            _ => Vec::new(),
        },
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE if is_relevant_route(header, body) => {
            vec![Change::Routes, Change::Pods]
        }
        libc::RTM_DELRULE => vec![Change::Routes],
        libc::RTM_NEWNETCONF => vec![Change::Sysctls],
        _ => Vec::new(),
    }
}

/// Returns the name of the interface of an address or a neighbour entry.
fn interface_of(body: &[u8]) -> Option<String> {
    let index = u32::from_ne_bytes(*body.get(4..)?.first_chunk()?);
    let name = nix::net::if_::if_indextoname(index).ok()?;
    name.into_string().ok()
}

/// An interface that no longer exists counts as a pod's. If it was not, its own notification says so.
fn is_pod_interface(body: &[u8]) -> bool {
    interface_of(body).is_none_or(|name| name.is_empty() || name.starts_with(LINK_PREFIX))
}

/// Returns true if one of Trireme's routes was deleted or may have been replaced, or if the default route has changed. The
/// other routes of a routing daemon are ignored, because they can change thousands of times a second.
fn is_relevant_route(header: &MessageHeader, body: &[u8]) -> bool {
    let [_family, prefix, _, _, _table, protocol, ..] = *body else {
        return false;
    };
    match protocol {
        ROUTE_PROTOCOL => header.kind == libc::RTM_DELROUTE,
        _ => prefix == 0 || i32::from(header.flags) & libc::NLM_F_REPLACE != 0,
    }
}
