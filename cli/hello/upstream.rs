//! Minimal HTTP/1.1 client with one connection per request. It has its own DNS resolver, because the statically linked
//! C library cannot resolve names.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

/// Size limits for a response's headers and body.
const MAX_HEAD_BYTES: u64 = 16 * 1024;
const MAX_BODY_BYTES: u64 = 1024 * 1024;
/// Connect and read timeout for the upstream.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of attempts per DNS query.
const DNS_ATTEMPTS: u32 = 2;
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
const DNS_PORT: u16 = 53;
const TYPE_A: u16 = 1;
const TYPE_AAAA: u16 = 28;

/// An upstream's HTTP response.
pub struct Response {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

/// A request target: `HOST[:PORT]/PATH`, with or without `http://`.
pub struct Target {
    authority: String,
    host: String,
    port: u16,
    path: String,
}

impl Target {
    pub fn parse(text: &str) -> Option<Target> {
        let text = text.strip_prefix("http://").unwrap_or(text);
        let (authority, path) = match text.find('/') {
            Some(at) => (&text[..at], &text[at..]),
            None => (text, "/"),
        };
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()?),
            _ => (authority, 80),
        };
        (!host.is_empty()).then(|| Target {
            authority: authority.to_owned(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            path: path.to_owned(),
        })
    }
}

/// Sends a GET request with the given headers.
pub fn get(target: &Target, headers: &[(String, String)], timeout: Duration) -> io::Result<Response> {
    let address = resolve(&target.host)?;
    let stream =
        TcpStream::connect_timeout(&SocketAddr::from((address, target.port)), timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    let mut request = format!(
        "GET {} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n",
        target.path, target.authority
    );
    for (name, value) in headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }

    request.push_str("\r\n");
    (&stream).write_all(request.as_bytes())?;
    let mut reader = BufReader::new(stream);
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "invalid HTTP response");
    let mut line = String::new();
    let mut head = (&mut reader).take(MAX_HEAD_BYTES);
    head.read_line(&mut line)?;

    let status = line
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .ok_or_else(invalid)?;
    let mut headers = Vec::new();
    let mut length = None;
    let mut chunked = false;
    loop {
        line.clear();
        if head.read_line(&mut line)? == 0 {
            return Err(invalid());
        }
        let Some((name, value)) = line.trim().split_once(':') else {
            break;
        };
        let name = name.to_ascii_lowercase();
        let value = value.trim().to_owned();
        match name.as_str() {
            "content-length" => length = value.parse::<u64>().ok(),
            "transfer-encoding" => chunked = value.contains("chunked"),
            _ => {}
        }
        headers.push((name, value));
    }

    let mut body = Vec::new();
    if chunked {
        loop {
            line.clear();
            (&mut reader).take(MAX_HEAD_BYTES).read_line(&mut line)?;
            let size = line.trim().split(';').next().unwrap_or("");
            let size = u64::from_str_radix(size, 16).map_err(|_| invalid())?;
            if size == 0 || body.len() as u64 + size > MAX_BODY_BYTES {
                break;
            }
            (&mut reader).take(size).read_to_end(&mut body)?;
            (&mut reader).take(2).read_to_end(&mut Vec::new())?;
        }
    } else {
        (&mut reader)
            .take(length.unwrap_or(MAX_BODY_BYTES).min(MAX_BODY_BYTES))
            .read_to_end(&mut body)?;
    }

    Ok(Response {
        status,
        headers,
        body,
    })
}

/// Resolves a hostname, using the nameservers and search list in `/etc/resolv.conf`.
fn resolve(host: &str) -> io::Result<IpAddr> {
    if let Ok(address) = host.parse() {
        return Ok(address);
    }
    if host == "localhost" {
        return Ok(Ipv4Addr::LOCALHOST.into());
    }

    let text = std::fs::read_to_string("/etc/resolv.conf")?;
    let words = |key: &str| -> Vec<String> {
        let lines = text
            .lines()
            .filter_map(|line| line.trim().strip_prefix(key));
        lines
            .flat_map(str::split_whitespace)
            .map(str::to_owned)
            .collect()
    };
    let servers: Vec<IpAddr> = words("nameserver")
        .iter()
        .filter_map(|word| word.parse().ok())
        .collect();
    let dots = host.matches('.').count();
    let enough = words("options")
        .iter()
        .find_map(|word| word.strip_prefix("ndots:")?.parse().ok())
        .unwrap_or(1);
    let searched = words("search")
        .into_iter()
        .map(|domain| format!("{host}.{domain}"));
    let mut names: Vec<String> = searched.collect();
    names.insert(
        if dots >= enough { 0 } else { names.len() },
        host.to_owned(),
    );

    let mut failure = io::Error::new(io::ErrorKind::NotFound, format!("no address found for {host}"));
    for name in &names {
        for server in &servers {
            // The cluster DNS address is in the primary IP family, so query that family first.
            let (first, second) = match server {
                IpAddr::V4(_) => (TYPE_A, TYPE_AAAA),
                IpAddr::V6(_) => (TYPE_AAAA, TYPE_A),
            };
            let found = match query_dns(*server, name, first) {
                Ok(None) => query_dns(*server, name, second),
                found => found,
            };
            match found {
                Ok(Some(address)) => return Ok(address),
                // The DNS server reported no address for this name, so do not query the other DNS servers for it.
                Ok(None) => break,
                Err(error) => failure = error,
            }
        }
    }
    Err(failure)
}

/// Sends a DNS query and returns the first address in the response, or `None` if the name has no address.
fn query_dns(server: IpAddr, name: &str, kind: u16) -> io::Result<Option<IpAddr>> {
    let socket = UdpSocket::bind(if server.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    })?;
    socket.connect((server, DNS_PORT))?;
    socket.set_read_timeout(Some(DNS_TIMEOUT))?;

    // The ephemeral port serves as the query ID, because it is as hard to guess as a random number.
    let id = socket.local_addr()?.port().to_be_bytes();
    let mut question = vec![id[0], id[1], 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.trim_end_matches('.').split('.') {
        let length = u8::try_from(label.len()).unwrap_or(64);
        if length == 0 || length > 63 {
            return Ok(None);
        }
        question.push(length);
        question.extend_from_slice(label.as_bytes());
    }

    let [high, low] = kind.to_be_bytes();
    question.extend_from_slice(&[0, high, low, 0, 1]);
    let mut last = io::Error::from(io::ErrorKind::TimedOut);
    for _ in 0..DNS_ATTEMPTS {
        socket.send(&question)?;
        let mut answer = [0; 1500];
        match socket.recv(&mut answer) {
            Ok(length) if answer[..2] == id => return Ok(first_address(&answer[..length])),
            Ok(_) => {}
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn first_address(answer: &[u8]) -> Option<IpAddr> {
    let short = |at: usize| Some(u16::from_be_bytes(answer.get(at..at + 2)?.try_into().ok()?));
    let skip_name = |mut at: usize| loop {
        match *answer.get(at)? {
            0 => return Some(at + 1),
            pointer if pointer >= 0xc0 => return Some(at + 2),
            length => at += usize::from(length) + 1,
        }
    };
    let mut at = skip_name(12)? + 4;
    for _ in 0..short(6)? {
        at = skip_name(at)?;
        let kind = short(at)?;
        let length = usize::from(short(at + 8)?);
        let data = answer.get(at + 10..at + 10 + length)?;
        match kind {
            TYPE_A => return <[u8; 4]>::try_from(data).ok().map(IpAddr::from),
            TYPE_AAAA => return <[u8; 16]>::try_from(data).ok().map(IpAddr::from),
            _ => at += 10 + length,
        }
    }
    None
}
