//! The thread that answers for addresses. It is one of its own, so that whatever else keeps the agent busy does not make its
//! node seem lost.

use super::derive::Order;
use super::message::{ADDRESSES_MAX, BYTES_MAX, Kind, Message};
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
use trireme_network::arp::{ArpSocket, Hardware, Packet};
use trireme_node_lifecycle::turns::{ASK_MS, Effect, Turns};

/// Questions whose answers still count: as many rounds as a neighbour may take for one.
const NUMBERS_MAX: usize = 4;
/// Messages and packets taken in at once, so that a flood does not keep what is due from being done.
const READS_MAX: usize = 256;
/// Sockets that could not be opened are tried again this often.
const REOPEN_MS: u64 = 1_000;

pub(super) type Orders = Arc<BTreeMap<Ipv4Addr, Order>>;

/// What people are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum News {
    Began(Ipv4Addr),
    /// Another machine has the address.
    Contested(Ipv4Addr, Hardware),
}

pub(super) struct Announcer {
    /// Where this node asks and is asked.
    pub address: SocketAddr,
    pub orders: watch::Receiver<Orders>,
    pub news: mpsc::Sender<News>,
}

struct State {
    orders: Orders,
    turns: Turns,
    began: Instant,
    links: BTreeMap<u32, ArpSocket>,
    questions: Option<UdpSocket>,
    reopen_ms: u64,
    /// Draws the questions' numbers, which nobody can foresee.
    chance: RandomState,
    asked: u64,
    numbers: VecDeque<u64>,
}

impl Announcer {
    /// Works until nobody gives orders any more.
    pub fn run(mut self, runtime: &Handle) {
        let mut state = State {
            orders: Orders::default(),
            turns: Turns::default(),
            began: Instant::now(),
            links: BTreeMap::new(),
            questions: None,
            reopen_ms: 0,
            chance: RandomState::new(),
            asked: 0,
            numbers: VecDeque::new(),
        };
        let mut next_ms = 0;
        loop {
            let changed = match state.orders.is_empty() {
                // Nothing to do until there is.
                true => runtime.block_on(self.orders.changed()).map(|()| true),
                false => self.orders.has_changed(),
            };
            match changed {
                Ok(true) => {
                    let orders = self.orders.borrow_and_update().clone();
                    self.take(&mut state, orders);
                    continue;
                }
                Ok(false) => {}
                Err(_) => return,
            }
            let now_ms = state.now_ms();
            if now_ms >= next_ms {
                next_ms = now_ms + ASK_MS;
                state.open(self.address);
                state.ask();
                for effect in state.turns.tick(now_ms) {
                    self.carry_out(&mut state, effect, None);
                }
            }
            state.wait(next_ms.saturating_sub(state.now_ms()));
            self.read(&mut state);
        }
    }

    fn take(&self, state: &mut State, orders: Orders) {
        let ranks = orders.iter();
        let ranks = ranks.map(|(address, order)| (IpAddr::V4(*address), order.rank));
        let now_ms = state.now_ms();
        for effect in state.turns.assign(&ranks.collect(), now_ms) {
            self.carry_out(state, effect, None);
        }
        state.orders = orders;
        state.reopen_ms = now_ms;
        if state.orders.is_empty() {
            // Whoever asks hears at once that nobody is there.
            state.questions = None;
            state.links.clear();
        }
    }

    /// `by` is who made it necessary, where that is somebody.
    fn carry_out(&self, state: &mut State, effect: Effect, by: Option<Hardware>) {
        let news = match effect {
            Effect::Probe { address, strangers } => {
                let rank = state.turns.rank(address).filter(|_| strangers);
                state.tell(address, |address, own| {
                    vec![Packet::probe(address, own, rank)]
                });
                None
            }
            Effect::Announce(address) => {
                let rank = state.turns.rank(address).unwrap_or_default();
                state.tell(address, |address, own| {
                    Packet::announcements(address, own, rank).to_vec()
                });
                None
            }
            Effect::Began(IpAddr::V4(address)) => {
                tracing::info!(%address, "this node answers for a load balancer's address");
                Some(News::Began(address))
            }
            Effect::Ended(address) => {
                tracing::info!(%address, "this node no longer answers for a load balancer's address");
                None
            }
            Effect::Contested(IpAddr::V4(address)) => {
                by.map(|hardware| News::Contested(address, hardware))
            }
            Effect::Began(IpAddr::V6(_)) | Effect::Contested(IpAddr::V6(_)) => None,
        };
        if let Some(news) = news
            && let Err(error) = self.news.try_send(news)
        {
            tracing::debug!(%error, "an event was dropped");
        }
    }

    fn read(&self, state: &mut State) {
        for _ in 0..READS_MAX {
            let Some((message, from)) = state.next_message() else {
                break;
            };
            let effects = match message {
                Some(message) if message.kind == Kind::Question => {
                    state.answer(&message, from);
                    continue;
                }
                Some(answer) => state.hear(&answer, from),
                None => continue,
            };
            for effect in effects {
                self.carry_out(state, effect, None);
            }
        }
        let links: Vec<u32> = state.links.keys().copied().collect();
        for link in links {
            for _ in 0..READS_MAX {
                let Some(packet) = state.next_packet(link) else {
                    break;
                };
                for effect in state.look_at(link, &packet) {
                    self.carry_out(state, effect, Some(packet.sender_hardware));
                }
            }
        }
    }
}

impl State {
    fn now_ms(&self) -> u64 {
        // 64 bits of milliseconds outlast every machine.
        self.began.elapsed().as_millis() as u64
    }

    /// Opens what is not open yet, or has failed.
    fn open(&mut self, address: SocketAddr) {
        let now_ms = self.now_ms();
        if now_ms < self.reopen_ms {
            return;
        }
        self.reopen_ms = now_ms + REOPEN_MS;
        if self.questions.is_none() {
            let socket = UdpSocket::bind(address);
            let socket = socket.and_then(|it| it.set_nonblocking(true).map(|()| it));
            match socket {
                Ok(socket) => self.questions = Some(socket),
                Err(error) => {
                    tracing::debug!(%address, %error, "other nodes cannot ask this one what it answers for");
                }
            }
        }
        let wanted = self.orders.values().flat_map(|order| &order.links);
        let wanted: BTreeSet<u32> = wanted.copied().collect();
        self.links.retain(|link, _| wanted.contains(link));
        for link in wanted {
            if self.links.contains_key(&link) {
                continue;
            }
            match ArpSocket::open(link) {
                Ok(socket) => {
                    self.links.insert(link, socket);
                }
                Err(error) => tracing::debug!(link, %error, "no address is announced there"),
            }
        }
    }

    /// Whether the node answers for the address, and can.
    fn serves(&self, address: IpAddr) -> bool {
        let IpAddr::V4(known) = address else {
            return false;
        };
        let order = self.orders.get(&known);
        let mut links = order.iter().flat_map(|order| &order.links);
        self.turns.holds(address) && links.any(|link| self.links.contains_key(link))
    }

    /// Asks every node that comes before this one at some address, all of them in few words.
    fn ask(&mut self) {
        let mut asked: BTreeMap<SocketAddr, Vec<(IpAddr, bool)>> = BTreeMap::new();
        for (address, order) in self.orders.iter() {
            let address = IpAddr::V4(*address);
            for node in &order.before {
                let held = self.serves(address);
                asked.entry(*node).or_default().push((address, held));
            }
        }
        self.asked += 1;
        let number = self.chance.hash_one(self.asked);
        self.numbers.push_front(number);
        self.numbers.truncate(NUMBERS_MAX);
        for (node, addresses) in asked {
            for addresses in addresses.chunks(ADDRESSES_MAX) {
                let question = Message {
                    kind: Kind::Question,
                    number,
                    addresses: addresses.to_vec(),
                };
                self.send(&question, node);
            }
        }
    }

    fn send(&self, message: &Message, to: SocketAddr) {
        if let Some(socket) = &self.questions
            && let Err(error) = socket.send_to(&message.write(), to)
        {
            // It is sent again in a moment, and silence is noticed.
            tracing::debug!(%to, %error, "a node was not asked, or not answered");
        }
    }

    fn answer(&mut self, question: &Message, from: SocketAddr) {
        let now_ms = self.now_ms();
        let mut addresses = Vec::new();
        for (address, doubled) in &question.addresses {
            let held = self.serves(*address);
            addresses.push((*address, held));
            if held && *doubled {
                self.turns.doubled(*address, now_ms);
            }
        }
        let answer = Message {
            kind: Kind::Answer,
            number: question.number,
            addresses,
        };
        self.send(&answer, from);
    }

    fn hear(&mut self, answer: &Message, from: SocketAddr) -> Vec<Effect> {
        if !self.numbers.contains(&answer.number) {
            return Vec::new();
        }
        let now_ms = self.now_ms();
        let mut effects = Vec::new();
        for (address, held) in &answer.addresses {
            let IpAddr::V4(known) = address else { continue };
            let order = self.orders.get(known);
            if order.is_none_or(|order| !order.before.contains(&from)) {
                continue;
            }
            if *held {
                effects.extend(self.turns.heard(*address, now_ms));
            } else {
                self.turns.declined(*address);
            }
        }
        effects
    }

    /// Sleeps until something comes in, for so long at most.
    fn wait(&self, most_ms: u64) {
        let arp = self.links.values().map(AsFd::as_fd);
        let udp = self.questions.iter().map(AsFd::as_fd);
        let mut all: Vec<PollFd<'_>> = arp
            .chain(udp)
            .map(|socket| PollFd::new(socket, PollFlags::POLLIN))
            .collect();
        let most = PollTimeout::from(u16::try_from(most_ms).unwrap_or(u16::MAX));
        // An error is a signal's interruption: whatever is there is read anyway.
        let _ = poll(&mut all, most);
    }

    /// The next message, and who sent it; `None` in its place where it means nothing.
    fn next_message(&mut self) -> Option<(Option<Message>, SocketAddr)> {
        // One byte more than any message has, so that a longer one is not cut into one.
        let mut buffer = [0; BYTES_MAX + 1];
        match self.questions.as_ref()?.recv_from(&mut buffer) {
            Ok((length, from)) => Some((Message::read(&buffer[..length]), from)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => {
                tracing::debug!(%error, "other nodes are not heard");
                self.questions = None;
                None
            }
        }
    }

    fn next_packet(&mut self, link: u32) -> Option<Packet> {
        match self.links.get(&link)?.receive() {
            Ok(packet) => packet,
            Err(error) => {
                // Opened again in a moment, if the link is there.
                tracing::debug!(link, %error, "ARP is not heard");
                self.links.remove(&link);
                None
            }
        }
    }

    fn look_at(&mut self, link: u32, packet: &Packet) -> Vec<Effect> {
        let Some(own) = self.links.get(&link).and_then(|it| it.hardware().ok()) else {
            return Vec::new();
        };
        let is_here = |address: &Ipv4Addr| {
            let order = self.orders.get(address);
            order.is_some_and(|order| order.links.contains(&link))
        };
        if packet.sender_hardware == own {
            return Vec::new();
        }
        let asks_strangers = packet.sender.is_unspecified() && packet.rank().is_some();
        if packet.is_question() && is_here(&packet.target) && !asks_strangers {
            if self.turns.holds(packet.target.into()) {
                self.speak(link, &packet.answer(own));
            }
            return Vec::new();
        }
        if !is_here(&packet.sender) {
            return Vec::new();
        }
        let (address, now_ms) = (IpAddr::V4(packet.sender), self.now_ms());
        let rank = self.turns.rank(address).unwrap_or_default();
        match packet.rank() {
            Some(other) => {
                // Two nodes that take each other for the same rank are told apart all the same.
                let comes_first = (other, packet.sender_hardware) < (rank, own);
                let effect = self.turns.announced(address, comes_first, now_ms);
                effect.into_iter().collect()
            }
            // The second half of an announcement, which bears no rank.
            None if packet.is_announcement() && !packet.is_request() => Vec::new(),
            None => self.turns.claimed(address, now_ms),
        }
    }

    /// Says something on each link where the address is announced.
    fn tell(&self, address: IpAddr, what: impl Fn(Ipv4Addr, Hardware) -> Vec<Packet>) {
        let IpAddr::V4(address) = address else { return };
        let order = self.orders.get(&address);
        for link in order.iter().flat_map(|order| &order.links) {
            let own = self.links.get(link).map(ArpSocket::hardware);
            if let Some(Ok(own)) = own {
                for packet in what(address, own) {
                    self.speak(*link, &packet);
                }
            }
        }
    }

    fn speak(&self, link: u32, packet: &Packet) {
        if let Some(Err(error)) = self.links.get(&link).map(|it| it.send(packet)) {
            tracing::debug!(link, %error, "an ARP packet was not sent");
        }
    }
}

#[cfg(test)]
mod tests;
