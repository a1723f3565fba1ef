//! PROXY protocol (versions 1 and 2) header, which passes the original client's addresses from a load balancer to
//! the proxy, or from the proxy to an upstream.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Buf as _;
use trireme_http_codec::h1::Transport;

/// Signature that starts a version 2 header.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2 with the LOCAL command: a connection that the proxy originates.
const LOCAL: u8 = 0x20;
/// Version 2 with the PROXY command: a connection on behalf of a client.
const PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;
const V1_PREFIX: &[u8] = b"PROXY ";
/// Maximum length of a version 1 header, including its CRLF.
const MAX_V1_BYTES: usize = 107;
/// Length of a version 2 header before its addresses. The header gives the length of the rest in 16 bits.
const V2_FIXED_BYTES: usize = 16;
/// Time within which the header must arrive. This is Envoy's default for listener filters.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The source and original destination of a downstream connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionAddresses {
    pub peer: SocketAddr,
    pub destination: SocketAddr,
}

/// The result of parsing the start of a connection.
#[derive(Debug, PartialEq, Eq)]
enum Parsed {
    Incomplete,
    Invalid,
    Header {
        length: usize,
        addresses: Option<ConnectionAddresses>,
    },
}

/// Reads the header from the start of a connection. Returns `None` if the header has no addresses, as in the health
/// checks of a load balancer.
///
/// # Errors
/// Fails if the connection fails or does not start with a valid header.
pub async fn read(transport: &mut Transport) -> io::Result<Option<ConnectionAddresses>> {
    let reading = async {
        loop {
            match parse(&transport.input) {
                Parsed::Incomplete => {}
                Parsed::Invalid => {
                    let message = "the connection does not start with a PROXY protocol header";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, message));
                }
                Parsed::Header { length, addresses } => {
                    transport.input.advance(length);
                    return Ok(addresses);
                }
            }
            if std::future::poll_fn(|context| transport.poll_fill(context)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    };
    tokio::time::timeout(READ_TIMEOUT, reading).await?
}

fn parse(input: &[u8]) -> Parsed {
    if input.starts_with(V1_PREFIX) {
        parse_v1(input)
    } else if input.starts_with(SIGNATURE) {
        parse_v2(input)
    } else if V1_PREFIX.starts_with(input) || SIGNATURE.starts_with(input) {
        Parsed::Incomplete
    } else {
        Parsed::Invalid
    }
}

fn parse_v1(input: &[u8]) -> Parsed {
    let window = &input[..input.len().min(MAX_V1_BYTES)];
    let Some(end) = window.windows(2).position(|pair| pair == b"\r\n") else {
        return match window.len() {
            MAX_V1_BYTES => Parsed::Invalid,
            _ => Parsed::Incomplete,
        };
    };

    let line = String::from_utf8_lossy(&input[V1_PREFIX.len()..end]);
    let socket = |family: &str, ip: &str, port: &str| {
        let address = SocketAddr::new(ip.parse().ok()?, port.parse().ok()?);
        (family == if address.is_ipv4() { "TCP4" } else { "TCP6" }).then_some(address)
    };
    let addresses = match line.split(' ').collect::<Vec<_>>()[..] {
        ["UNKNOWN", ..] => None,
        [family, from, to, from_port, to_port] => {
            match socket(family, from, from_port).zip(socket(family, to, to_port)) {
                Some((peer, destination)) => Some(ConnectionAddresses { peer, destination }),
                None => return Parsed::Invalid,
            }
        }
        _ => return Parsed::Invalid,
    };
    Parsed::Header {
        length: end + 2,
        addresses,
    }
}

fn parse_v2(input: &[u8]) -> Parsed {
    let Some(&[command, family, high, low]) = input.get(SIGNATURE.len()..V2_FIXED_BYTES) else {
        return Parsed::Incomplete;
    };
    let length = V2_FIXED_BYTES + usize::from(u16::from_be_bytes([high, low]));
    let Some(payload) = input.get(V2_FIXED_BYTES..length) else {
        return Parsed::Incomplete;
    };

    let addresses = match (command, family) {
        (LOCAL, _) => {
            return Parsed::Header {
                length,
                addresses: None,
            };
        }
        (PROXY, TCP_OVER_IPV4) => v2_addresses::<4>(payload),
        (PROXY, TCP_OVER_IPV6) => v2_addresses::<16>(payload),
        _ => None,
    };
    match addresses {
        Some(_) => Parsed::Header { length, addresses },
        None => Parsed::Invalid,
    }
}

/// Reads two IP addresses of `N` bytes and two ports. The TLVs that may follow are ignored.
fn v2_addresses<const N: usize>(payload: &[u8]) -> Option<ConnectionAddresses>
where
    IpAddr: From<[u8; N]>,
{
    let (from, rest) = payload.split_first_chunk::<N>()?;
    let (to, rest) = rest.split_first_chunk::<N>()?;
    let (from_port, rest) = rest.split_first_chunk()?;
    let to_port = rest.first_chunk()?;
    Some(ConnectionAddresses {
        peer: SocketAddr::new(IpAddr::from(*from), u16::from_be_bytes(*from_port)),
        destination: SocketAddr::new(IpAddr::from(*to), u16::from_be_bytes(*to_port)),
    })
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
    fn parsing_inverts_building_and_waits_for_the_whole_header() {
        let clients = [
            ends("10.0.0.1:4000", "10.0.0.2:80"),
            ends("[::1]:1", "[::2]:2"),
            None,
        ];
        for addresses in clients {
            for version in [1, 2] {
                let mut input = header(version, addresses);
                let length = input.len();
                for end in 0..length {
                    assert_eq!(parse(&input[..end]), Parsed::Incomplete);
                }
                input.extend(b"GET");
                assert_eq!(parse(&input), Parsed::Header { length, addresses });
            }
        }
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
