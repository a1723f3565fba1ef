//! Names to addresses, as the machine's `resolv.conf` and hosts file say (servers, search domains, ndots), and how long
//! the answers hold, which the C library does not tell. Messages are read and written by hickory's protocol library.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use super::Resolved;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const HOSTS: &str = "/etc/hosts";
const DNS_PORT: u16 = 53;
/// More addresses of one name than this are left out.
const MAX_ADDRESSES: usize = 256;
/// Without EDNS an answer by UDP is no longer (RFC 1035); longer ones are asked for by TCP.
const MAX_UDP_BYTES: usize = 512;
/// The C library's defaults and bounds.
const NDOTS: (usize, usize) = (1, 15);
const TIMEOUT_SECS: (usize, usize) = (5, 30);
const ATTEMPTS: (usize, usize) = (2, 5);

thread_local! {
    /// Of the worker that resolves; read when the first name is asked for, which most proxies never do.
    static SYSTEM: OnceCell<Rc<Resolver>> = const { OnceCell::new() };
}

/// Asks name servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    search: Vec<String>,
    ndots: usize,
    timeout: Duration,
    attempts: usize,
    hosts: BTreeMap<String, Vec<IpAddr>>,
}

/// What one question came to.
#[derive(Default)]
struct Answer {
    addresses: Vec<IpAddr>,
    /// Of a chain of names the shortest holds for all.
    ttl_secs: Option<u32>,
}

impl Resolver {
    /// Asks whom the machine's files name.
    #[must_use]
    pub fn system() -> Self {
        // Without a file the C library asks this machine, too.
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        Self::from_config(&read(RESOLV_CONF), &read(HOSTS))
    }

    /// Asks one server and knows no hosts.
    #[must_use]
    pub fn with_server(server: SocketAddr) -> Self {
        Self {
            servers: vec![server],
            ..Self::from_config("", "")
        }
    }

    /// Asks whom these texts of a `resolv.conf` and a hosts file name.
    #[must_use]
    pub fn from_config(resolv_conf: &str, hosts: &str) -> Self {
        let mut result = Self {
            servers: Vec::new(),
            search: Vec::new(),
            ndots: NDOTS.0,
            timeout: Duration::from_secs(TIMEOUT_SECS.0 as u64),
            attempts: ATTEMPTS.0,
            hosts: BTreeMap::new(),
        };
        for line in resolv_conf.lines() {
            let mut tokens = line
                .split(['#', ';'])
                .next()
                .unwrap_or("")
                .split_whitespace();
            match tokens.next() {
                Some("nameserver") => {
                    let address = tokens.next().and_then(|text| text.parse().ok());
                    result
                        .servers
                        .extend(address.map(|address: IpAddr| SocketAddr::new(address, DNS_PORT)));
                }
                Some("search" | "domain") => result.search = tokens.map(str::to_owned).collect(),
                Some("options") => tokens.for_each(|token| result.option(token)),
                _ => {}
            }
        }
        if result.servers.is_empty() {
            result
                .servers
                .push(SocketAddr::from((Ipv4Addr::LOCALHOST, DNS_PORT)));
        }
        for line in hosts.lines() {
            let mut tokens = line.split('#').next().unwrap_or("").split_whitespace();
            let Some(Ok(address)) = tokens.next().map(str::parse::<IpAddr>) else {
                continue;
            };
            for name in tokens {
                let known = result.hosts.entry(name.to_ascii_lowercase()).or_default();
                known.push(address);
            }
        }
        result
    }

    fn option(&mut self, token: &str) {
        let Some((name, value)) = token.split_once(':') else {
            return;
        };
        let Ok(value) = value.parse::<usize>() else {
            return;
        };
        match name {
            "ndots" => self.ndots = value.min(NDOTS.1),
            "timeout" => {
                self.timeout = Duration::from_secs(value.clamp(1, TIMEOUT_SECS.1) as u64);
            }
            "attempts" => self.attempts = value.clamp(1, ATTEMPTS.1),
            _ => {}
        }
    }

    /// The full names that a name may stand for, in the order in which they are tried.
    fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let whole = format!("{name}.");
        let searched = self
            .search
            .iter()
            .map(|domain| format!("{name}.{}.", domain.trim_matches('.')));
        let mut names: Vec<String> = searched.collect();
        let first = name.matches('.').count() >= self.ndots;
        names.insert(if first { 0 } else { names.len() }, whole);
        names
    }

    /// Resolves a name.
    ///
    /// # Errors
    /// When the name does not exist or no server answers.
    pub async fn resolve(&self, name: &str) -> io::Result<Resolved> {
        let bare = name.trim_end_matches('.').to_ascii_lowercase();
        let known = match bare.parse::<IpAddr>() {
            Ok(address) => Some(vec![address]),
            Err(_) => self.hosts.get(&bare).cloned(),
        };
        if let Some(addresses) = known {
            return Ok(Resolved {
                addresses,
                ttl: None,
            });
        }
        let mut error = None;
        for candidate in self.candidates(name) {
            let full = Name::from_ascii(&candidate).map_err(io::Error::other)?;
            let (v4, v6) = tokio::join!(
                self.query(&full, RecordType::A),
                self.query(&full, RecordType::AAAA)
            );
            let mut addresses = Vec::new();
            let mut ttl_secs: Option<u32> = None;
            for answer in [v4, v6] {
                match answer {
                    Ok(answer) if !answer.addresses.is_empty() => {
                        addresses.extend(answer.addresses);
                        let both = [ttl_secs, answer.ttl_secs];
                        ttl_secs = both.into_iter().flatten().min();
                    }
                    Ok(_) => {}
                    Err(failed) => error = Some(failed),
                }
            }
            if !addresses.is_empty() {
                addresses.truncate(MAX_ADDRESSES);
                return Ok(Resolved {
                    addresses,
                    ttl: ttl_secs.map(|secs| Duration::from_secs(secs.into())),
                });
            }
        }
        // A server that failed may have known it.
        Err(error.unwrap_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, format!("{name} does not exist"))
        }))
    }

    /// Asks each server in turn until one knows whether there are addresses.
    async fn query(&self, name: &Name, kind: RecordType) -> io::Result<Answer> {
        let mut error = io::Error::from(io::ErrorKind::TimedOut);
        for _ in 0..self.attempts {
            for server in &self.servers {
                match tokio::time::timeout(self.timeout, exchange(*server, name, kind)).await {
                    Ok(Ok(message)) => match message.metadata.response_code {
                        ResponseCode::NoError | ResponseCode::NXDomain => {
                            return Ok(parse_answer(&message));
                        }
                        code => {
                            error = io::Error::other(format!("DNS server {server} returned {code}"))
                        }
                    },
                    Ok(Err(failed)) => error = failed,
                    Err(_) => error = io::Error::from(io::ErrorKind::TimedOut),
                }
            }
        }
        Err(error)
    }
}

fn parse_answer(message: &Message) -> Answer {
    let mut result = Answer::default();
    for record in &message.answers {
        match &record.data {
            RData::A(address) => result.addresses.push(address.0.into()),
            RData::AAAA(address) => result.addresses.push(address.0.into()),
            RData::CNAME(_) => {}
            _ => continue,
        }
        result.ttl_secs = Some(
            result
                .ttl_secs
                .map_or(record.ttl, |ttl| ttl.min(record.ttl)),
        );
    }
    result
}

/// Asks one server: by UDP, and by TCP what is too long for it.
async fn exchange(server: SocketAddr, name: &Name, kind: RecordType) -> io::Result<Message> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name.clone(), kind));
    let bytes = query.to_vec().map_err(io::Error::other)?;
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // A port of its own for each question, and connected: others cannot answer in the server's place.
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&bytes).await?;
    let mut buffer = [0_u8; MAX_UDP_BYTES];
    let message = loop {
        let length = socket.recv(&mut buffer).await?;
        match Message::from_vec(&buffer[..length]) {
            Ok(message) if matches_query(&query, &message) => break message,
            _ => {}
        }
    };
    if !message.metadata.truncation {
        return Ok(message);
    }
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&length.to_be_bytes()).await?;
    stream.write_all(&bytes).await?;
    let length = stream.read_u16().await?;
    let mut whole = vec![0; length.into()];
    stream.read_exact(&mut whole).await?;
    let message = Message::from_vec(&whole).map_err(io::Error::other)?;
    match matches_query(&query, &message) {
        true => Ok(message),
        false => Err(io::Error::other(format!(
            "DNS server {server} sent a response that does not match the query"
        ))),
    }
}

fn matches_query(query: &Message, answer: &Message) -> bool {
    answer.metadata.id == query.metadata.id && answer.queries == query.queries
}

/// Resolves a name as this machine does.
///
/// # Errors
/// When the name does not exist or no server answers.
pub(super) async fn resolve(name: &str) -> io::Result<Resolved> {
    let system = SYSTEM.with(|system| {
        let resolver = system.get_or_init(|| Rc::new(Resolver::system()));
        resolver.clone()
    });
    system.resolve(name).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_order_follows_pod_resolv_conf() {
        let conf = "# by the node\nsearch shop.svc.cluster.local svc.cluster.local cluster.local\n\
                    nameserver 169.254.20.10\noptions ndots:5 timeout:2 edns0\n";
        let pod = Resolver::from_config(
            conf,
            "127.0.0.1 localhost\n10.42.0.7 web web.shop # itself\n",
        );
        assert_eq!(
            pod.candidates("reviews"),
            [
                "reviews.shop.svc.cluster.local.",
                "reviews.svc.cluster.local.",
                "reviews.cluster.local.",
                "reviews."
            ]
        );
        assert_eq!(pod.candidates("api.example.com.")[..], ["api.example.com."]);
        assert_eq!(pod.candidates("a.b.c.d.e.f")[0], "a.b.c.d.e.f.");
        assert_eq!(pod.timeout, Duration::from_secs(2));
        assert_eq!(pod.servers, [SocketAddr::from(([169, 254, 20, 10], 53))]);
        assert_eq!(pod.hosts["web.shop"], [IpAddr::from([10, 42, 0, 7])]);
        assert_eq!(
            Resolver::from_config("", "").servers[0].ip(),
            Ipv4Addr::LOCALHOST
        );
    }
}
