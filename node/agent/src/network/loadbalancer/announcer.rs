//! The L2 announcer: answers ARP requests for load balancer IPs. It runs on a dedicated thread, so that its replies are
//! not delayed when the agent is busy. Delayed replies would make other nodes consider this node dead.

use super::derive::Assignment;
use super::message::{Kind, MAX_ADDRESSES, MAX_MESSAGE_BYTES, Message};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Instant;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use trireme_network::arp::{ArpSocket, MacAddress, Packet};
use trireme_node_lifecycle::l2_election::{Effect, Election, POLL_INTERVAL_MS};

/// Number of recent queries to peer nodes whose replies are still accepted. The queries ask which load balancer IPs a
/// peer announces. One is sent per poll interval, so a reply may be late by at most this many intervals.
const MAX_PENDING_NONCES: usize = 4;
/// Maximum number of packets that the announcer reads from one socket per loop iteration, so that a packet flood cannot
/// delay its timers.
const MAX_READS_PER_ITERATION: usize = 256;
/// Interval for retrying sockets that failed to open.
const REOPEN_INTERVAL_MS: u64 = 1_000;

pub(crate) type Assignments = Arc<BTreeMap<Ipv4Addr, Assignment>>;

/// Something that happened to a load balancer IP on this node. It is reported as a Kubernetes event on the Service that
/// owns the IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnnouncerEvent {
    Started(Ipv4Addr),
    /// Another host on the network uses the address.
    Conflict(Ipv4Addr, MacAddress),
}

pub(crate) struct Announcer {
    /// This node's UDP address for the messages by which nodes elect the announcer of each load balancer IP.
    pub address: SocketAddr,
    pub assignments: watch::Receiver<Assignments>,
    /// The addresses that this node announces. It starts with those that it announced under the previous process.
    pub held: watch::Sender<BTreeSet<Ipv4Addr>>,
    pub events: mpsc::Sender<AnnouncerEvent>,
    /// True if a machine keeps serving its addresses while its process restarts, so that a takeover should wait.
    pub waits_for_restarts: bool,
}

struct State {
    assignments: Assignments,
    election: Election,
    started: Instant,
    links: BTreeMap<u32, ArpSocket>,
    peer_socket: Option<UdpSocket>,
    reopen_ms: u64,
    /// Generates unpredictable query nonces.
    nonce_hasher: RandomState,
    query_count: u64,
    nonces: VecDeque<u64>,
    /// For each load balancer IP, the address of the node that last confirmed that it announces the IP.
    announcers: BTreeMap<Ipv4Addr, IpAddr>,
}

impl Announcer {
    /// Runs the loop that announces load balancer IPs with ARP. Returns when the sender of the `assignments` channel is
    /// dropped.
    pub fn run(mut self, runtime: &Handle) {
        let mut state = State {
            assignments: Assignments::default(),
            election: Election::default(),
            started: Instant::now(),
            links: BTreeMap::new(),
            peer_socket: None,
            reopen_ms: 0,
            nonce_hasher: RandomState::new(),
            query_count: 0,
            nonces: VecDeque::new(),
            announcers: BTreeMap::new(),
        };
        let assignments = self.assignments.borrow_and_update().clone();
        self.assign(&mut state, assignments);
        self.held
            .send_modify(|held| held.retain(|address| state.assignments.contains_key(address)));
        for address in self.held.borrow().iter() {
            state.election.resume((*address).into(), state.now_ms());
        }

        let mut next_ms = 0;
        loop {
            let changed = match state.assignments.is_empty() {
                // Sleep until an address is assigned.
                true => runtime.block_on(self.assignments.changed()).map(|()| true),
                false => self.assignments.has_changed(),
            };
            match changed {
                Ok(true) => {
                    let assignments = self.assignments.borrow_and_update().clone();
                    self.assign(&mut state, assignments);
                    continue;
                }
                Ok(false) => {}
                Err(_) => return,
            }

            let now_ms = state.now_ms();
            if now_ms >= next_ms {
                next_ms = now_ms + POLL_INTERVAL_MS;
                state.open(self.address);
                state.query_peers();
                if self.waits_for_restarts {
                    state.probe_silent_announcers();
                }
                for effect in state.election.tick(now_ms) {
                    self.execute(&mut state, effect, None);
                }
            }
            state.wait(next_ms.saturating_sub(state.now_ms()));
            self.read(&mut state);
        }
    }

    fn assign(&self, state: &mut State, assignments: Assignments) {
        let ranks = assignments.iter();
        let ranks = ranks.map(|(address, assignment)| (IpAddr::V4(*address), assignment.rank));
        let now_ms = state.now_ms();
        for effect in state.election.assign(&ranks.collect(), now_ms) {
            self.execute(state, effect, None);
        }
        state
            .announcers
            .retain(|address, _| assignments.contains_key(address));
        state.assignments = assignments;
        state.reopen_ms = now_ms;
        if state.assignments.is_empty() {
            // This node has no load balancer IP left to announce. Close the UDP socket, so that peer nodes learn this
            // immediately.
            state.peer_socket = None;
            state.links.clear();
        }
    }

    /// Performs an action that the announcer election requested for a load balancer IP, such as sending an ARP probe or
    /// announcement. If a received packet caused the action, `source_mac` is its sender's MAC address.
    fn execute(&self, state: &mut State, effect: Effect, source_mac: Option<MacAddress>) {
        let event = match effect {
            Effect::Probe {
                address,
                foreign_only,
            } => {
                let rank = state.election.rank(address).filter(|_| foreign_only);
                state.broadcast(address, |address, local_mac| {
                    vec![Packet::probe(address, local_mac, rank)]
                });
                None
            }
            Effect::Announce(address) => {
                let rank = state.election.rank(address).unwrap_or_default();
                state.broadcast(address, |address, local_mac| {
                    Packet::announcements(address, local_mac, rank).to_vec()
                });
                None
            }
            Effect::Started(IpAddr::V4(address)) => {
                tracing::info!(%address, "announcing a load balancer IP from this node");
                self.held.send_if_modified(|held| held.insert(address));
                Some(AnnouncerEvent::Started(address))
            }
            Effect::Stopped(address) => {
                tracing::info!(%address, "stopped announcing a load balancer IP from this node");
                self.held
                    .send_modify(|held| held.retain(|other| *other != address));
                None
            }
            Effect::Conflict(IpAddr::V4(address)) => {
                source_mac.map(|hardware| AnnouncerEvent::Conflict(address, hardware))
            }
            Effect::Started(IpAddr::V6(_)) | Effect::Conflict(IpAddr::V6(_)) => None,
        };
        if let Some(event) = event
            && let Err(error) = self.events.try_send(event)
        {
            tracing::debug!(%error, "dropped a load balancer event");
        }
    }

    fn read(&self, state: &mut State) {
        for _ in 0..MAX_READS_PER_ITERATION {
            let Some((message, from)) = state.next_message() else {
                break;
            };
            let effects = match message {
                Some(message) if message.kind == Kind::Query => {
                    state.reply(&message, from);
                    continue;
                }
                Some(reply) => state.handle_reply(&reply, from),
                None => continue,
            };
            for effect in effects {
                self.execute(state, effect, None);
            }
        }
        let links: Vec<u32> = state.links.keys().copied().collect();
        for link in links {
            for _ in 0..MAX_READS_PER_ITERATION {
                let Some(packet) = state.next_packet(link) else {
                    break;
                };
                for effect in state.handle_arp(link, &packet) {
                    self.execute(state, effect, Some(packet.sender_hardware));
                }
            }
        }
    }
}

impl State {
    fn now_ms(&self) -> u64 {
        // Milliseconds since the start cannot overflow 64 bits.
        self.started.elapsed().as_millis() as u64
    }

    /// Opens the UDP socket for peer nodes and the ARP sockets, if they are not open. The ARP sockets are tried at most
    /// once per `REOPEN_INTERVAL_MS`.
    fn open(&mut self, address: SocketAddr) {
        // The previous process may still have the port for a moment, and other nodes take over if it stays silent.
        if self.peer_socket.is_none() {
            let socket = UdpSocket::bind(address);
            let socket = socket.and_then(|socket| socket.set_nonblocking(true).map(|()| socket));
            match socket {
                Ok(socket) => self.peer_socket = Some(socket),
                Err(error) => {
                    tracing::debug!(%address, %error, "failed to bind the L2 election socket");
                }
            }
        }

        let now_ms = self.now_ms();
        if now_ms < self.reopen_ms {
            return;
        }
        self.reopen_ms = now_ms + REOPEN_INTERVAL_MS;
        let required_links = self
            .assignments
            .values()
            .flat_map(|assignment| &assignment.links);
        let required_links: BTreeSet<u32> = required_links.copied().collect();
        self.links.retain(|link, _| required_links.contains(link));
        for link in required_links {
            if self.links.contains_key(&link) {
                continue;
            }
            match ArpSocket::open(link) {
                Ok(socket) => {
                    self.links.insert(link, socket);
                }
                Err(error) => {
                    tracing::debug!(link, %error, "failed to open an ARP socket; addresses are not announced on this link")
                }
            }
        }
    }

    /// Returns true if this node is the elected announcer of the load balancer IP and has an open ARP socket on which
    /// to announce it.
    fn serves(&self, address: IpAddr) -> bool {
        let IpAddr::V4(ipv4) = address else {
            return false;
        };
        let assignment = self.assignments.get(&ipv4);
        let mut links = assignment.iter().flat_map(|assignment| &assignment.links);
        self.election.holds(address) && links.any(|link| self.links.contains_key(link))
    }

    /// For each load balancer IP, asks the nodes that rank higher than this node whether they announce that IP. Queries
    /// to the same node are batched.
    fn query_peers(&mut self) {
        let mut queries: BTreeMap<SocketAddr, Vec<(IpAddr, bool)>> = BTreeMap::new();
        for (address, assignment) in self.assignments.iter() {
            let address = IpAddr::V4(*address);
            for node in &assignment.predecessors {
                let is_held = self.serves(address);
                queries.entry(*node).or_default().push((address, is_held));
            }
        }
        self.query_count += 1;
        let nonce = self.nonce_hasher.hash_one(self.query_count);
        self.nonces.push_front(nonce);
        self.nonces.truncate(MAX_PENDING_NONCES);
        for (node, addresses) in queries {
            for addresses in addresses.chunks(MAX_ADDRESSES) {
                let query = Message {
                    kind: Kind::Query,
                    nonce,
                    addresses: addresses.to_vec(),
                };
                self.send(&query, node);
            }
        }
    }

    /// Sends an ARP probe for the own address of each announcer that has stopped replying. Its kernel answers unless the
    /// machine or its link has failed.
    fn probe_silent_announcers(&self) {
        let now_ms = self.now_ms();
        let mut probed = BTreeSet::new();
        for (address, assignment) in self.assignments.iter() {
            if let Some(IpAddr::V4(node)) = self.announcers.get(address)
                && self.election.is_announcer_silent((*address).into(), now_ms)
                && probed.insert((node, &assignment.links))
            {
                self.broadcast((*address).into(), |_, local_mac| {
                    vec![Packet::probe(*node, local_mac, None)]
                });
            }
        }
    }

    fn handle_probe_reply(&mut self, link: u32, node: IpAddr) {
        let now_ms = self.now_ms();
        for (address, assignment) in self.assignments.iter() {
            if self.announcers.get(address) == Some(&node) && assignment.links.contains(&link) {
                self.election
                    .on_announcer_reachable((*address).into(), now_ms);
            }
        }
    }

    fn send(&self, message: &Message, to: SocketAddr) {
        if let Some(socket) = &self.peer_socket
            && let Err(error) = socket.send_to(&message.encode(), to)
        {
            // A send failure is only logged. The message is sent again in the next poll interval, and the election
            // tolerates a peer that does not respond.
            tracing::debug!(%to, %error, "failed to send an L2 election message");
        }
    }

    fn reply(&mut self, query: &Message, from: SocketAddr) {
        let now_ms = self.now_ms();
        let mut addresses = Vec::new();
        for (address, also_held) in &query.addresses {
            let is_held = self.serves(*address);
            addresses.push((*address, is_held));
            if is_held && *also_held {
                self.election.on_duplicate(*address, now_ms);
            }
        }
        let reply = Message {
            kind: Kind::Reply,
            nonce: query.nonce,
            addresses,
        };
        self.send(&reply, from);
    }

    fn handle_reply(&mut self, reply: &Message, from: SocketAddr) -> Vec<Effect> {
        if !self.nonces.contains(&reply.nonce) {
            return Vec::new();
        }
        let now_ms = self.now_ms();
        let mut effects = Vec::new();
        for (address, is_held) in &reply.addresses {
            let IpAddr::V4(ipv4) = address else { continue };
            let assignment = self.assignments.get(ipv4);
            if assignment.is_none_or(|assignment| !assignment.predecessors.contains(&from)) {
                continue;
            }
            if *is_held {
                self.announcers.insert(*ipv4, from.ip());
                effects.extend(self.election.on_confirmed(*address, now_ms));
            } else {
                if self.announcers.get(ipv4) == Some(&from.ip()) {
                    self.announcers.remove(ipv4);
                }
                self.election.on_declined(*address);
            }
        }
        effects
    }

    /// Blocks until a socket is readable or the timeout expires.
    fn wait(&self, timeout_ms: u64) {
        let arp = self.links.values().map(AsFd::as_fd);
        let udp = self.peer_socket.iter().map(AsFd::as_fd);
        let mut all: Vec<PollFd<'_>> = arp
            .chain(udp)
            .map(|socket| PollFd::new(socket, PollFlags::POLLIN))
            .collect();
        let timeout = PollTimeout::from(u16::try_from(timeout_ms).unwrap_or(u16::MAX));
        // An error means that a signal interrupted the poll. The sockets are read either way.
        let _ = poll(&mut all, timeout);
    }

    /// Receives the next datagram and its sender. The message is `None` if it is malformed.
    fn next_message(&mut self) -> Option<(Option<Message>, SocketAddr)> {
        // The buffer is one byte larger than the largest valid message. An oversized datagram is truncated to the
        // buffer size, so it is still too long to parse as a valid message.
        let mut buffer = [0; MAX_MESSAGE_BYTES + 1];
        match self.peer_socket.as_ref()?.recv_from(&mut buffer) {
            Ok((length, from)) => Some((Message::decode(&buffer[..length]), from)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => {
                tracing::debug!(%error, "failed to receive an L2 election message");
                self.peer_socket = None;
                None
            }
        }
    }

    fn next_packet(&mut self, link: u32) -> Option<Packet> {
        match self.links.get(&link)?.receive() {
            Ok(packet) => packet,
            Err(error) => {
                // Drop the socket. It is reopened shortly if the network interface still exists.
                tracing::debug!(link, %error, "failed to receive an ARP packet");
                self.links.remove(&link);
                None
            }
        }
    }

    fn handle_arp(&mut self, link: u32, packet: &Packet) -> Vec<Effect> {
        let Some(local_mac) = self
            .links
            .get(&link)
            .and_then(|socket| socket.hardware().ok())
        else {
            return Vec::new();
        };
        if !packet.is_request() && packet.target.is_unspecified() {
            self.handle_probe_reply(link, packet.sender.into());
        }

        let is_here = |address: &Ipv4Addr| {
            let assignment = self.assignments.get(address);
            assignment.is_some_and(|assignment| assignment.links.contains(&link))
        };
        if packet.sender_hardware == local_mac {
            return Vec::new();
        }

        let is_conflict_probe = packet.sender.is_unspecified() && packet.rank().is_some();
        if packet.is_query() && is_here(&packet.target) && !is_conflict_probe {
            if self.election.holds(packet.target.into()) {
                self.send_arp(link, &packet.reply(local_mac));
            }
            return Vec::new();
        }

        if !is_here(&packet.sender) {
            return Vec::new();
        }
        let address = IpAddr::V4(packet.sender);
        let now_ms = self.now_ms();
        let rank = self.election.rank(address).unwrap_or_default();
        match packet.rank() {
            Some(other) => {
                // Another node announces the same load balancer IP. The node with the lower rank number has priority.
                // If the ranks are equal, the lower MAC address has priority.
                let comes_first = (other, packet.sender_hardware) < (rank, local_mac);
                let effect = self.election.on_announcement(address, comes_first, now_ms);
                effect.into_iter().collect()
            }
            // A node announces a load balancer IP by sending both a gratuitous ARP request and a gratuitous ARP reply.
            // Ignore the reply, because only the request carries the sender's rank in the announcer election.
            None if packet.is_announcement() && !packet.is_request() => Vec::new(),
            None => self.election.on_foreign_claim(address, now_ms),
        }
    }

    /// Sends packets on every link where the address is announced.
    fn broadcast(
        &self,
        address: IpAddr,
        build_packets: impl Fn(Ipv4Addr, MacAddress) -> Vec<Packet>,
    ) {
        let IpAddr::V4(address) = address else { return };
        let assignment = self.assignments.get(&address);
        for link in assignment.iter().flat_map(|assignment| &assignment.links) {
            let local_mac = self.links.get(link).map(ArpSocket::hardware);
            if let Some(Ok(local_mac)) = local_mac {
                for packet in build_packets(address, local_mac) {
                    self.send_arp(*link, &packet);
                }
            }
        }
    }

    fn send_arp(&self, link: u32, packet: &Packet) {
        if let Some(Err(error)) = self.links.get(&link).map(|socket| socket.send(packet)) {
            tracing::debug!(link, %error, "failed to send an ARP packet");
        }
    }
}

#[cfg(test)]
mod tests;
