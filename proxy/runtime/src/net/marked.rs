//! A pod's network as the node's proxy uses it, on a thread that has entered the pod's namespace.

use std::io;
use std::net::SocketAddr;

use super::{
    ConnectOptions, ListenOptions, Listener, Local, Net, Resolved, Resolver, Stream, System, system,
};

/// The kernel's network, with a mark on every connection and names as somebody else resolves them.
pub struct Marked {
    /// By which the pod's interception lets a connection pass.
    pub mark: u32,
    /// By the pod's files, not the machine's.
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
