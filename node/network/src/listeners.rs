//! Lists the listening TCP sockets of the current network namespace, with sock_diag(7). Unlike reading `/proc/net/tcp`,
//! this does not visit established connections.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::Socket;

use crate::netlink::{attributes, split_message};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKV6ONLY: u16 = 11;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u32 = 10;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: usize = 72;
/// The size of `inet_diag_msg`.
const REPLY_BYTES: usize = 72;

/// Returns the TCP ports on which a socket accepts connections to `address`.
pub fn listening_ports(address: IpAddr) -> io::Result<BTreeSet<u16>> {
    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    let mut ports = BTreeSet::new();
    'families: for family in [AF_INET, AF_INET6] {
        socket.send(&request(family), 0)?;
        loop {
            let (datagram, _) = socket.recv_from_full()?;
            let mut rest = &datagram[..];
            while let Some((header, body, next)) = split_message(rest) {
                if header.kind != SOCK_DIAG_BY_FAMILY {
                    // The last message of a dump holds 0 or a negated error number.
                    match body
                        .first_chunk()
                        .map_or(0, |code| i32::from_ne_bytes(*code))
                    {
                        0 => continue 'families,
                        code => return Err(io::Error::from_raw_os_error(-code)),
                    }
                }
                ports.extend(port_if_accepting(body, address));
                rest = next;
            }
        }
    }
    Ok(ports)
}

fn request(family: u8) -> [u8; REQUEST_BYTES] {
    let mut bytes = [0; REQUEST_BYTES];
    bytes[..4].copy_from_slice(&(REQUEST_BYTES as u32).to_ne_bytes());
    bytes[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes[6..8].copy_from_slice(&(NLM_F_REQUEST | NLM_F_DUMP).to_ne_bytes());
    bytes[16..18].copy_from_slice(&[family, IPPROTO_TCP]);
    bytes[20..24].copy_from_slice(&(1_u32 << TCP_LISTEN).to_ne_bytes());
    bytes
}

fn port_if_accepting(reply: &[u8], address: IpAddr) -> Option<u16> {
    let (socket, rest) = reply.split_at_checked(REPLY_BYTES)?;
    let bound = match socket[0] {
        AF_INET => IpAddr::from(*socket[8..].first_chunk::<4>()?),
        _ => IpAddr::from(*socket[8..].first_chunk::<16>()?).to_canonical(),
    };
    let accepts = match bound {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.is_ipv4(),
        any if any.is_unspecified() => {
            address.is_ipv6()
                || !attributes(rest).any(|attribute| attribute == (INET_DIAG_SKV6ONLY, &[1]))
        }
        specific => specific == address,
    };
    accepts.then_some(u16::from_be_bytes([socket[4], socket[5]]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_listeners_that_accept_the_address() {
        for (bind, expected) in [
            ("127.0.0.2:0", true),
            ("0.0.0.0:0", true),
            ("127.0.0.3:0", false),
        ] {
            let listener = std::net::TcpListener::bind(bind).unwrap();
            let ports = listening_ports([127, 0, 0, 2].into()).unwrap();
            assert_eq!(
                ports.contains(&listener.local_addr().unwrap().port()),
                expected,
                "{bind}"
            );
        }
    }
}
