//! BGP sessions that only advertise. The router withdraws a session's routes when the session ends or times out.

use super::message;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use trireme_model::metallb::bgp::{Attributes, Peer};
use trireme_network::Cidr;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type Routes = BTreeMap<Cidr, Attributes>;

pub(crate) struct Speaker {
    sessions: BTreeMap<Peer, (watch::Sender<Routes>, AbortOnDropHandle<()>)>,
    on_failure: Arc<dyn Fn(String) + Send + Sync>,
}

impl Speaker {
    pub fn new(on_failure: impl Fn(String) + Send + Sync + 'static) -> Speaker {
        Speaker {
            sessions: BTreeMap::new(),
            on_failure: Arc::new(on_failure),
        }
    }

    /// Sets the routes of all peers. A session opens with its first route, so that it does not compete with MetalLB's.
    pub fn advertise(&mut self, desired: BTreeMap<Peer, Routes>) {
        self.sessions.retain(|peer, _| desired.contains_key(peer));
        for (peer, routes) in desired {
            if let Some((sender, _)) = self.sessions.get(&peer) {
                if *sender.borrow() != routes {
                    sender.send_replace(routes);
                }
            } else if !routes.is_empty() {
                let (sender, receiver) = watch::channel(routes);
                let task = tokio::spawn(keep_connected(
                    peer.clone(),
                    receiver,
                    self.on_failure.clone(),
                ));
                self.sessions
                    .insert(peer, (sender, AbortOnDropHandle::new(task)));
            }
        }
    }
}

async fn keep_connected(
    peer: Peer,
    mut routes: watch::Receiver<Routes>,
    on_failure: Arc<dyn Fn(String) + Send + Sync>,
) {
    let mut last_failure = String::new();
    loop {
        let Err(error) = match timeout(HANDSHAKE_TIMEOUT, connect(&peer)).await {
            Ok(Ok((stream, open))) => {
                tracing::info!(peer = peer.name, "established a BGP session");
                last_failure.clear();
                exchange(stream, &peer, &open, &mut routes).await
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(io::Error::other(
                "timed out; check the address, the password and the firewall",
            )),
        };
        let failure = format!(
            "the BGP session with {} at {} failed: {error}",
            peer.name, peer.address
        );
        if failure != last_failure {
            tracing::warn!("{failure}");
            last_failure.clone_from(&failure);
            on_failure(failure);
        }
        tokio::time::sleep(peer.connect_time).await;
    }
}

/// Enables TCP MD5 signatures (RFC 2385).
fn set_password(socket: &TcpSocket, peer: &Peer) -> io::Result<()> {
    // `struct tcp_md5sig`: a socket address of 128 bytes, the key's length at offset 130, and the key at offset 136.
    let mut option = [0u8; 216];
    option[..2].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
    option[4..8].copy_from_slice(&peer.address.ip().octets());
    option[130..132].copy_from_slice(&(peer.password.len() as u16).to_ne_bytes());
    io::Write::write_all(&mut &mut option[136..], peer.password.as_bytes())?;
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

async fn connect(peer: &Peer) -> io::Result<(TcpStream, message::Open)> {
    let socket = TcpSocket::new_v4()?;
    if let Some(source) = peer.source {
        socket.bind((source, 0).into())?;
    }
    if !peer.password.is_empty() {
        set_password(&socket, peer)?;
    }
    let mut stream = socket.connect(peer.address.into()).await?;
    let router_id = peer.router_id.unwrap_or(local_address(&stream)?);
    stream.write_all(&message::open(peer, router_id)).await?;
    let open = message::read(&mut stream)
        .await?
        .ok_or_else(|| io::Error::other("the peer sent no OPEN message"))?;
    if open.asn != peer.peer_asn {
        return Err(io::Error::other(format!(
            "the peer has AS {}, but peerASN is {}",
            open.asn, peer.peer_asn
        )));
    }
    if !open.has_four_octet_asn && peer.local_asn > u16::MAX.into() {
        return Err(io::Error::other(
            "the peer supports only AS numbers up to 65535",
        ));
    }
    stream.write_all(&message::keepalive()).await?;
    message::read(&mut stream).await?;
    Ok((stream, open))
}

async fn exchange(
    mut stream: TcpStream,
    peer: &Peer,
    open: &message::Open,
    routes: &mut watch::Receiver<Routes>,
) -> io::Result<Infallible> {
    let next_hop = local_address(&stream)?;
    let hold_time = match open.hold_time_s {
        0 => Duration::MAX,
        seconds => peer.hold_time.min(Duration::from_secs(seconds.into())),
    };
    let expired = |_| io::Error::other("the hold time expired");
    let (mut input, mut output) = stream.split();
    let receive = async {
        loop {
            timeout(hold_time, message::read(&mut input))
                .await
                .map_err(expired)??;
        }
    };

    let send = async {
        let mut sent = Routes::new();
        loop {
            let desired = routes.borrow_and_update().clone();
            let mut bytes = message::keepalive();
            for (cidr, attributes) in desired
                .iter()
                .filter(|&(cidr, attributes)| sent.get(cidr) != Some(attributes))
            {
                bytes.extend(message::announcement(
                    *cidr,
                    attributes,
                    next_hop,
                    peer.local_asn,
                    open,
                ));
            }
            bytes.extend(
                sent.into_keys()
                    .filter(|cidr| !desired.contains_key(cidr))
                    .flat_map(message::withdrawal),
            );
            timeout(hold_time, output.write_all(&bytes))
                .await
                .map_err(expired)??;
            sent = desired;
            if let Ok(changed) =
                timeout(peer.keepalive_time.min(hold_time / 3), routes.changed()).await
            {
                changed.map_err(io::Error::other)?;
            }
        }
    };
    tokio::select! { failed = receive => failed, failed = send => failed }
}
