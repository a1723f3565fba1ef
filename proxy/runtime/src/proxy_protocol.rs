//! PROXY protocol (versions 1 and 2) header, which passes the original client's addresses to an upstream.

use std::net::{IpAddr, SocketAddr};

/// Signature that starts a version 2 header.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2 with the LOCAL command: a connection that the proxy originates.
const LOCAL: u8 = 0x20;
/// Version 2 with the PROXY command: a connection on behalf of a client.
const PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// The source and original destination of a downstream connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionAddresses {
    pub peer: SocketAddr,
    pub destination: SocketAddr,
}

/// Builds a version 1 or 2 header. If `client` is `None`, the header states that the proxy itself originated the
/// connection.
pub fn header(version: u8, client: Option<ConnectionAddresses>) -> Vec<u8> {
    let both = client.map(|client| (client.peer, client.destination));
    let both = both.filter(|(from, to)| from.is_ipv4() == to.is_ipv4());
    if version == 1 {
        let Some((from, to)) = both else {
            return b"PROXY UNKNOWN\r\n".to_vec();
        };
        let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
        let text = format!(
            "PROXY {family} {} {} {} {}\r\n",
            from.ip(),
            to.ip(),
            from.port(),
            to.port()
        );
        return text.into_bytes();
    }

    let mut header = SIGNATURE.to_vec();
    let Some((from, to)) = both else {
        header.extend([LOCAL, 0, 0, 0]);
        return header;
    };
    let mut addresses = Vec::with_capacity(36);
    for end in [from, to] {
        match end.ip() {
            IpAddr::V4(address) => addresses.extend(address.octets()),
            IpAddr::V6(address) => addresses.extend(address.octets()),
        }
    }

    for end in [from, to] {
        addresses.extend(end.port().to_be_bytes());
    }
    let family = match from.is_ipv4() {
        true => TCP_OVER_IPV4,
        false => TCP_OVER_IPV6,
    };
    header.extend([PROXY, family]);

    // Two addresses and two ports take at most 36 bytes.
    header.extend([0, u8::try_from(addresses.len()).unwrap_or(0)]);
    header.extend(addresses);
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(peer: &str, destination: &str) -> Option<ConnectionAddresses> {
        Some(ConnectionAddresses {
            peer: peer.parse().expect("valid address"),
            destination: destination.parse().expect("valid address"),
        })
    }

    #[test]
    fn headers_match_specification() {
        let v4 = ends("10.0.0.1:4000", "10.0.0.2:80");
        assert_eq!(header(1, v4), b"PROXY TCP4 10.0.0.1 10.0.0.2 4000 80\r\n");
        assert_eq!(
            header(1, ends("[::1]:1", "[::2]:2")),
            b"PROXY TCP6 ::1 ::2 1 2\r\n"
        );
        assert_eq!(
            header(1, ends("[::1]:1", "10.0.0.2:80")),
            b"PROXY UNKNOWN\r\n"
        );
        let rest = |header: Vec<u8>| header[SIGNATURE.len()..].to_vec();
        let binary = [
            0x21, 0x11, 0, 12, 10, 0, 0, 1, 10, 0, 0, 2, 0x0f, 0xa0, 0, 80,
        ];
        assert_eq!(rest(header(2, v4)), binary);
        assert_eq!(rest(header(2, None)), [0x20, 0, 0, 0]);
        assert_eq!(
            rest(header(2, ends("[::1]:1", "[::2]:2")))[..4],
            [0x21, 0x21, 0, 36]
        );
    }
}
