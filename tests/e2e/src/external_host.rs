//! A simulated host outside the cluster, in its own network namespace. It runs an HTTP server and a DNS server. The DNS
//! server resolves all names in one zone to the host's address.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::Result;
use trireme_network::run_in;

use crate::bridged_namespace::BridgedNamespace;

const DNS_PORT: u16 = 53;
/// Largest request that the HTTP server reads.
const REQUEST_MAX_BYTES: usize = 16 * 1024;

pub struct ExternalHost {
    namespace: BridgedNamespace,
    pub address: Ipv4Addr,
    /// Number of requests served.
    pub requests: Arc<AtomicUsize>,
}

impl ExternalHost {
    /// Starts the host at `10.87.<number>.2` with HTTP on port 80. Its DNS server resolves every name in `zone` to that
    /// address.
    pub fn start(number: u8, zone: &'static str) -> Result<Self> {
        let namespace = BridgedNamespace::create(format!("trmout{number}"), [10, 87, number])?;
        let address = namespace.address;
        let host_fixture = Self {
            namespace,
            address,
            requests: Arc::default(),
        };

        let (listener, socket) =
            run_in(&host_fixture.namespace.path, || -> std::io::Result<_> {
                Ok((
                    TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80))?,
                    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, DNS_PORT))?,
                ))
            })??;
        let requests = host_fixture.requests.clone();

        // The HTTP and DNS server threads run until the test process exits. Their sockets keep the network namespace
        // alive until then.
        thread::spawn(move || serve_http(&listener, &requests));
        thread::spawn(move || serve_dns(&socket, zone, address));
        Ok(host_fixture)
    }

    /// Writes a `resolv.conf` that points to this host's DNS server.
    pub fn resolv_conf(&self) -> Result<PathBuf> {
        let path = self.namespace.scratch.path().join("resolv.conf");
        std::fs::write(&path, format!("nameserver {}\n", self.address))?;
        Ok(path)
    }

    /// Starts a process in the network namespace of this external host. The caller must stop the process.
    pub fn spawn(&self, command: &mut Command) -> Result<Child> {
        Ok(trireme_network::spawn_in_netns(
            command,
            &self.namespace.path,
        )?)
    }

    /// Returns a TCP listener on `port` in the external host's network namespace, so that a test can run its own server
    /// there.
    pub fn listen(&self, port: u16) -> Result<TcpListener> {
        Ok(run_in(&self.namespace.path, || {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
        })??)
    }

    pub fn request_count(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

fn serve_http(listener: &TcpListener, requests: &Arc<AtomicUsize>) {
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { continue };
        let requests = requests.clone();
        thread::spawn(move || {
            let mut head = Vec::new();
            let mut buffer = [0; 1024];
            loop {
                match stream.read(&mut buffer) {
                    Ok(0) | Err(_) => return,
                    Ok(count) => head.extend_from_slice(&buffer[..count]),
                }
                if head.windows(4).any(|window| window == b"\r\n\r\n") {
                    requests.fetch_add(1, Ordering::SeqCst);
                    let text = String::from_utf8_lossy(&head).to_ascii_lowercase();
                    let host = text
                        .lines()
                        .find_map(|line| line.strip_prefix("host:"))
                        .unwrap_or_default()
                        .trim();
                    let body = format!("outside as {host}\n");
                    let response = format!(
                        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}",
                        body.len()
                    );
                    if stream.write_all(response.as_bytes()).is_err() {
                        return;
                    }
                    head.clear();
                }
                if head.len() > REQUEST_MAX_BYTES {
                    return;
                }
            }
        });
    }
}

/// Runs a DNS server on `socket`. It answers A queries for names in `zone` with `address`, and returns NXDOMAIN for
/// other names.
fn serve_dns(socket: &UdpSocket, zone: &str, address: Ipv4Addr) {
    let mut buffer = [0; 1500];
    while let Ok((length, client)) = socket.recv_from(&mut buffer) {
        if let Some(response) = dns_response(&buffer[..length], zone, address) {
            // Ignore send errors, because a DNS client retries if it gets no response.
            let _ = socket.send_to(&response, client);
        }
    }
}

fn dns_response(query: &[u8], zone: &str, address: Ipv4Addr) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut offset = 12;
    loop {
        let length = usize::from(*query.get(offset)?);
        if length == 0 {
            break;
        }
        let label = query.get(offset + 1..offset + 1 + length)?;
        labels.push(String::from_utf8_lossy(label).to_ascii_lowercase());
        offset += 1 + length;
    }
    let name = labels.join(".");
    let end = offset + 5;
    let is_address = query.get(offset + 1..offset + 3)? == [0, 1];
    let in_zone = name == zone || name.ends_with(&format!(".{zone}"));
    let mut response = query.get(..2)?.to_vec();
    response.extend_from_slice(&[0x85, if in_zone { 0x80 } else { 0x83 }, 0, 1]);
    response.extend_from_slice(&[0, u8::from(in_zone && is_address), 0, 0, 0, 0]);
    response.extend_from_slice(query.get(12..end)?);
    if in_zone && is_address {
        response.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4]);
        response.extend_from_slice(&address.octets());
    }
    Some(response)
}
