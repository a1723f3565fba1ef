//! The cluster DNS server, which listens on UDP and TCP on one address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, Record, RecordType};
use netlink_packet_route::address::AddressScope;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::custom::CustomRules;
use super::metrics::Measurement;
use super::resolver::{Reply, Resolution, resolve};
use super::snapshot::Snapshot;
use super::upstream;
use crate::netlink::Netlink;
use crate::{Cidr, NetworkError};

/// The cluster DNS address. It is link-local and the same on every node, so a pod always reaches the DNS server of its
/// own node.
pub const SERVER_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);
/// The cluster DNS address if IPv6 is the primary IP family. It is a unique local address, because not all resolvers
/// support link-local nameservers.
pub const SERVER_ADDRESS_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd74, 0x7269, 0x7265, 0, 0, 0, 0, 0xa);

/// Maximum number of DNS queries that are being forwarded to upstream resolvers at the same time. Each uses a socket
/// and up to 64 KiB of memory. Queries beyond the limit get SERVFAIL.
pub(super) const MAX_FORWARDED: usize = 256;
/// Maximum number of concurrent TCP connections. Additional connections wait in the listen backlog.
pub(super) const MAX_CONNECTIONS: usize = 64;
/// Idle timeout of TCP connections.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stopping server waits for upstream resolvers and TCP clients.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum UDP response size, regardless of the client's EDNS buffer size. DNS Flag Day 2020 recommends this value to
/// avoid fragmentation.
const MAX_UDP_BYTES: usize = 1232;
/// Maximum UDP response size without EDNS (RFC 1035).
const PLAIN_UDP_BYTES: usize = 512;
/// Size of the receive buffer for UDP queries. It is large enough for a query with the longest name plus EDNS options.
/// Longer datagrams are truncated.
pub(super) const MAX_QUERY_BYTES: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error("cluster DNS cannot listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: io::Error,
    },
}

#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Listen address, usually [`SERVER_ADDRESS`] with port 53. Port 0 picks a free port.
    pub address: SocketAddr,
    /// Upstream resolvers for non-cluster names, tried in order (see [`super::upstreams`]). If empty, such queries get
    /// SERVFAIL immediately.
    pub upstreams: Vec<SocketAddr>,
}

/// Adds the cluster DNS server's listen address to the loopback interface, if it is not already there. The address has
/// host scope, so the kernel never chooses it as the source address for other traffic. Returns true if the address was missing.
pub fn claim_address(address: impl Into<IpAddr>) -> Result<bool, NetworkError> {
    let address = address.into();
    let mut netlink = Netlink::open()?;
    let loopback = netlink.link("lo")?;
    let link = loopback.index;
    if loopback.is_up && netlink.has_address(link, address)? {
        return Ok(false);
    }

    netlink.set_up(link)?;
    let scope = AddressScope::Host;
    match address {
        IpAddr::V4(address) => netlink.add_address(link, Cidr::single(address), scope)?,
        IpAddr::V6(address) => netlink.add_address(link, Cidr::single(address), scope)?,
    }
    Ok(true)
}

/// Removes the address that [`claim_address`] added. Succeeds if it is already absent.
pub fn release_address(address: impl Into<IpAddr>) -> Result<(), NetworkError> {
    let mut netlink = Netlink::open()?;
    let loopback = netlink.link("lo")?;
    match address.into() {
        IpAddr::V4(address) => netlink.delete_address(loopback.index, Cidr::single(address)),
        IpAddr::V6(address) => netlink.delete_address(loopback.index, Cidr::single(address)),
    }
}

/// The non-blocking sockets of a DNS server. While they are open and no server uses them, queries wait in the kernel.
#[derive(Debug)]
pub struct Sockets {
    pub tcp: std::net::TcpListener,
    pub udp: std::net::UdpSocket,
}

impl Sockets {
    pub fn bind(address: SocketAddr) -> Result<Sockets, DnsError> {
        let bind = || {
            let tcp = std::net::TcpListener::bind(address)?;
            let udp = std::net::UdpSocket::bind(tcp.local_addr()?)?;
            tcp.set_nonblocking(true)?;
            udp.set_nonblocking(true)?;
            Ok(Sockets { tcp, udp })
        };
        bind().map_err(|source| DnsError::Listen { address, source })
    }
}

/// A running DNS server. It stops on [`Server::shutdown`] or when dropped.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    tasks: Vec<JoinHandle<()>>,
    stop: CancellationToken,
    upstreams: watch::Sender<Vec<SocketAddr>>,
    custom: watch::Sender<CustomRules>,
}

struct Shared {
    snapshot: watch::Receiver<Arc<Snapshot>>,
    upstreams: watch::Receiver<Vec<SocketAddr>>,
    custom: watch::Receiver<CustomRules>,
    forwarded: Semaphore,
    rotation: AtomicUsize,
    stop: CancellationToken,
}

impl Shared {
    fn upstreams(&self, name: &Name) -> Vec<SocketAddr> {
        let custom = self.custom.borrow().resolvers(name).map(<[_]>::to_vec);
        custom.unwrap_or_else(|| self.upstreams.borrow().clone())
    }

    fn resolve_locally(&self, request: &DnsRequest) -> Option<Message> {
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let snapshot = self.snapshot.borrow().clone();
        answer_locally(&snapshot, request, rotation).or_else(|| self.answer_from_hosts(request))
    }

    fn answer_from_hosts(&self, request: &DnsRequest) -> Option<Message> {
        let query = request.message.queries.first()?;
        let answers = self
            .custom
            .borrow()
            .answers(query.name(), query.query_type())?;
        let mut response = request.response(ResponseCode::NoError);
        response.metadata.authoritative = true;
        response.add_answers(answers);
        Some(response)
    }
}

impl Server {
    /// Starts the cluster DNS server on UDP and TCP. Its listen address must already be assigned to a local interface:
    /// see [`claim_address`].
    pub fn start(
        config: ServerConfig,
        snapshot: watch::Receiver<Arc<Snapshot>>,
    ) -> BoxFuture<'static, Result<Server, DnsError>> {
        Box::pin(async move {
            let address = config.address;
            let custom = CustomRules::default();
            Server::on_sockets(&Sockets::bind(address)?, config.upstreams, custom, snapshot)
                .map_err(|source| DnsError::Listen { address, source })
        })
    }

    /// Starts serving on sockets that outlive the server. Must be called within a Tokio runtime.
    pub fn on_sockets(
        sockets: &Sockets,
        upstreams: Vec<SocketAddr>,
        custom: CustomRules,
        snapshot: watch::Receiver<Arc<Snapshot>>,
    ) -> io::Result<Server> {
        let tcp = TcpListener::from_std(sockets.tcp.try_clone()?)?;
        let udp = UdpSocket::from_std(sockets.udp.try_clone()?)?;
        let address = tcp.local_addr()?;
        let upstreams = watch::Sender::new(upstreams);
        let custom = watch::Sender::new(custom);
        let shared = Arc::new(Shared {
            snapshot,
            upstreams: upstreams.subscribe(),
            custom: custom.subscribe(),
            forwarded: Semaphore::new(MAX_FORWARDED),
            rotation: AtomicUsize::new(0),
            stop: CancellationToken::new(),
        });
        Ok(Server {
            address,
            stop: shared.stop.clone(),
            tasks: vec![
                tokio::spawn(serve_udp(Arc::new(udp), shared.clone())),
                tokio::spawn(serve_tcp(tcp, shared)),
            ],
            upstreams,
            custom,
        })
    }

    pub fn set_upstreams(&self, upstreams: Vec<SocketAddr>) {
        self.upstreams.send_replace(upstreams);
    }

    pub fn set_custom_rules(&self, rules: CustomRules) {
        self.custom.send_replace(rules);
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops taking new queries, and answers those that it has taken, for at most `DRAIN_TIMEOUT`.
    pub async fn shutdown(mut self) {
        self.stop.cancel();
        let _ = timeout(
            DRAIN_TIMEOUT,
            futures_util::future::join_all(&mut self.tasks),
        )
        .await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

async fn serve_udp(socket: Arc<UdpSocket>, shared: Arc<Shared>) {
    // This set owns the tasks that handle forwarded queries, so that the tasks are aborted when the server stops.
    let mut waiting = JoinSet::new();
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    while let Some(received) = shared
        .stop
        .run_until_cancelled(socket.recv_from(&mut buffer))
        .await
    {
        let (length, client) = match received {
            Ok(received) => received,
            Err(error) => {
                // Ignore the receive error and keep serving. It is usually an ICMP error for an earlier response to a
                // client that had already closed its socket.
                tracing::debug!(%error, "failed to receive a DNS datagram");
                continue;
            }
        };
        while waiting.try_join_next().is_some() {}

        let Some(request) = DnsRequest::read(&buffer[..length]) else {
            continue;
        };
        let measurement = Measurement::start("udp", client, &request.message, length);
        match shared.resolve_locally(&request) {
            Some(answer) => {
                let bytes = encode_truncated(answer, request.udp_bytes());
                send(&socket, &bytes, client).await;
                measurement.finish(&bytes);
            }
            None => {
                let socket = socket.clone();
                let shared = shared.clone();
                waiting.spawn(async move {
                    let limit = request.udp_bytes();
                    let bytes = forward(&shared, request, Some(limit)).await;
                    send(&socket, &bytes, client).await;
                    measurement.finish(&bytes);
                });
            }
        }
    }
    while waiting.join_next().await.is_some() {}
}

async fn send(socket: &UdpSocket, bytes: &[u8], client: SocketAddr) {
    if let Err(error) = socket.send_to(bytes, client).await {
        tracing::debug!(%client, %error, "failed to send a DNS response");
    }
}

async fn serve_tcp(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let Some(accepted) = shared.stop.run_until_cancelled(listener.accept()).await else {
            break;
        };
        match accepted {
            Ok((stream, client)) => {
                let shared = shared.clone();
                connections.spawn(async move {
                    if let Err(error) = serve_connection(stream, &shared).await {
                        tracing::debug!(%client, %error, "DNS TCP connection failed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a DNS connection");
                // The process is probably out of file descriptors, so wait for a connection to close.
                if connections.join_next().await.is_none() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        while connections.try_join_next().is_some() {}
    }
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(mut stream: TcpStream, shared: &Shared) -> io::Result<()> {
    loop {
        let length = match timeout(IDLE_TIMEOUT, stream.read_u16()).await {
            Ok(Ok(length)) => usize::from(length),
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Ok(Err(error)) => return Err(error),
            Err(_) => return Ok(()),
        };
        let mut buffer = vec![0; length];
        timeout(IDLE_TIMEOUT, stream.read_exact(&mut buffer)).await??;
        let Some(request) = DnsRequest::read(&buffer) else {
            return Ok(());
        };
        let measurement = Measurement::start("tcp", stream.peer_addr()?, &request.message, length);
        let bytes = match shared.resolve_locally(&request) {
            Some(answer) => encode_truncated(answer, usize::from(u16::MAX)),
            None => forward(shared, request, None).await,
        };
        measurement.finish(&bytes);
        let mut framed = (bytes.len() as u16).to_be_bytes().to_vec();
        framed.extend_from_slice(&bytes);
        timeout(IDLE_TIMEOUT, stream.write_all(&framed)).await??;
    }
}

/// Returns the encoded response to the DNS query in a UDP datagram, using only the Services in `snapshot`. Returns
/// `None` if the datagram must be ignored, or if the query would have to be forwarded to an upstream resolver.
#[doc(hidden)]
pub fn answer_datagram(snapshot: &Snapshot, bytes: &[u8]) -> Option<Vec<u8>> {
    let request = DnsRequest::read(bytes)?;
    let answer = answer_locally(snapshot, &request, 0)?;
    Some(encode_truncated(answer, request.udp_bytes()))
}

pub(super) struct DnsRequest {
    pub(super) message: Message,
    bytes: Vec<u8>,
}

impl DnsRequest {
    /// Parses a query. Returns `None` if the bytes are not a DNS query and must be ignored.
    pub(super) fn read(bytes: &[u8]) -> Option<DnsRequest> {
        let message = match Message::from_vec(bytes) {
            Ok(message) => message,
            Err(_) if bytes.len() >= 12 && bytes[2] & 0x80 == 0 => {
                let id = u16::from_be_bytes([bytes[0], bytes[1]]);
                Message::error_msg(id, OpCode::Query, ResponseCode::FormErr)
            }
            Err(_) => return None,
        };
        if message.metadata.message_type == MessageType::Response
            && message.metadata.response_code != ResponseCode::FormErr
        {
            return None;
        }
        Some(DnsRequest {
            message,
            bytes: bytes.to_vec(),
        })
    }

    fn udp_bytes(&self) -> usize {
        match &self.message.edns {
            Some(edns) => usize::from(edns.max_payload()).clamp(PLAIN_UDP_BYTES, MAX_UDP_BYTES),
            None => PLAIN_UDP_BYTES,
        }
    }

    pub(super) fn response(&self, code: ResponseCode) -> Message {
        let mut response =
            Message::response(self.message.metadata.id, self.message.metadata.op_code);
        response.metadata = Metadata::response_from_request(&self.message.metadata);
        response.metadata.response_code = code;
        response.metadata.recursion_available = true;
        response.add_queries(self.message.queries.iter().cloned());
        if self.message.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_UDP_BYTES as u16);
            response.set_edns(edns);
        }
        response
    }
}

/// Returns the response to a DNS query that this server can answer itself. Returns `None` if the query must be
/// forwarded to an upstream resolver.
fn answer_locally(snapshot: &Snapshot, request: &DnsRequest, rotation: usize) -> Option<Message> {
    let message = &request.message;
    if message.metadata.message_type == MessageType::Response {
        return Some(message.clone());
    }
    if message.metadata.op_code != OpCode::Query {
        return Some(request.response(ResponseCode::NotImp));
    }
    if message.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
        return Some(request.response(ResponseCode::BADVERS));
    }
    let [query] = message.queries.as_slice() else {
        return Some(request.response(ResponseCode::FormErr));
    };
    if query.query_class() != DNSClass::IN {
        return None;
    }
    match resolve(snapshot, query.name(), query.query_type(), rotation) {
        Resolution::Authoritative(reply) => Some(authoritative_response(request, reply)),
        Resolution::Alias { .. } | Resolution::Forward => None,
    }
}

fn authoritative_response(request: &DnsRequest, reply: Reply) -> Message {
    let mut response = request.response(reply.code);
    response.metadata.authoritative = true;
    response.add_answers(reply.answers);
    response.add_additionals(reply.additionals);
    response.add_authorities(reply.soa_record);
    response
}

/// Forwards a query upstream. `udp_bytes` is the client's response size limit, if the client uses UDP.
async fn forward(shared: &Shared, request: DnsRequest, udp_bytes: Option<usize>) -> Vec<u8> {
    let limit = udp_bytes.unwrap_or(usize::from(u16::MAX));
    let failed =
        |request: &DnsRequest| encode_truncated(request.response(ResponseCode::ServFail), limit);
    let Ok(_permit) = shared.forwarded.try_acquire() else {
        return failed(&request);
    };
    let Some(query) = request.message.queries.first() else {
        return failed(&request);
    };
    let snapshot = shared.snapshot.borrow().clone();
    match resolve(&snapshot, query.name(), query.query_type(), 0) {
        Resolution::Alias { aliases, target } => {
            let response =
                resolve_alias(shared, &request, aliases, target, query.query_type()).await;
            encode_truncated(response, limit)
        }
        _ => {
            let upstreams = shared.upstreams(query.name());
            match upstream::exchange(&upstreams, &request.bytes, udp_bytes.is_none()).await {
                // Relay the response unchanged unless it exceeds the client's size limit.
                Some(answer) if answer.len() <= limit => answer,
                Some(answer) => match Message::from_vec(&answer) {
                    Ok(message) => encode_truncated(message, limit),
                    Err(_) => failed(&request),
                },
                None => failed(&request),
            }
        }
    }
}

async fn resolve_alias(
    shared: &Shared,
    request: &DnsRequest,
    aliases: Vec<Record>,
    target: Name,
    kind: RecordType,
) -> Message {
    let of_host = shared.custom.borrow().answers(&target, kind);
    if let Some(answers) = of_host {
        let mut response = request.response(ResponseCode::NoError);
        response.add_answers(aliases).add_answers(answers);
        return response;
    }

    let upstreams = shared.upstreams(&target);
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(hickory_proto::op::Query::query(target, kind));
    let answer = match query.to_vec() {
        Ok(bytes) => upstream::exchange(&upstreams, &bytes, false).await,
        Err(_) => None,
    };
    let answer = answer.and_then(|answer| Message::from_vec(&answer).ok());
    let code = answer.as_ref().map_or(ResponseCode::ServFail, |answer| {
        answer.metadata.response_code
    });
    let mut response = request.response(code);
    response.add_answers(aliases);
    if let Some(answer) = answer {
        response.add_answers(answer.answers);
        response.add_authorities(answer.authorities);
    }
    response
}

/// Encodes a message with as many answers as fit in `limit`. If any are omitted, sets the TC flag so that the client
/// retries over TCP.
fn encode_truncated(mut message: Message, limit: usize) -> Vec<u8> {
    let encode = |message: &Message| match message.to_vec() {
        Ok(bytes) => bytes,
        Err(error) => {
            tracing::warn!(%error, "failed to encode a DNS response");
            let Metadata { id, op_code, .. } = message.metadata;
            let servfail = Message::error_msg(id, op_code, ResponseCode::ServFail);
            servfail.to_vec().unwrap_or_default()
        }
    };
    let bytes = encode(&message);
    if bytes.len() <= limit {
        return bytes;
    }

    // The DNS response is too large. First drop its additional section, which does not require setting the truncation
    // (TC) flag.
    message.additionals.clear();
    let bytes = encode(&message);
    if bytes.len() <= limit {
        return bytes;
    }

    message.metadata.truncation = true;
    let answers = std::mem::take(&mut message.answers);
    let mut best = encode(&message.truncate());
    // Use binary search to find how many answers fit. Because of name compression, a message's size is only known after
    // it is encoded.
    let mut fitting = 0;
    let mut too_many = answers.len();
    while fitting + 1 < too_many {
        let count = fitting.midpoint(too_many);
        message.answers = answers[..count].to_vec();
        let bytes = encode(&message);
        if bytes.len() <= limit {
            fitting = count;
            best = bytes;
        } else {
            too_many = count;
        }
    }
    best
}
