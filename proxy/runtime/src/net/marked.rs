//! Network access for the ambient-mode node proxy, which serves each pod from a thread that has entered the pod's
//! network namespace.

use std::io;
use std::net::SocketAddr;

use super::{
    ConnectOptions, ListenOptions, Listener, Local, Net, Resolved, Resolver, Stream, System, system,
};

/// A `Net` implementation that uses kernel sockets, sets a firewall mark on every outgoing connection, and has its own
/// DNS resolver.
pub struct Marked {
    /// The `SO_MARK` value that exempts a connection from the pod's traffic interception.
    pub mark: u32,
    /// Resolver that uses the pod's `resolv.conf` and hosts file rather than the node's.
    pub resolver: Resolver,
}

impl Net for Marked {
    fn listen(
        &self,
        address: SocketAddr,
        options: ListenOptions,
    ) -> Local<'_, io::Result<Box<dyn Listener>>> {
        System.listen(address, options)
    }

    fn connect(
        &self,
        address: SocketAddr,
        options: ConnectOptions,
    ) -> Local<'_, io::Result<Stream>> {
        Box::pin(system::connect(address, options, Some(self.mark)))
    }

    fn resolve<'a>(&'a self, name: &'a str) -> Local<'a, io::Result<Resolved>> {
        Box::pin(self.resolver.resolve(name))
    }
}
