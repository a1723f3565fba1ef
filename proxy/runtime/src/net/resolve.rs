//! DNS stub resolver that follows `resolv.conf` (servers, search domains, `ndots`) and the hosts file. Unlike the C
//! library's resolver, it reports TTLs. Messages are encoded and decoded with `hickory-proto`.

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
/// Maximum number of addresses returned for one name.
const MAX_ADDRESSES: usize = 256;
/// Maximum size of a UDP response without EDNS (RFC 1035). Truncated responses are retried over TCP.
const MAX_UDP_BYTES: usize = 512;
/// The `resolv.conf` options `ndots`, `timeout` and `attempts`, each as a `(default, maximum)` pair. The values are the
/// same as in the C library's resolver.
const NDOTS: (usize, usize) = (1, 15);
const TIMEOUT_SECS: (usize, usize) = (5, 30);
const ATTEMPTS: (usize, usize) = (2, 5);

thread_local! {
    /// This thread's DNS resolver, configured from `/etc/resolv.conf` and `/etc/hosts`. It is created on the first
    /// lookup, because most proxies never resolve a name.
    static SYSTEM: OnceCell<Rc<Resolver>> = const { OnceCell::new() };
}

/// A DNS stub resolver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    search: Vec<String>,
    ndots: usize,
    timeout: Duration,
    attempts: usize,
    hosts: BTreeMap<String, Vec<IpAddr>>,
}

/// The records returned for one query.
#[derive(Default)]
struct Answer {
    addresses: Vec<IpAddr>,
    /// Smallest TTL of all records, including those in the CNAME chain.
    ttl_secs: Option<u32>,
}

impl Resolver {
    pub(crate) fn first_server(&self) -> Option<SocketAddr> {
        self.servers.first().copied()
    }

    /// Creates a resolver from the host's `resolv.conf` and hosts file.
    #[must_use]
    pub fn system() -> Self {
        // Without `resolv.conf`, the resolver queries localhost, as the C library does.
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        Self::from_config(&read(RESOLV_CONF), &read(HOSTS))
    }

    /// Creates a resolver that queries a single server and has no hosts file.
    #[must_use]
    pub fn with_server(server: SocketAddr) -> Self {
        Self {
            servers: vec![server],
            ..Self::from_config("", "")
        }
    }

    /// Creates a resolver from the contents of a `resolv.conf` and a hosts file.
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

    /// Returns the fully qualified names to try for `name`, in order.
    fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let fqdn = format!("{name}.");
        let searched = self
            .search
            .iter()
            .map(|domain| format!("{name}.{}.", domain.trim_matches('.')));
        let mut names: Vec<String> = searched.collect();
        let first = name.matches('.').count() >= self.ndots;
        names.insert(if first { 0 } else { names.len() }, fqdn);
        names
    }

    /// Resolves a name.
    ///
    /// # Errors
    /// Fails if the name does not exist or no server responds.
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
                    Err(query_error) => error = Some(query_error),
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

        // No candidate name had any address. Report `NotFound` only if no DNS query failed, because a server that timed
        // out or returned an error might know the name.
        Err(error.unwrap_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, format!("{name} does not exist"))
        }))
    }

    /// Queries each server in turn until one returns NOERROR or NXDOMAIN.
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
                    Ok(Err(query_error)) => error = query_error,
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

/// Queries one server over UDP, and again over TCP if the response is truncated.
async fn exchange(server: SocketAddr, name: &Name, kind: RecordType) -> io::Result<Message> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name.clone(), kind));
    let bytes = query.to_vec().map_err(io::Error::other)?;
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    // Use a new, connected socket for each query. Its random source port and fixed peer make spoofed responses harder
    // to inject.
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
    let mut tcp_response = vec![0; length.into()];
    stream.read_exact(&mut tcp_response).await?;

    let message = Message::from_vec(&tcp_response).map_err(io::Error::other)?;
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

/// Resolves a name with the host's resolver configuration.
///
/// # Errors
/// Fails if the name does not exist or no server responds.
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
