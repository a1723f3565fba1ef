//! The proxy's network abstraction: listening, connecting and name resolution. [`System`] implements it with kernel
//! sockets. The deterministic simulator provides its own implementation, so code outside this module must not depend on
//! kernel sockets. The one exception is `tunnel::relay`, which copies bytes between sockets directly. That module
//! handles a stream only after checking that it is a kernel socket.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use trireme_proxy_core::config::TcpKeepalive;

mod marked;
mod prefixed;
mod resolve;
mod system;
pub(crate) mod write_batch;

pub use marked::Marked;
pub use prefixed::Prefixed;
pub use resolve::Resolver;
pub use system::System;
pub use trireme_http_codec::{Io, Stream};

/// A boxed future that stays on the current worker (not `Send`).
pub type Local<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Options for a listening socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListenOptions {
    /// Look up the original destination of redirected connections.
    pub original_destination: bool,
    /// Accept connections for non-local addresses (TPROXY).
    pub transparent: bool,
}

/// Options for an outgoing connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectOptions {
    /// Source address to bind. The socket is made transparent, so that the address may be non-local.
    pub source: Option<SocketAddr>,
    /// TCP keepalive settings, or `None` to disable keepalive.
    pub keepalive: Option<TcpKeepalive>,
}

/// An accepted connection.
pub struct Accepted {
    /// The connection's byte stream.
    pub stream: Stream,
    /// The client's address.
    pub peer: SocketAddr,
    /// The local address of the socket.
    pub local: SocketAddr,
    /// The original destination, if the connection was redirected.
    pub original: Option<SocketAddr>,
}

/// The result of resolving a host name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolved {
    /// Addresses, in the order of the DNS response.
    pub addresses: Vec<IpAddr>,
    /// TTL of the records, if the resolver reports one.
    pub ttl: Option<Duration>,
}

/// A listening socket.
pub trait Listener {
    /// Returns the listening address.
    ///
    /// # Errors
    /// Fails if the socket's address cannot be read.
    fn local(&self) -> io::Result<SocketAddr>;
    /// Accepts the next connection. This is cancel-safe.
    fn accept(&self) -> Local<'_, io::Result<Accepted>>;
}

/// Network access for one worker.
pub trait Net {
    /// Listens on an address.
    fn listen(
        &self,
        address: SocketAddr,
        options: ListenOptions,
    ) -> Local<'_, io::Result<Box<dyn Listener>>>;
    /// Connects to an address. The caller applies the timeout.
    fn connect(
        &self,
        address: SocketAddr,
        options: ConnectOptions,
    ) -> Local<'_, io::Result<Stream>>;
    /// Resolves a name.
    fn resolve<'a>(&'a self, name: &'a str) -> Local<'a, io::Result<Resolved>>;
}
