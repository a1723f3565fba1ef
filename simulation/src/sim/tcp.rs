//! Simulated TCP sockets on top of the simulated network.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::network::{Event, Network, Packet, address, machine_at, with};
use crate::determinism;

/// TCP window size: the maximum number of bytes in one direction of a connection that have been sent but not yet read.
const WINDOW_BYTES: usize = 256 << 10;
/// The ephemeral port range.
const FIRST_PORT: u64 = 32_768;
const PORTS: u64 = 28_000;

/// A TCP segment. On a link with unlimited bandwidth, all data that is written at the same instant is one segment.
#[derive(Default)]
struct Segment {
    bytes: BytesMut,
    /// True if this segment carries the FIN.
    last: bool,
}

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    /// Segments that are sent but have not arrived.
    in_flight: VecDeque<Segment>,
    /// Send time and arrival time of the latest segment.
    sent_ns: u64,
    arrives_ns: u64,
    /// The earliest time at which a segment in this direction can arrive. A pending retransmission delays all segments
    /// until this time.
    delayed_ns: u64,
    arrived: VecDeque<Bytes>,
    /// Number of bytes that are sent but not yet read.
    bytes: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// Whether the FIN has been sent, and whether it has arrived.
    fin_sent: bool,
    fin_received: bool,
    reset: bool,
}

impl Pipe {
    /// Returns true if no more data can be sent.
    fn is_finished(&self) -> bool {
        self.fin_sent || self.reset
    }
}

#[derive(Clone, Copy)]
enum ConnectionState {
    Connecting,
    Open,
    Refused,
}

pub struct Connection {
    /// Indexes of the two simulated hosts of this connection: first the client, then the server.
    pub machines: [usize; 2],
    port: u16,
    state: ConnectionState,
    connect_waker: Option<Waker>,
    /// The two directions of the connection: first client to server, then server to client.
    pipes: [Pipe; 2],
    /// Whether the client and the server have closed their ends.
    is_closed: [bool; 2],
}

/// A listening port and its accept queue.
#[derive(Default)]
pub struct Port {
    backlog: VecDeque<u64>,
    waker: Option<Waker>,
}

impl Network {
    /// Delays all packets that travel in the same direction of the same connection as `event` until at least
    /// `until_ns`. Returns the earliest time at which they can now arrive.
    pub fn delay(&mut self, event: &Event, until_ns: u64) -> u64 {
        let Some(connection) = self.connections.get_mut(&event.connection) else {
            return 0;
        };
        let pipe = &mut connection.pipes[event.side];
        pipe.delayed_ns = pipe.delayed_ns.max(until_ns);
        pipe.delayed_ns
    }

    /// Resets all open connections of a host, as a firewall does when it loses its state.
    pub fn reset_connections(&mut self, machine: usize) {
        let open = self.connections.iter().filter(|(_, connection)| {
            connection.machines.contains(&machine)
                && matches!(connection.state, ConnectionState::Open)
        });
        for id in open.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.send_control(id, 0, Packet::Reset);
            self.send_control(id, 1, Packet::Reset);
        }
    }

    fn connect(&mut self, to: usize, port: u16) -> u64 {
        self.connections_opened += 1;
        let connection = Connection {
            machines: [self.current, to],
            port,
            state: ConnectionState::Connecting,
            connect_waker: None,
            pipes: Default::default(),
            is_closed: [false; 2],
        };
        self.connections.insert(self.connections_opened, connection);
        self.send_control(self.connections_opened, 0, Packet::Syn);
        self.connections_opened
    }

    fn send_control(&mut self, connection: u64, side: usize, packet: Packet) {
        let event = Event {
            connection,
            side,
            packet,
        };
        self.send(0, event);
    }

    /// Sends data, or the FIN if `last` is true.
    fn send_data(&mut self, id: u64, side: usize, bytes: &[u8], last: bool) {
        let event = Event {
            connection: id,
            side,
            packet: Packet::Segment,
        };
        let transmission_ns = self.transmission_ns(&event, bytes.len());
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };

        let pipe = &mut connection.pipes[side];
        pipe.bytes += bytes.len();
        pipe.fin_sent |= last;
        let now_ns = determinism::elapsed_ns();
        if pipe.sent_ns == now_ns
            && transmission_ns.is_none()
            && let Some(segment) = pipe.in_flight.back_mut()
        {
            segment.bytes.extend_from_slice(bytes);
            segment.last |= last;
            return;
        }

        pipe.in_flight.push_back(Segment {
            bytes: BytesMut::from(bytes),
            last,
        });
        pipe.sent_ns = now_ns;

        let after_ns = match transmission_ns {
            Some(duration_ns) => pipe.arrives_ns.max(now_ns + self.propagation_ns) + duration_ns,
            None => pipe.arrives_ns,
        };
        let arrives_ns = self.send(after_ns, event);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.pipes[side].arrives_ns = arrives_ns;
        }
    }

    /// Handles a packet that has arrived at its destination.
    pub fn arrive(&mut self, event: Event) {
        let id = event.connection;
        let side = event.side;
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let to = connection.machines[1 - side];
        match event.packet {
            Packet::Segment => {
                let pipe = &mut connection.pipes[side];
                let segment = pipe.in_flight.pop_front().unwrap_or_default();
                if connection.is_closed[1 - side] {
                    if !connection.is_closed[side] {
                        self.send_control(id, 1 - side, Packet::Reset);
                    }
                    return;
                }
                if !segment.bytes.is_empty() {
                    pipe.arrived.push_back(segment.bytes.freeze());
                }
                pipe.fin_received |= segment.last;
                let reader = pipe.reader.take();
                self.wake(to, reader);
            }
            Packet::WindowUpdate => {
                let writer = connection.pipes[1 - side].writer.take();
                self.wake(to, writer);
            }
            Packet::Reset => {
                let pipes = &mut connection.pipes;
                pipes.iter_mut().for_each(|pipe| pipe.reset = true);
                let reader = pipes[side].reader.take();
                let writer = pipes[1 - side].writer.take();
                self.wake(to, reader);
                self.wake(to, writer);
            }
            Packet::Syn => {
                let port = connection.port;
                let port = self.machines[to].ports.get_mut(&port);
                let accepted = port.is_some();
                let waker = port.and_then(|port| {
                    port.backlog.push_back(id);
                    port.waker.take()
                });
                self.wake(to, waker);
                self.send_control(id, 1, Packet::SynAck { accepted });
            }
            Packet::SynAck { accepted } => {
                connection.state = match accepted {
                    true => ConnectionState::Open,
                    false => ConnectionState::Refused,
                };
                let waker = connection.connect_waker.take();
                self.wake(to, waker);
                if !accepted {
                    self.close(id, 1);
                }
            }
        }
    }

    /// Closes one end of a connection. A powered-off host sends no FIN.
    fn close(&mut self, id: u64, side: usize) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let machine = connection.machines[side];
        connection.is_closed[side] = true;
        connection.pipes[1 - side].arrived.clear();
        let finished = connection.pipes[side].is_finished();
        if connection.is_closed[1 - side] {
            self.connections.remove(&id);
        } else if !finished && self.machines[machine].powered {
            self.send_data(id, side, &[], true);
        }
    }
}

/// A value that resolves to a host and a port.
pub trait Address {
    fn resolve(self) -> Option<(usize, u16)>;
}

impl Address for SocketAddr {
    fn resolve(self) -> Option<(usize, u16)> {
        Some((machine_at(self.ip())?, self.port()))
    }
}

impl Address for (String, u16) {
    fn resolve(self) -> Option<(usize, u16)> {
        Some((with(|network| network.machine(&self.0)), self.1))
    }
}

/// Resolves a string of the form `name:port`.
impl Address for String {
    fn resolve(self) -> Option<(usize, u16)> {
        let (name, port) = self.rsplit_once(':')?;
        (name.to_owned(), port.parse().ok()?).resolve()
    }
}

/// One end of a connection.
pub struct TcpStream {
    connection: u64,
    side: usize,
}

impl TcpStream {
    pub async fn connect(address: impl Address) -> io::Result<TcpStream> {
        let machine = address.resolve().ok_or(io::ErrorKind::HostUnreachable)?;
        let stream = TcpStream {
            connection: with(|network| network.connect(machine.0, machine.1)),
            side: 0,
        };
        std::future::poll_fn(|context| stream.poll_open(context)).await?;
        Ok(stream)
    }

    fn poll_open(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|connection| match connection.state {
            ConnectionState::Connecting => {
                connection.connect_waker = Some(context.waker().clone());
                Poll::Pending
            }
            ConnectionState::Open => Poll::Ready(Ok(())),
            ConnectionState::Refused => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
        })?
    }

    fn with<R>(&self, act: impl FnOnce(&mut Connection) -> R) -> io::Result<R> {
        with(|network| {
            let connection = network.connections.get_mut(&self.connection);
            connection
                .map(act)
                .ok_or(io::ErrorKind::NotConnected.into())
        })
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        with(|network| network.close(self.connection, self.side));
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.remaining();
        let read = self.with(|connection| {
            let pipe = &mut connection.pipes[1 - self.side];
            while let Some(bytes) = pipe.arrived.front_mut()
                && buffer.remaining() > 0
            {
                let length = bytes.len().min(buffer.remaining());
                buffer.put_slice(&bytes[..length]);
                bytes.advance(length);
                if bytes.is_empty() {
                    pipe.arrived.pop_front();
                }
                pipe.bytes -= length;
            }
            if buffer.remaining() < before || pipe.fin_received {
                return Poll::Ready(Ok(pipe.writer.is_some() && pipe.bytes <= WINDOW_BYTES / 2));
            }
            if pipe.reset {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::ConnectionReset)));
            }
            pipe.reader = Some(context.waker().clone());
            Poll::Pending
        })?;
        read.map_ok(|window| {
            if window {
                with(|network| {
                    network.send_control(self.connection, self.side, Packet::WindowUpdate)
                });
            }
        })
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let length = self.with(|connection| {
            let pipe = &mut connection.pipes[self.side];
            if pipe.is_finished() {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::BrokenPipe)));
            }
            let window = WINDOW_BYTES.saturating_sub(pipe.bytes);
            if window == 0 {
                pipe.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(Ok(bytes.len().min(window)))
        })?;
        length.map_ok(|length| {
            if length > 0 {
                let outgoing = &bytes[..length];
                with(|network| network.send_data(self.connection, self.side, outgoing, false));
            }
            length
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let finished = self.with(|connection| connection.pipes[self.side].is_finished())?;
        if !finished {
            with(|network| network.send_data(self.connection, self.side, &[], true));
        }
        Poll::Ready(Ok(()))
    }
}

pub struct TcpListener {
    machine: usize,
    port: u16,
}

impl TcpListener {
    /// Listens on all addresses of the currently running host.
    pub fn bind(port: u16) -> io::Result<TcpListener> {
        with(|network| {
            let machine = network.current;
            let ports = &mut network.machines[machine].ports;
            if ports.contains_key(&port) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            ports.insert(port, Port::default());
            Ok(TcpListener { machine, port })
        })
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<(u64, usize)> {
        with(|network| {
            let port = network.machines[self.machine].ports.get_mut(&self.port);
            let Some(port) = port else {
                return Poll::Pending;
            };
            let Some(connection_id) = port.backlog.pop_front() else {
                port.waker = Some(context.waker().clone());
                return Poll::Pending;
            };
            let connection = network.connections.get(&connection_id);
            let caller = connection.map_or(self.machine, |connection| connection.machines[0]);
            Poll::Ready((connection_id, caller))
        })
    }

    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (connection, caller) = std::future::poll_fn(|context| self.poll_accept(context)).await;
        let port = (FIRST_PORT + connection % PORTS) as u16;
        let stream = TcpStream {
            connection,
            side: 1,
        };
        Ok((stream, SocketAddr::new(address(caller), port)))
    }
}

impl Drop for TcpListener {
    fn drop(&mut self) {
        with(|network| {
            let port = network.machines[self.machine].ports.remove(&self.port);
            for connection in port.into_iter().flat_map(|port| port.backlog) {
                network.close(connection, 1);
            }
        });
    }
}
