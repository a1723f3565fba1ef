//! The message with which one process passes the data plane to another, over a Unix socket.
//!
//! A message is one byte with file descriptors: a memory file with the state in JSON, the listener for the next handover,
//! the two DNS sockets, and a socket for each BGP session. It fits into any socket buffer, so sending never blocks, and its
//! sockets stay open while it waits to be received. Consecutive releases must be able to read each other's state.

use crate::config::AgentConfig;
use crate::host::drift::Repair;
use crate::network::loadbalancer::Assignment;
use crate::network::loadbalancer::bgp::{Connection, Connections, Routes, SessionState};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trireme_model::metallb::bgp::Peer;
use trireme_network::Address;
use trireme_network::dns::Sockets;

/// The kernel's limit for one message. BGP sessions that do not fit are established again.
const MAX_DESCRIPTORS: usize = 253;
const FIXED_DESCRIPTORS: usize = 4;
const SOCKET_FILE: &str = "standby.sock";
const DNS_PORT: u16 = 53;

/// The part of the agent's configuration that the data plane needs.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Settings {
    pub data: PathBuf,
    pub dns_address: SocketAddr,
    pub cluster_domain: String,
    pub resolv_conf: PathBuf,
    /// The node's primary address, or `0.0.0.0` if that is an IPv6 address.
    pub node_ipv4: Ipv4Addr,
    /// The UDP address at which nodes elect the announcer of each load balancer address.
    pub election_address: SocketAddr,
}

impl Settings {
    pub fn of(config: &AgentConfig) -> Settings {
        // Address pools and the election protocol support only IPv4.
        let mut addresses = [config.internal_ip].into_iter().chain(config.second_ip);
        let election_ip = addresses
            .find(std::net::IpAddr::is_ipv4)
            .unwrap_or(config.internal_ip);
        Settings {
            data: config.data.clone(),
            dns_address: (config.cluster_dns, DNS_PORT).into(),
            cluster_domain: config.cluster_domain.clone(),
            resolv_conf: std::path::absolute(&config.resolv_conf).unwrap_or_default(),
            node_ipv4: Ipv4Addr::from_ip(config.internal_ip).unwrap_or(Ipv4Addr::UNSPECIFIED),
            election_address: (election_ip, config.listen.port()).into(),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct State {
    pub settings: Settings,
    pub assignments: BTreeMap<Ipv4Addr, Assignment>,
    /// The assigned addresses that this node announces.
    pub held: BTreeSet<Ipv4Addr>,
    pub routes: Vec<(Peer, Routes)>,
    /// The repairs that the standby process has made, for the agent to report.
    pub repairs: Vec<Repair>,
}

pub(super) struct Handover {
    pub state: State,
    pub dns: Arc<Sockets>,
    /// The socket at which the next agent asks the standby process for a handover.
    pub listener: Arc<UnixListener>,
    pub connections: Connections,
}

#[derive(Serialize, Deserialize)]
struct Content {
    state: State,
    /// The BGP sessions, in the order of their sockets.
    sessions: Vec<(Peer, SessionState)>,
}

impl Handover {
    pub fn send(self, socket: &UnixStream) -> io::Result<()> {
        let connections = self
            .connections
            .iter()
            .take(MAX_DESCRIPTORS - FIXED_DESCRIPTORS);
        let (sessions, session_sockets): (Vec<_>, Vec<_>) = connections
            .map(|(peer, connection)| {
                (
                    (peer.clone(), connection.state.clone()),
                    connection.socket.as_fd(),
                )
            })
            .unzip();
        let mut file = File::from(memfd_create("handover", MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(&Content {
            state: self.state,
            sessions,
        })?)?;

        let mut descriptors = vec![
            file.as_fd(),
            self.listener.as_fd(),
            self.dns.tcp.as_fd(),
            self.dns.udp.as_fd(),
        ];
        descriptors.extend(session_sockets);
        send(socket, &descriptors)
    }

    pub fn decode(descriptors: Vec<OwnedFd>) -> io::Result<Handover> {
        let mut descriptors = descriptors.into_iter();
        let mut next = || {
            descriptors
                .next()
                .ok_or_else(|| io::Error::other("the handover is incomplete"))
        };
        let mut json = Vec::new();
        let mut file = File::from(next()?);
        file.rewind()?;
        file.read_to_end(&mut json)?;
        let content: Content = serde_json::from_slice(&json)
            .map_err(|error| io::Error::other(trireme_secret::redact_parse_error(&error)))?;

        let listener = Arc::new(next()?.into());
        let dns = Arc::new(Sockets {
            tcp: next()?.into(),
            udp: next()?.into(),
        });
        let mut connections = Connections::new();
        for (peer, state) in content.sessions {
            let socket = Arc::new(next()?);
            connections.insert(peer, Connection { socket, state });
        }
        Ok(Handover {
            state: content.state,
            dns,
            listener,
            connections,
        })
    }
}

/// Sends descriptors as one message.
pub(super) fn send(socket: &UnixStream, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(descriptors));
    sendmsg(
        socket,
        &[IoSlice::new(&[0])],
        &mut control,
        SendFlags::NOSIGNAL | SendFlags::DONTWAIT,
    )?;
    Ok(())
}

/// Receives the descriptors of the next message. Returns `None` if the other end has been closed.
pub(super) fn receive(socket: &UnixStream) -> io::Result<Option<Vec<OwnedFd>>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        socket,
        &mut [IoSliceMut::new(&mut [0])],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            descriptors.extend(rights);
        }
    }
    Ok((received.bytes > 0).then_some(descriptors))
}

/// Creates the socket at which the next agent asks the standby process for a handover.
pub(super) fn listen(data: &Path) -> io::Result<Arc<UnixListener>> {
    at_socket(data, |path| {
        let _ = std::fs::remove_file(path);
        UnixListener::bind(path).map(Arc::new)
    })
}

/// Calls `operation` with the address of the standby process's socket.
pub(super) fn at_socket<T>(
    data: &Path,
    operation: impl FnOnce(&str) -> io::Result<T>,
) -> io::Result<T> {
    // Address the socket through its directory's descriptor, because the real path may be too long for a socket address.
    let directory = File::open(crate::network::checkpoint::directory(data)?)?;
    operation(&format!(
        "/proc/self/fd/{}/{SOCKET_FILE}",
        directory.as_raw_fd()
    ))
}
