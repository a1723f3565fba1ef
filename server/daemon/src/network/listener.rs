//! The server's listening sockets.

use anyhow::{Context, Result};
use tokio::net::{TcpListener, TcpSocket};

/// Length of the queue of connections that have not been accepted yet. All nodes reconnect at once after a restart.
pub const LISTEN_BACKLOG: u32 = 4096;

/// Binds a socket to a port on all addresses. The socket refuses connections until it listens.
pub fn bind(port: u16) -> Result<TcpSocket> {
    let socket = TcpSocket::new_v6()?;
    socket.set_reuseaddr(true)?;
    let bound = socket.bind((std::net::Ipv6Addr::UNSPECIFIED, port).into());
    bound.with_context(|| format!("failed to listen on port {port} (is it in use?)"))?;
    Ok(socket)
}

/// Listens on a port on all addresses.
pub fn listen(port: u16) -> Result<TcpListener> {
    Ok(bind(port)?.listen(LISTEN_BACKLOG)?)
}
