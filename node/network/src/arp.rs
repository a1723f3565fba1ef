//! Userspace ARP for L2 announcement of load balancer IPs, which are not assigned to any local interface. Sends
//! gratuitous ARP and replies to requests.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike, SockaddrStorage, bind,
    getsockname, recv, sendto, socket,
};

use crate::NetworkError;

pub type MacAddress = [u8; 6];

const BROADCAST: MacAddress = [0xff; 6];
/// Size of an ARP packet for IPv4 over Ethernet (RFC 826).
const PACKET_BYTES: usize = 28;
/// The fixed ARP header: hardware type Ethernet, protocol type IPv4, and their address lengths.
const HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
/// Marker that identifies the sender as a cluster node. It is carried in the target hardware address field of ARP
/// requests, because other hosts ignore that field.
const MARK: [u8; 4] = [0x02, b'T', b'R', b'I'];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Request,
    Reply,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    pub operation: Operation,
    pub sender_hardware: MacAddress,
    pub sender: Ipv4Addr,
    pub target_hardware: MacAddress,
    pub target: Ipv4Addr,
}

impl Packet {
    /// Returns the two gratuitous ARP packets that announce `address` at the MAC address `hardware`: a request and a
    /// reply. Both are needed because some hosts accept only requests and others only replies. The request also carries
    /// `rank`, this node's rank in the election of the node that announces the address.
    pub fn announcements(address: Ipv4Addr, hardware: MacAddress, rank: u8) -> [Packet; 2] {
        let reply = Packet {
            operation: Operation::Reply,
            sender_hardware: hardware,
            sender: address,
            target_hardware: hardware,
            target: address,
        };
        let request = Packet {
            operation: Operation::Request,
            target_hardware: mark(rank),
            ..reply
        };
        [request, reply]
    }

    /// Returns an ARP probe (RFC 5227), which checks whether `address` is in use without claiming it. `rank` is this
    /// node's rank in the announcer election for the address. If it is set, the probe is marked as coming from a
    /// cluster node, so that other cluster nodes ignore it.
    pub fn probe(address: Ipv4Addr, hardware: MacAddress, rank: Option<u8>) -> Packet {
        Packet {
            operation: Operation::Request,
            sender_hardware: hardware,
            sender: Ipv4Addr::UNSPECIFIED,
            target_hardware: rank.map_or([0; 6], mark),
            target: address,
        }
    }

    /// Returns the reply to this request, mapping its target address to `hardware`.
    pub fn reply(&self, hardware: MacAddress) -> Packet {
        Packet {
            operation: Operation::Reply,
            sender_hardware: hardware,
            sender: self.target,
            target_hardware: self.sender_hardware,
            target: self.sender,
        }
    }

    pub fn is_request(&self) -> bool {
        self.operation == Operation::Request
    }

    /// Returns true for a gratuitous ARP, in which the sender announces its own address.
    pub fn is_announcement(&self) -> bool {
        self.sender == self.target
    }

    /// Returns true for a request to resolve another host's address.
    pub fn is_query(&self) -> bool {
        self.is_request() && !self.is_announcement()
    }

    /// If a cluster node sent this ARP request, returns that node's rank in the election of the address's announcer.
    /// Such a request has `MARK` and the rank in its target hardware address.
    pub fn rank(&self) -> Option<u8> {
        let marked = self.is_request() && self.target_hardware[..4] == MARK;
        marked.then_some(self.target_hardware[4])
    }

    fn read(bytes: &[u8]) -> Option<Packet> {
        let bytes: &[u8; PACKET_BYTES] = bytes.first_chunk()?;
        if bytes[..6] != HEADER {
            return None;
        }
        let hardware = |at: usize| MacAddress::try_from(&bytes[at..at + 6]).ok();
        let address = |at: usize| <[u8; 4]>::try_from(&bytes[at..at + 4]).ok();
        Some(Packet {
            operation: match bytes[6..8] {
                [0, 1] => Operation::Request,
                [0, 2] => Operation::Reply,
                _ => return None,
            },
            sender_hardware: hardware(8)?,
            sender: address(14)?.into(),
            target_hardware: hardware(18)?,
            target: address(24)?.into(),
        })
    }

    fn write(&self) -> Vec<u8> {
        let operation = match self.operation {
            Operation::Request => 1,
            Operation::Reply => 2,
        };
        let mut bytes = HEADER.to_vec();
        bytes.extend([0, operation]);
        bytes.extend(self.sender_hardware);
        bytes.extend(self.sender.octets());
        bytes.extend(self.target_hardware);
        bytes.extend(self.target.octets());
        bytes
    }
}

fn mark(rank: u8) -> MacAddress {
    let [a, b, c, d] = MARK;
    [a, b, c, d, rank, 0]
}

/// A non-blocking packet socket that receives all ARP packets on one interface.
#[derive(Debug)]
pub struct ArpSocket {
    socket: OwnedFd,
    link: u32,
}

impl ArpSocket {
    /// Opens a socket on the interface with index `link` in the calling thread's network namespace.
    pub fn open(link: u32) -> Result<ArpSocket, NetworkError> {
        let open = || -> io::Result<ArpSocket> {
            let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
            // With protocol 0, the socket receives nothing until it is bound, so no packets from other interfaces are
            // queued.
            let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;
            bind(socket.as_raw_fd(), &link_address(link, [0; 6])?)?;
            Ok(ArpSocket { socket, link })
        };
        open().map_err(NetworkError::netlink(format!(
            "open an ARP socket on interface {link}"
        )))
    }

    /// Returns the interface's current MAC address.
    pub fn hardware(&self) -> io::Result<MacAddress> {
        // The kernel omits the unused bytes of the hardware address, and `LinkAddr` rejects such a short address.
        let local_address: SockaddrStorage = getsockname(self.socket.as_raw_fd())?;
        let hardware = local_address.as_link_addr().and_then(LinkAddr::addr);
        Ok(hardware.ok_or(Errno::EINVAL)?)
    }

    /// Sends a packet. Replies are unicast to their target. Requests and announcements are broadcast.
    pub fn send(&self, packet: &Packet) -> io::Result<()> {
        let to = match packet.operation {
            Operation::Reply if !packet.is_announcement() => packet.target_hardware,
            _ => BROADCAST,
        };
        let bytes = packet.write();
        let to = link_address(self.link, to)?;
        sendto(self.socket.as_raw_fd(), &bytes, &to, MsgFlags::empty())?;
        Ok(())
    }

    /// Returns the next valid ARP packet, or `None` if none is pending.
    pub fn receive(&self) -> io::Result<Option<Packet>> {
        // The buffer is larger than an ARP packet, because short Ethernet frames are padded.
        let mut buffer = [0_u8; 64];
        loop {
            let length = match recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => length,
                Err(Errno::EAGAIN) => return Ok(None),
                Err(Errno::EINTR) => continue,
                Err(error) => return Err(error.into()),
            };
            let packet = buffer.get(..length).and_then(Packet::read);
            if packet.is_some() {
                return Ok(packet);
            }
        }
    }
}

impl AsFd for ArpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

const SOCKADDR_BYTES: libc::socklen_t = size_of::<libc::sockaddr_ll>() as libc::socklen_t;

/// Returns the link-layer socket address for an interface and a MAC address.
fn link_address(link: u32, hardware: MacAddress) -> nix::Result<LinkAddr> {
    let [a, b, c, d, e, f] = hardware;
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as libc::c_ushort,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: link as libc::c_int,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [a, b, c, d, e, f, 0, 0],
    };
    // SAFETY: `address` is an initialized `sockaddr_ll` of the stated length, which `from_raw` copies.
    let address = unsafe { LinkAddr::from_raw((&raw const address).cast(), Some(SOCKADDR_BYTES)) };
    address.ok_or(Errno::EINVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_MAC: MacAddress = [2, 0, 0, 0, 0, 1];

    #[test]
    fn encoding_matches_rfc_826() {
        let address = Ipv4Addr::new(192, 0, 2, 7);
        let probe = Packet::probe(address, LOCAL_MAC, None);
        let bytes = probe.write();
        let expected = [
            0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0, 2, 7,
        ];
        assert_eq!(bytes, expected);
        let padded = [&bytes[..], &[0; 18]].concat();
        assert_eq!(Packet::read(&padded), Some(probe));
        for wrong in 0..8 {
            let mut bytes = bytes.clone();
            bytes[wrong] ^= 0x40;
            assert_eq!(Packet::read(&bytes), None);
        }
        assert_eq!(Packet::read(&bytes[..27]), None);
    }

    #[test]
    fn requests_carry_node_rank() {
        let address = Ipv4Addr::new(192, 0, 2, 7);
        let [request, reply] = Packet::announcements(address, LOCAL_MAC, 2);
        assert_eq!((request.rank(), reply.rank()), (Some(2), None));
        assert_eq!(Packet::probe(address, LOCAL_MAC, Some(0)).rank(), Some(0));
        let query = Packet::probe(address, LOCAL_MAC, None);
        assert_eq!(query.rank(), None);
        let response = query.reply([2, 0, 0, 0, 0, 9]);
        assert_eq!(
            (response.sender, response.target_hardware),
            (address, LOCAL_MAC)
        );
    }
}
