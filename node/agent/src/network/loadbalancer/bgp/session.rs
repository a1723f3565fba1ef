//! One BGP connection, from the OPEN message to the NOTIFICATION (RFC 4271, section 8).
//!
//! A session can continue in another process: see [`Connection`]. Messages are therefore taken from the socket only when
//! they are complete.

use super::message::{self, MAX_MESSAGE_BYTES, Message, Open};
use super::notification::{Code, Notification};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Shutdown};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;
use trireme_model::metallb::bgp::{Attributes, Peer};
use trireme_network::Cidr;

/// The limit for connecting, and for each of the two messages that open a session.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a message that has arrived in part is looked at again.
const PARTIAL_MESSAGE_INTERVAL: Duration = Duration::from_millis(10);
/// RFC 4271 forbids more frequent KEEPALIVE messages.
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type Routes = BTreeMap<Cidr, Attributes>;

/// An established session, with everything that another process needs to continue it.
#[derive(Clone)]
pub(crate) struct Connection {
    pub socket: Arc<OwnedFd>,
    pub state: SessionState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionState {
    open: Open,
    /// The prefixes that the peer may have received.
    advertised: BTreeSet<Cidr>,
}

/// The reason that a session has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("timed out; check the address, the password and the firewall")]
    ConnectTimeout,
    #[error("the peer closed the connection")]
    Closed,
    #[error("the peer expects another myASN")]
    WrongLocalAsn,
    #[error("the peer sent the NOTIFICATION {0}")]
    Received(Code),
    #[error(transparent)]
    Detected(#[from] Notification),
}

fn hold_timer_expired() -> SessionError {
    Notification::new(Code::HOLD_TIMER_EXPIRED, "the hold time expired").into()
}

/// Enables TCP MD5 signatures (RFC 2385).
fn set_password(socket: &TcpSocket, peer: &Peer) -> io::Result<()> {
    let password = peer.password.expose().as_bytes();
    // `struct tcp_md5sig`: a socket address of 128 bytes, the key's length at offset 130, and the key at offset 136.
    let mut option = [0u8; 216];
    option[..2].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
    option[4..8].copy_from_slice(&peer.address.ip().octets());
    option[130..132].copy_from_slice(&(password.len() as u16).to_ne_bytes());
    io::Write::write_all(&mut &mut option[136..], password)?;
    // SAFETY: the pointer and the length describe `option`, which the kernel only reads.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_MD5SIG,
            option.as_ptr().cast(),
            option.len() as _,
        )
    };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

fn local_address(stream: &TcpStream) -> io::Result<Ipv4Addr> {
    match stream.local_addr()?.ip() {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(_) => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Connects to a peer and opens a session.
pub(super) async fn connect(peer: &Peer) -> Result<Connection, SessionError> {
    let socket = TcpSocket::new_v4()?;
    if let Some(source) = peer.source {
        socket.bind((source, 0).into())?;
    }
    if !peer.password.is_empty() {
        set_password(&socket, peer)?;
    }
    let connected = timeout(HANDSHAKE_TIMEOUT, socket.connect(peer.address.into())).await;
    let mut stream = connected.map_err(|_| SessionError::ConnectTimeout)??;

    let open = handshake(&mut stream, peer).await;
    let open = open.inspect_err(|error| close(&stream, error))?;
    Ok(Connection {
        socket: Arc::new(stream.as_fd().try_clone_to_owned()?),
        state: SessionState {
            open,
            advertised: BTreeSet::new(),
        },
    })
}

async fn handshake(stream: &mut TcpStream, peer: &Peer) -> Result<Open, SessionError> {
    let router_id = peer.router_id.unwrap_or(local_address(stream)?);
    let (mut input, mut output) = stream.split();
    output.write_all(&message::open(peer, router_id)).await?;
    let Message::Open(open) = receive(&mut input, HANDSHAKE_TIMEOUT).await? else {
        let reason = "the peer sent no OPEN message";
        return Err(Notification::new(Code::UNEXPECTED_IN_OPEN_SENT, reason).into());
    };
    open.check(peer, router_id)?;

    output.write_all(&message::keepalive()).await?;
    let limit = hold_time(peer, &open).unwrap_or(HANDSHAKE_TIMEOUT);
    if receive(&mut input, limit).await? != Message::Keepalive {
        let reason = "the peer did not confirm the OPEN message";
        return Err(Notification::new(Code::UNEXPECTED_IN_OPEN_CONFIRM, reason).into());
    }
    Ok(open)
}

/// Returns the negotiated hold time. `None` means that there is no hold timer, and that no KEEPALIVE is sent.
fn hold_time(peer: &Peer, open: &Open) -> Option<Duration> {
    let offered = Duration::from_secs(open.hold_time_s.into());
    Some(peer.hold_time.min(offered)).filter(|time| !time.is_zero())
}

/// Keeps the peer's routes equal to `routes` until the session fails or the sender of `routes` is dropped. `publish`
/// receives the state of the session whenever it changes.
pub(super) async fn exchange(
    connection: Connection,
    peer: &Peer,
    routes: &mut watch::Receiver<Routes>,
    publish: impl Fn(&Connection),
) -> Result<!, SessionError> {
    let mut stream = TcpStream::from_std(connection.socket.try_clone()?.into())?;
    let hold_time = hold_time(peer, &connection.state.open);
    let (mut input, output) = stream.split();
    let receiving = async {
        loop {
            if let Message::Open(_) =
                receive(&mut input, hold_time.unwrap_or(Duration::MAX)).await?
            {
                let reason = "the peer sent a second OPEN message";
                return Err(Notification::new(Code::UNEXPECTED_IN_ESTABLISHED, reason).into());
            }
        }
    };
    let result = tokio::select! {
        failed = receiving => failed,
        failed = send_routes(output, connection, peer, routes, publish) => failed,
    };
    result.inspect_err(|error| close(&stream, error))
}

async fn send_routes(
    mut output: WriteHalf<'_>,
    mut connection: Connection,
    peer: &Peer,
    routes: &mut watch::Receiver<Routes>,
    publish: impl Fn(&Connection),
) -> Result<!, SessionError> {
    let next_hop = local_address(output.as_ref())?;
    let open = connection.state.open.clone();
    let hold_time = hold_time(peer, &open);
    let keepalive_interval = hold_time.map_or(Duration::MAX, |hold_time| {
        (peer.keepalive_time.min(hold_time / 3)).max(MIN_KEEPALIVE_INTERVAL)
    });

    let mut sent = Routes::new();
    let mut keepalive_is_due = hold_time.is_some();
    loop {
        let desired = routes.borrow_and_update().clone();
        let changed = desired
            .iter()
            .filter(|&(cidr, attributes)| sent.get(cidr) != Some(attributes));
        let mut bytes: Vec<u8> = changed
            .flat_map(|(cidr, attributes)| {
                message::announcement(*cidr, attributes, next_hop, peer.local_asn, &open)
            })
            .collect();
        let advertised = &mut connection.state.advertised;
        let stale = advertised.iter().filter(|cidr| !desired.contains_key(cidr));
        bytes.extend(stale.copied().flat_map(message::withdrawal));
        // An UPDATE restarts the peer's hold timer too.
        if bytes.is_empty() && keepalive_is_due {
            bytes = message::keepalive();
        }

        let written = timeout(hold_time.unwrap_or(Duration::MAX), output.write_all(&bytes)).await;
        written.map_err(|_| hold_timer_expired())??;
        *advertised = desired.keys().copied().collect();
        publish(&connection);
        sent = desired;

        keepalive_is_due = match timeout(keepalive_interval, routes.changed()).await {
            Err(_) => true,
            Ok(Ok(())) => false,
            Ok(Err(_)) => {
                let reason = "the BGPPeer was changed or removed";
                return Err(Notification::new(Code::PEER_DECONFIGURED, reason).into());
            }
        };
    }
}

/// Receives the next message. A NOTIFICATION is returned as an error.
async fn receive(input: &mut ReadHalf<'_>, hold_time: Duration) -> Result<Message, SessionError> {
    let complete_message = async {
        let mut buffer = vec![0; MAX_MESSAGE_BYTES];
        loop {
            let available = input.peek(&mut buffer).await?;
            if let Some(length) = message::length(&buffer[..available])?
                && length <= available
            {
                input.try_read(&mut buffer[..length])?;
                return Ok(message::parse(&buffer[..length])?);
            }
            if available == 0 || input.ready(Interest::READABLE).await?.is_read_closed() {
                return Err(SessionError::Closed);
            }
            tokio::time::sleep(PARTIAL_MESSAGE_INTERVAL).await;
        }
    };
    match timeout(hold_time, complete_message).await {
        Err(_) => Err(hold_timer_expired()),
        Ok(Ok(Message::Notification(Code::BAD_PEER_AS))) => Err(SessionError::WrongLocalAsn),
        Ok(Ok(Message::Notification(code))) => Err(SessionError::Received(code)),
        Ok(received) => received,
    }
}

/// Ends a session, with a NOTIFICATION if this side found the error.
fn close(stream: &TcpStream, error: &SessionError) {
    if let SessionError::Detected(notification) = error {
        // The connection is closed whether or not the message fits into the socket's buffer.
        let _ = stream.try_write(&message::notification(notification));
    }
    // Closing the descriptor is not enough, because the standby process has a duplicate.
    if let Ok(socket) = stream.as_fd().try_clone_to_owned() {
        let _ = std::net::TcpStream::from(socket).shutdown(Shutdown::Both);
    }
}

#[cfg(test)]
mod tests;
