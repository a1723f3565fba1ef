//! The `Net` implementation that uses kernel sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::{
    Accepted, ConnectOptions, ListenOptions, Listener, Local, Net, Resolved, Stream, resolve,
    write_batch,
};

/// Listen backlog. The kernel caps it at `net.core.somaxconn` (4096 since Linux 5.4).
const BACKLOG: i32 = 4096;

/// The source addresses, one per IP family, that a proxy uses to connect to its own application. Connections from these
/// addresses are exempt from traffic interception.
const INBOUND_SOURCES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, 6)),
    IpAddr::V6(Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 6)),
];

/// Network access through Tokio's TCP sockets.
#[derive(Clone, Copy, Debug, Default)]
pub struct System;

struct SystemListener {
    inner: TcpListener,
    original_destination: bool,
}

/// Converts an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to IPv4.
fn unmapped(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) => match v6.ip().to_ipv4_mapped() {
            Some(v4) => SocketAddr::new(IpAddr::V4(v4), v6.port()),
            None => address,
        },
        SocketAddr::V4(_) => address,
    }
}

fn bind_socket(address: SocketAddr, options: ListenOptions) -> io::Result<Socket> {
    let domain = if address.is_ipv4() {
        Domain::IPV4
    } else {
        Domain::IPV6
    };
    let socket = Socket::new(domain, Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;

    // Each worker has its own listening socket, and the kernel distributes connections among them.
    socket.set_reuse_port(true)?;
    if address.is_ipv6() && address.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }

    if options.transparent {
        let v4 = socket.set_ip_transparent_v4(true);
        let v6 = if address.is_ipv6() {
            socket.set_ip_transparent_v6(true)
        } else {
            Ok(())
        };
        if let Err(error) = v4.and(v6) {
            // Setting `IP_TRANSPARENT` fails if the process lacks a capability such as `CAP_NET_ADMIN`. This is not
            // fatal: only TPROXY needs the option, and connections that are redirected by NAT still report their
            // original destination.
            tracing::debug!(%error, %address, "failed to enable transparent proxying on the listening socket");
        }
    }

    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

fn listen(address: SocketAddr, options: ListenOptions) -> io::Result<SystemListener> {
    // Use a dual-stack socket, because redirected connections of both IP families arrive at the same port.
    let dual_stack = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), address.port());
    let socket =
        if options.original_destination && address.is_ipv4() && address.ip().is_unspecified() {
            bind_socket(dual_stack, options).or_else(|_| bind_socket(address, options))?
        } else {
            bind_socket(address, options)?
        };
    Ok(SystemListener {
        inner: TcpListener::from_std(socket.into())?,
        original_destination: options.original_destination,
    })
}

fn original_destination(stream: &TcpStream, local: SocketAddr) -> SocketAddr {
    let socket = SockRef::from(stream);
    let found = if local.is_ipv4() {
        socket.original_dst_v4()
    } else {
        socket.original_dst_v6()
    };
    // A connection delivered by TPROXY has no NAT entry, and its local address is the original destination.
    found
        .ok()
        .and_then(|address| address.as_socket())
        .map_or(local, unmapped)
}

/// Switches a connection that stays within the host, such as one from a sidecar to its application, to Reno congestion
/// control. Such a connection has no packet loss or queueing, but the host's default algorithm would still update its
/// path estimates on every packet. If that algorithm is BBR, the updates account for one seventh of the CPU cost of a
/// message.
fn use_reno(socket: &impl AsFd) {
    // Reno is built into every kernel and available to unprivileged users.
    let _ = SockRef::from(socket).set_tcp_congestion(b"reno");
}

impl Listener for SystemListener {
    fn local(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr().map(unmapped)
    }

    fn accept(&self) -> Local<'_, io::Result<Accepted>> {
        Box::pin(async move {
            let (stream, peer) = self.inner.accept().await?;
            let _ = stream.set_nodelay(true);
            let local = unmapped(stream.local_addr()?);
            if local.ip().is_loopback() {
                use_reno(&stream);
            }
            let original = self
                .original_destination
                .then(|| original_destination(&stream, local));
            Ok(Accepted {
                stream: Box::new(write_batch::Socket::new(stream)),
                peer: unmapped(peer),
                local,
                original,
            })
        })
    }
}

/// Returns the source address to bind when connecting to `destination`. This is `source` if both addresses have the
/// same IP family.
///
/// If the families differ and `source` is one of `INBOUND_SOURCES` (127.0.0.6 or ::6), returns the other of those two
/// addresses. This case arises while the configuration does not list all pod IPs yet. Only those two addresses are
/// exempt from traffic interception, so with any other source the connection would loop back into the proxy forever.
fn source_for(destination: SocketAddr, source: SocketAddr) -> Option<SocketAddr> {
    if source.is_ipv4() == destination.is_ipv4() {
        return Some(source);
    }
    let other = INBOUND_SOURCES[usize::from(destination.is_ipv6())];
    INBOUND_SOURCES
        .contains(&source.ip())
        .then(|| SocketAddr::new(other, 0))
}

pub(super) async fn connect(
    address: SocketAddr,
    options: ConnectOptions,
    mark: Option<u32>,
) -> io::Result<Stream> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_nodelay(true)?;

    let inbound = |source: SocketAddr| INBOUND_SOURCES.contains(&source.ip());
    if address.ip().is_loopback() || options.source.is_some_and(inbound) {
        use_reno(&socket);
    }
    if let Some(mark) = mark {
        SockRef::from(&socket).set_mark(mark)?;
    }

    if let Some(source) = options
        .source
        .and_then(|source| source_for(address, source))
    {
        let descriptor = socket.as_fd();
        let raw = SockRef::from(&descriptor);
        // Binding a non-local address requires a transparent socket, and therefore `CAP_NET_ADMIN`. Binding a local
        // address, such as 127.0.0.6, works without a transparent socket.
        let transparent = if source.is_ipv4() {
            raw.set_ip_transparent_v4(true)
        } else {
            raw.set_ip_transparent_v6(true)
        };
        if let Err(error) = socket.bind(source) {
            let transparent_error = transparent.err().map(tracing::field::display);
            tracing::debug!(%error, transparent_error, %source, "failed to bind the source address");
        }
    }

    if let Some(keepalive) = options.keepalive {
        let seconds = |seconds: u32| Duration::from_secs(u64::from(seconds));
        let mut params = socket2::TcpKeepalive::new();
        if let Some(time) = keepalive.time_secs {
            params = params.with_time(seconds(time));
        }
        if let Some(interval) = keepalive.interval_secs {
            params = params.with_interval(seconds(interval));
        }
        if let Some(probes) = keepalive.probes {
            params = params.with_retries(probes);
        }
        let descriptor = socket.as_fd();
        SockRef::from(&descriptor).set_tcp_keepalive(&params)?;
    }
    let stream = socket.connect(address).await?;
    Ok(Box::new(write_batch::Socket::new(stream)))
}

impl Net for System {
    fn listen(
        &self,
        address: SocketAddr,
        options: ListenOptions,
    ) -> Local<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            listen(address, options).map(|listener| Box::new(listener) as Box<dyn Listener>)
        })
    }

    fn connect(
        &self,
        address: SocketAddr,
        options: ConnectOptions,
    ) -> Local<'_, io::Result<Stream>> {
        Box::pin(connect(address, options, None))
    }

    fn resolve<'a>(&'a self, name: &'a str) -> Local<'a, io::Result<Resolved>> {
        Box::pin(resolve::resolve(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inbound_source_maps_across_ip_families() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let v4 = at("10.42.0.5:80");
        let v6 = at("[fd42::5]:80");
        let from_v4 = at("127.0.0.6:0");
        let from_v6 = at("[::6]:0");
        for source in [from_v4, from_v6] {
            assert_eq!(source_for(v4, source), Some(from_v4));
            assert_eq!(source_for(v6, source), Some(from_v6));
        }
        assert_eq!(source_for(v6, at("10.42.0.9:0")), None);
    }
}
