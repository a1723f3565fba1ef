//! Blocking rtnetlink client with one request in flight. Replies are parsed as raw attributes, so that additions in
//! newer kernels cannot break parsing.

mod inventory;
mod reply;
mod rule;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use libc::NETLINK_ROUTE;
use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::{Socket, SocketAddr};

use crate::namespace::run_in;
use crate::{Address, Cidr, NetworkError};
use reply::{Reply, read_link, read_route};

pub(crate) use inventory::{Entry, Inventory};
pub(crate) use reply::{MessageHeader, attributes, link_name, split_message};

/// Receive buffer size. The kernel sends at most 32 KiB per dump datagram, and a single reply with statistics is about
/// 2 KiB.
const RECEIVE_BYTES: usize = 64 * 1024;

/// The value of the kernel's route `protocol` field that marks a route as created by Trireme. It is the ASCII code of
/// `T`.
pub(crate) const ROUTE_PROTOCOL: u8 = 84;

pub(crate) struct Netlink {
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

/// The attributes of a network interface that this crate uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub index: u32,
    pub name: String,
    pub alias: Option<String>,
    pub mtu: u32,
    pub is_up: bool,
    pub hardware: Option<[u8; 6]>,
    /// True if the interface is a port of a bridge or a bond.
    pub has_controller: bool,
}

/// A kernel route, either read from a routing table or to be added to one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route<A = Ipv4Addr> {
    pub destination: Cidr<A>,
    pub gateway: Option<A>,
    pub link: u32,
}

/// Additional options for adding a [`Route`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct RouteDetail<A = Ipv4Addr> {
    /// Preferred source address for locally generated packets.
    pub source: Option<A>,
    /// Treats the gateway as directly reachable even if it is not in a subnet of the interface.
    pub onlink: bool,
    /// Adds the route with the `static` protocol instead of Trireme's protocol number, so that [`Netlink::own_routes`]
    /// does not list the route.
    pub foreign: bool,
}

impl<A> Default for RouteDetail<A> {
    fn default() -> RouteDetail<A> {
        RouteDetail {
            source: None,
            onlink: false,
            foreign: false,
        }
    }
}

impl Netlink {
    /// Opens a socket in the calling thread's network namespace. It stays bound to that namespace.
    pub fn open() -> Result<Netlink, NetworkError> {
        let open = || -> io::Result<Socket> {
            let socket = Socket::new(NETLINK_ROUTE)?;
            socket.bind_auto()?;
            socket.connect(&SocketAddr::new(0, 0))?;
            Ok(socket)
        };
        let socket = open().map_err(NetworkError::netlink("open an rtnetlink socket"))?;
        Ok(Netlink {
            socket,
            sequence: 0,
            buffer: vec![0; RECEIVE_BYTES],
        })
    }

    pub fn open_in(path: &Path) -> Result<Netlink, NetworkError> {
        run_in(path, Netlink::open)?
    }

    fn request(&mut self, message: RouteNetlinkMessage, flags: u16) -> io::Result<Vec<Reply>> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut packet =
            NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::from(message));
        packet.header.flags = NLM_F_REQUEST | flags;
        packet.header.sequence_number = self.sequence;

        let mut bytes = Vec::new();
        packet.emit(&mut bytes).map_err(io::Error::other)?;
        self.socket.send(&bytes, 0)?;
        let mut replies = Vec::new();
        loop {
            let length = self.socket.recv(&mut self.buffer, 0)?;
            let mut rest = &self.buffer[..length];
            while let Some((header, body, next)) = split_message(rest) {
                rest = next;
                if header.sequence != self.sequence {
                    continue;
                }
                match i32::from(header.kind) {
                    libc::NLMSG_ERROR => {
                        let code = body
                            .get(..4)
                            .and_then(|code| code.try_into().ok())
                            .map_or(0, i32::from_ne_bytes);
                        return if code == 0 {
                            Ok(replies)
                        } else {
                            Err(io::Error::from_raw_os_error(-code))
                        };
                    }
                    libc::NLMSG_DONE => return Ok(replies),
                    _ => replies.push(Reply {
                        kind: header.kind,
                        body: body.to_vec(),
                    }),
                }
            }
        }
    }

    fn change(
        &mut self,
        operation: String,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<(), NetworkError> {
        self.request(message, NLM_F_ACK | flags)
            .map(drop)
            .map_err(NetworkError::netlink(operation))
    }

    // Operations on network interfaces (links).

    pub fn links(&mut self) -> Result<Vec<Link>, NetworkError> {
        let replies = self
            .request(
                RouteNetlinkMessage::GetLink(LinkMessage::default()),
                NLM_F_DUMP,
            )
            .map_err(NetworkError::netlink("list the network interfaces"))?;
        Ok(replies.iter().filter_map(read_link).collect())
    }

    pub fn find_link(&mut self, name: &str) -> Result<Option<Link>, NetworkError> {
        let mut message = LinkMessage::default();
        message
            .attributes
            .push(LinkAttribute::IfName(name.to_owned()));
        match self.request(RouteNetlinkMessage::GetLink(message), NLM_F_ACK) {
            Ok(replies) => Ok(replies.iter().find_map(read_link)),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(NetworkError::netlink(format!("look up interface {name}"))(
                error,
            )),
        }
    }

    pub fn link(&mut self, name: &str) -> Result<Link, NetworkError> {
        self.find_link(name)?.ok_or_else(|| NetworkError::NoLink {
            name: name.to_owned(),
        })
    }

    pub fn link_by_index(&mut self, index: u32) -> Result<Option<Link>, NetworkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        match self.request(RouteNetlinkMessage::GetLink(message), NLM_F_ACK) {
            Ok(replies) => Ok(replies.iter().find_map(read_link)),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(NetworkError::netlink(format!("look up interface {index}"))(
                error,
            )),
        }
    }

    /// Creates a veth pair in one request. `end` is created in this namespace and is brought up. `peer` stays down, and
    /// is created in `peer_namespace`, or in this namespace if `peer_namespace` is `None`.
    pub fn add_veth(
        &mut self,
        end: &VethEnd<'_>,
        peer: &VethEnd<'_>,
        peer_namespace: Option<&impl AsFd>,
    ) -> Result<(), NetworkError> {
        let mut peer_message = peer.message();
        if let Some(namespace) = peer_namespace {
            peer_message
                .attributes
                .push(LinkAttribute::NetNsFd(namespace.as_fd().as_raw_fd()));
        }
        let mut message = end.message();
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        message.attributes.push(LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Veth),
            LinkInfo::Data(InfoData::Veth(vec![InfoVeth::Peer(peer_message)])),
        ]));
        self.change(
            format!("create the veth pair {} and {}", end.name, peer.name),
            RouteNetlinkMessage::NewLink(message),
            NLM_F_CREATE | NLM_F_EXCL,
        )
    }

    /// Creates an interface of a kind that needs no parameters.
    pub fn add_link(&mut self, name: &str, kind: InfoKind) -> Result<(), NetworkError> {
        let mut message = LinkMessage::default();
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        message
            .attributes
            .push(LinkAttribute::IfName(name.to_owned()));
        message
            .attributes
            .push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind)]));
        self.change(
            format!("create the interface {name}"),
            RouteNetlinkMessage::NewLink(message),
            NLM_F_CREATE | NLM_F_EXCL,
        )
    }

    pub fn add_vxlan(
        &mut self,
        name: &str,
        id: u32,
        port: u16,
        local: IpAddr,
        hardware: [u8; 6],
        mtu: u32,
    ) -> Result<(), NetworkError> {
        let mut message = LinkMessage::default();
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        message
            .attributes
            .push(LinkAttribute::IfName(name.to_owned()));
        message
            .attributes
            .push(LinkAttribute::Address(hardware.to_vec()));
        message.attributes.push(LinkAttribute::Mtu(mtu));
        message.attributes.push(LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Vxlan),
            LinkInfo::Data(InfoData::Vxlan(vec![
                InfoVxlan::Id(id),
                match local {
                    IpAddr::V4(local) => InfoVxlan::Local(local),
                    IpAddr::V6(local) => InfoVxlan::Local6(local),
                },
                InfoVxlan::Learning(false),
                InfoVxlan::Port(port),
            ])),
        ]));
        self.change(
            format!("create the VXLAN interface {name}"),
            RouteNetlinkMessage::NewLink(message),
            NLM_F_CREATE | NLM_F_EXCL,
        )
    }

    pub fn set_up(&mut self, index: u32) -> Result<(), NetworkError> {
        self.set_state(index, LinkFlags::Up, "up")
    }

    pub fn set_down(&mut self, index: u32) -> Result<(), NetworkError> {
        self.set_state(index, LinkFlags::empty(), "down")
    }

    fn set_state(&mut self, index: u32, flags: LinkFlags, state: &str) -> Result<(), NetworkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.header.flags = flags;
        message.header.change_mask = LinkFlags::Up;
        self.change(
            format!("set interface {index} {state}"),
            RouteNetlinkMessage::NewLink(message),
            0,
        )
    }

    /// Brings an interface up, with this MTU and this MAC address.
    pub fn configure_link(
        &mut self,
        link: &Link,
        mtu: u32,
        hardware: Option<[u8; 6]>,
    ) -> Result<(), NetworkError> {
        let mut message = LinkMessage::default();
        message.header.index = link.index;
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        message.attributes.push(LinkAttribute::Mtu(mtu));
        // Setting even the same address would flush the interface's neighbour entries.
        if let Some(hardware) = hardware.filter(|hardware| link.hardware != Some(*hardware)) {
            message
                .attributes
                .push(LinkAttribute::Address(hardware.to_vec()));
        }
        self.change(
            format!("configure the interface {}", link.name),
            RouteNetlinkMessage::NewLink(message),
            0,
        )
    }

    pub fn set_alias(&mut self, index: u32, alias: &str) -> Result<(), NetworkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message
            .attributes
            .push(LinkAttribute::IfAlias(alias.to_owned()));
        self.change(
            format!("set the alias of interface {index}"),
            RouteNetlinkMessage::NewLink(message),
            0,
        )
    }

    pub fn set_controller(&mut self, index: u32, controller: u32) -> Result<(), NetworkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message
            .attributes
            .push(LinkAttribute::Controller(controller));
        self.change(
            format!("attach interface {index} to its bridge"),
            RouteNetlinkMessage::NewLink(message),
            0,
        )
    }

    /// Deletes an interface. Succeeds if it does not exist.
    pub fn delete_link(&mut self, index: u32) -> Result<(), NetworkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        tolerate(
            self.change(
                format!("delete interface {index}"),
                RouteNetlinkMessage::DelLink(message),
                0,
            ),
            &[libc::ENODEV],
        )
    }

    // Operations on the IP addresses of network interfaces.

    /// Adds an address to an interface. Succeeds if it is already assigned.
    pub fn add_address<A: Address>(
        &mut self,
        index: u32,
        address: Cidr<A>,
        scope: AddressScope,
    ) -> Result<(), NetworkError> {
        let local: IpAddr = address.address().into();
        // Replacing an address causes a notification even if nothing changes.
        if self.has_address(index, local)? {
            return Ok(());
        }

        let mut message = AddressMessage::default();
        message.header.family = AddressFamily::from(A::FAMILY_NUMBER);
        message.header.prefix_len = address.prefix();
        message.header.scope = scope;
        message.header.index = index;
        message.attributes.push(AddressAttribute::Address(local));
        message.attributes.push(AddressAttribute::Local(local));

        let last: IpAddr = address.last().into();
        match last {
            IpAddr::V4(last) if address.prefix() < 31 => {
                message.attributes.push(AddressAttribute::Broadcast(last));
            }
            IpAddr::V4(_) => {}
            // The address is known to be unique, so skip duplicate address detection.
            IpAddr::V6(_) => {
                let flags = AddressAttribute::Flags(AddressFlags::NoDad);
                message.attributes.push(flags);
                // IPv6 has no host scope. Mark the address as deprecated instead, so that the kernel does not choose it
                // as the source address of outgoing packets.
                if scope == AddressScope::Host {
                    let mut lifetimes = AddressCacheInfo::default();
                    lifetimes.ifa_valid = u32::MAX;
                    message
                        .attributes
                        .push(AddressAttribute::CacheInfo(lifetimes));
                }
            }
        }

        self.change(
            format!("add address {address} to interface {index}"),
            RouteNetlinkMessage::NewAddress(message),
            NLM_F_CREATE | NLM_F_REPLACE,
        )
    }

    /// Removes an address from an interface. Succeeds if it is not assigned.
    pub fn delete_address<A: Address>(
        &mut self,
        index: u32,
        address: Cidr<A>,
    ) -> Result<(), NetworkError> {
        let mut message = AddressMessage::default();
        message.header.family = AddressFamily::from(A::FAMILY_NUMBER);
        message.header.prefix_len = address.prefix();
        message.header.index = index;
        message
            .attributes
            .push(AddressAttribute::Local(address.address().into()));
        tolerate(
            self.change(
                format!("delete address {address} from interface {index}"),
                RouteNetlinkMessage::DelAddress(message),
                0,
            ),
            &[libc::EADDRNOTAVAIL, libc::ENODEV],
        )
    }

    // Operations on the kernel's neighbor table.

    /// Adds a permanent neighbor entry. If `forwarding` is true, adds a forwarding database (FDB) entry to a VXLAN
    /// interface instead, and `address` is the remote tunnel endpoint.
    pub fn add_neighbour<A: Address>(
        &mut self,
        index: u32,
        address: A,
        hardware: [u8; 6],
        forwarding: bool,
    ) -> Result<(), NetworkError> {
        let mut message = NeighbourMessage::default();
        message.header.family = if forwarding {
            AddressFamily::Bridge
        } else {
            AddressFamily::from(A::FAMILY_NUMBER)
        };
        message.header.ifindex = index;
        message.header.state = NeighbourState::Permanent;
        if forwarding {
            message.header.flags = NeighbourFlags::Own;
        }

        let destination: IpAddr = address.into();
        message
            .attributes
            .push(NeighbourAttribute::Destination(destination.into()));
        message
            .attributes
            .push(NeighbourAttribute::LinkLayerAddress(hardware.to_vec()));
        self.change(
            format!("add neighbour {address} to interface {index}"),
            RouteNetlinkMessage::NewNeighbour(message),
            NLM_F_CREATE | NLM_F_REPLACE,
        )
    }

    // Operations on the kernel's routing tables.

    pub fn add_route<A: Address>(
        &mut self,
        route: &Route<A>,
        detail: RouteDetail<A>,
    ) -> Result<(), NetworkError> {
        self.add_route_in(RouteHeader::RT_TABLE_MAIN, route, detail)
    }

    pub fn add_route_in<A: Address>(
        &mut self,
        table: u8,
        route: &Route<A>,
        detail: RouteDetail<A>,
    ) -> Result<(), NetworkError> {
        let mut message = route_message(table, route);
        if let Some(source) = detail.source {
            message
                .attributes
                .push(RouteAttribute::PrefSource(route_address(source)));
        }
        if detail.foreign {
            message.header.protocol = RouteProtocol::Static;
        }
        if detail.onlink {
            message.header.flags |= RouteFlags::OnLink;
        }
        self.change(
            format!("add the route to {}", route.destination),
            RouteNetlinkMessage::NewRoute(message),
            NLM_F_CREATE | NLM_F_REPLACE,
        )
    }

    /// Deletes a route. Succeeds if it does not exist.
    pub fn delete_route<A: Address>(&mut self, route: &Route<A>) -> Result<(), NetworkError> {
        self.delete_route_in(RouteHeader::RT_TABLE_MAIN, route)
    }

    pub fn delete_route_in<A: Address>(
        &mut self,
        table: u8,
        route: &Route<A>,
    ) -> Result<(), NetworkError> {
        tolerate(
            self.change(
                format!("delete the route to {}", route.destination),
                RouteNetlinkMessage::DelRoute(route_message(table, route)),
                0,
            ),
            &[libc::ESRCH, libc::ENODEV],
        )
    }

    /// Deletes a route from the main table, whichever program has added it. Succeeds if it does not exist.
    pub fn delete_any_route<A: Address>(&mut self, route: &Route<A>) -> Result<(), NetworkError> {
        let mut message = route_message(RouteHeader::RT_TABLE_MAIN, route);
        message.header.protocol = RouteProtocol::Unspec;
        message.header.scope = RouteScope::Nowhere;
        let operation = format!("delete the route to {}", route.destination);
        let deleted = self.change(operation, RouteNetlinkMessage::DelRoute(message), 0);
        tolerate(deleted, &[libc::ESRCH])
    }

    /// Returns true if any table has a default route with several gateways.
    pub fn has_multipath_default_route<A: Address>(&mut self) -> Result<bool, NetworkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::from(A::FAMILY_NUMBER);
        let replies = self
            .request(RouteNetlinkMessage::GetRoute(message), NLM_F_DUMP)
            .map_err(NetworkError::netlink("list the routes"))?;
        let mut routes = replies
            .iter()
            .filter_map(|reply| read_route::<A>(reply, None));
        // Such a route has no interface of its own.
        Ok(routes.any(|route| route.destination.prefix() == 0 && route.link == 0))
    }

    /// Deletes all default routes of an IP family from the main table, including those of other programs.
    pub fn delete_default_routes<A: Address>(&mut self) -> Result<(), NetworkError> {
        let mut any_default = RouteMessage::default();
        any_default.header.address_family = AddressFamily::from(A::FAMILY_NUMBER);
        any_default.header.table = RouteHeader::RT_TABLE_MAIN;
        any_default.header.scope = RouteScope::Nowhere;

        // Each request deletes one route.
        loop {
            let request = RouteNetlinkMessage::DelRoute(any_default.clone());
            let deleted = self.change("delete a default route".to_owned(), request, 0);
            if deleted.is_err() {
                // In IPv6, the last request matches the kernel's own entry for unreachable addresses.
                return tolerate(deleted, &[libc::ESRCH, libc::ENOENT]);
            }
        }
    }

    /// Returns the routes in the main table that have Trireme's protocol number.
    pub fn own_routes<A: Address>(&mut self) -> Result<Vec<Route<A>>, NetworkError> {
        self.own_routes_in(RouteHeader::RT_TABLE_MAIN)
    }

    /// Returns the routes in `table` that have Trireme's protocol number.
    pub fn own_routes_in<A: Address>(&mut self, table: u8) -> Result<Vec<Route<A>>, NetworkError> {
        let routes = self.own_routes_with_sources(table)?.into_iter();
        Ok(routes.map(|(route, _)| route).collect())
    }

    /// Like [`Netlink::own_routes_in`], with the preferred source address of each route.
    pub fn own_routes_with_sources<A: Address>(
        &mut self,
        table: u8,
    ) -> Result<Vec<(Route<A>, Option<A>)>, NetworkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::from(A::FAMILY_NUMBER);
        let replies = self
            .request(RouteNetlinkMessage::GetRoute(message), NLM_F_DUMP)
            .map_err(NetworkError::netlink("list the routes"))?;
        Ok(replies
            .iter()
            .filter_map(|message| {
                Some((
                    read_route(message, Some(table))?,
                    reply::read_route_source(message),
                ))
            })
            .collect())
    }

    /// Returns the route that the kernel would use for `address`, or `None` if it is unreachable.
    pub fn route_to<A: Address>(&mut self, address: A) -> Result<Option<Route<A>>, NetworkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::from(A::FAMILY_NUMBER);
        message.header.destination_prefix_length = A::BITS;
        message
            .attributes
            .push(RouteAttribute::Destination(route_address(address)));
        match self.request(RouteNetlinkMessage::GetRoute(message), NLM_F_ACK) {
            Ok(replies) => Ok(replies.iter().find_map(|reply| read_route(reply, None))),
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ENETUNREACH | libc::EHOSTUNREACH)
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(NetworkError::netlink(format!(
                "look up the route to {address}"
            ))(error)),
        }
    }
}

/// One end of a veth pair.
pub(crate) struct VethEnd<'a> {
    pub name: &'a str,
    pub hardware: Option<[u8; 6]>,
    pub mtu: Option<u32>,
}

impl VethEnd<'_> {
    fn message(&self) -> LinkMessage {
        let mut message = LinkMessage::default();
        message
            .attributes
            .push(LinkAttribute::IfName(self.name.to_owned()));
        if let Some(hardware) = self.hardware {
            message
                .attributes
                .push(LinkAttribute::Address(hardware.to_vec()));
        }
        if let Some(mtu) = self.mtu {
            message.attributes.push(LinkAttribute::Mtu(mtu));
        }
        message
    }
}

fn route_address<A: Address>(address: A) -> RouteAddress {
    let address: IpAddr = address.into();
    address.into()
}

fn route_message<A: Address>(table: u8, route: &Route<A>) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = AddressFamily::from(A::FAMILY_NUMBER);
    message.header.table = table;
    message.header.protocol = RouteProtocol::Other(ROUTE_PROTOCOL);
    message.header.scope = if route.gateway.is_some() {
        RouteScope::Universe
    } else {
        RouteScope::Link
    };
    message.header.kind = RouteType::Unicast;
    if table == libc::RT_TABLE_LOCAL {
        message.header.kind = RouteType::Local;
        message.header.scope = RouteScope::Host;
    }
    message.header.destination_prefix_length = route.destination.prefix();
    if route.destination.prefix() > 0 {
        let network = route_address(route.destination.network());
        message
            .attributes
            .push(RouteAttribute::Destination(network));
    }
    if let Some(gateway) = route.gateway {
        message
            .attributes
            .push(RouteAttribute::Gateway(route_address(gateway)));
    }
    message.attributes.push(RouteAttribute::Oif(route.link));
    message
}

fn tolerate(result: Result<(), NetworkError>, codes: &[i32]) -> Result<(), NetworkError> {
    match result {
        Err(NetworkError::Netlink { source, .. })
            if source
                .raw_os_error()
                .is_some_and(|code| codes.contains(&code)) =>
        {
            Ok(())
        }
        other => other,
    }
}

/// Validates a network interface name against the kernel's rules.
pub(crate) fn check_link_name(name: &str) -> Result<(), NetworkError> {
    let reason = if name.is_empty() {
        "it is empty"
    } else if name.len() > 15 {
        "it is longer than 15 bytes"
    } else if name.contains('/')
        || name.contains(':')
        || name.contains(char::is_whitespace)
        || name.starts_with('.')
    {
        "it contains '/', ':' or whitespace, or starts with '.'"
    } else {
        return Ok(());
    };
    Err(NetworkError::BadLinkName {
        name: name.to_owned(),
        reason,
    })
}
