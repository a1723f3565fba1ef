//! Injects latency and packet loss between servers. A relay in each server's network namespace intercepts that server's
//! connections to the other servers. To a TCP application, a lost segment looks like a pause followed by a burst of
//! data, so the relay simulates loss by pausing.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::ActiveFault;
use super::network::nft;
use crate::cluster::Machines;

const TABLE: &str = "jepsen_link";
const PEER_PORT: u16 = 6444;
/// Socket mark (`SO_MARK`) on the connections that the delay-injecting relay opens. It keeps nftables from redirecting
/// those connections back to the relay.
const MARK: u32 = 0x6a65_7073;
/// Size of the chunks in which the relay forwards data. Together with `MAX_CHUNKS`, it limits the data in flight per
/// direction to about the size of a default socket buffer.
const CHUNK_BYTES: usize = 16 * 1024;
const MAX_CHUNKS: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
struct LinkQuality {
    delay_ms: (u64, u64),
    /// If set to N, one in N chunks of relayed data is treated as lost. Such a chunk is delivered after a simulated
    /// retransmission timeout, and delays the chunks behind it.
    lost_one_in: Option<u32>,
}

/// Simulated TCP retransmission delays for a lost chunk of data. A chunk that is lost once is delayed by 200 ms, which
/// is Linux's minimum retransmission timeout. A chunk that is lost twice also waits for a second timeout of 400 ms.
const RETRANSMISSION_MS: [u64; 2] = [200, 600];

impl LinkQuality {
    fn delay(self, random: &mut ChaCha8Rng) -> Duration {
        let mut delay = random.random_range(self.delay_ms.0..=self.delay_ms.1);
        if self.lost_one_in.is_some_and(|n| random.random_ratio(1, n)) {
            delay += RETRANSMISSION_MS[usize::from(random.random_ratio(1, 5))];
        }
        Duration::from_millis(delay)
    }
}

/// A TCP relay that adds latency and simulated loss. It handles the connections from one server's network namespace to
/// one destination address.
struct Relay {
    stopped: Arc<AtomicBool>,
    streams: Arc<Mutex<Vec<TcpStream>>>,
    accepting: JoinHandle<()>,
    port: u16,
}

impl Relay {
    fn start(namespace: &Path, to: SocketAddr, quality: LinkQuality, seed: u64) -> Result<Relay> {
        let any_port = (Ipv4Addr::UNSPECIFIED, 0);
        let listener = trireme_network::run_in(namespace, || TcpListener::bind(any_port))??;
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        let ended = Arc::new(AtomicBool::new(false));
        let streams: Arc<Mutex<Vec<TcpStream>>> = Arc::default();
        let accepting = std::thread::spawn({
            let ended = ended.clone();
            let streams = streams.clone();
            let namespace = namespace.to_owned();
            move || {
                let mut random = ChaCha8Rng::seed_from_u64(seed);
                while !ended.load(Ordering::SeqCst) {
                    match listener.accept() {
                        Ok((client, _)) => {
                            let upstream = trireme_network::run_in(&namespace, || connect(to));
                            // If the destination is unreachable, the client's connection is closed.
                            if let Ok(Ok(upstream)) = upstream {
                                let seeds = [random.random(), random.random()];
                                relay_streams(&streams, client, upstream, quality, seeds);
                            }
                        }
                        Err(error) if error.kind() == ErrorKind::WouldBlock => {
                            std::thread::sleep(POLL_INTERVAL);
                        }
                        Err(_) => return,
                    }
                }
            }
        });
        Ok(Relay {
            stopped: ended,
            streams,
            accepting,
            port,
        })
    }

    fn stop(self) {
        self.stopped.store(true, Ordering::SeqCst);
        let _ = self.accepting.join();
        let streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        for stream in streams.iter() {
            // Ignore the error from `shutdown`, because the client or the server may already have closed the stream.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

fn connect(to: SocketAddr) -> std::io::Result<TcpStream> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, connect, socket};
    let SocketAddr::V4(to) = to else {
        return Err(ErrorKind::Unsupported.into());
    };
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Inet, SockType::Stream, flags, None)?;
    setsockopt(&socket, sockopt::Mark, &MARK)?;
    connect(socket.as_raw_fd(), &SockaddrIn::from(to))?;
    Ok(socket.into())
}

/// Copies bytes in both directions until either peer closes.
fn relay_streams(
    streams: &Mutex<Vec<TcpStream>>,
    client: TcpStream,
    upstream: TcpStream,
    quality: LinkQuality,
    seeds: [u64; 2],
) {
    // On some systems, accepted sockets inherit the listener's non-blocking mode.
    let _ = client.set_nonblocking(false);
    let Ok(client_clone) = client.try_clone() else {
        return;
    };
    let Ok(upstream_clone) = upstream.try_clone() else {
        return;
    };
    for stream in [&client, &upstream] {
        let _ = stream.set_nodelay(true);
        if let Ok(stream) = stream.try_clone() {
            let mut streams = streams.lock().unwrap_or_else(PoisonError::into_inner);
            streams.push(stream);
        }
    }
    for ((from, to), seed) in [(client, upstream_clone), (upstream, client_clone)]
        .into_iter()
        .zip(seeds)
    {
        let (sender, receiver) = sync_channel(MAX_CHUNKS);
        std::thread::spawn(move || read(from, &sender, quality, seed));
        std::thread::spawn(move || write(to, &receiver));
    }
}

type Chunk = (Instant, Vec<u8>);

fn read(mut from: TcpStream, sender: &SyncSender<Chunk>, quality: LinkQuality, seed: u64) {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let due = Instant::now() + quality.delay(&mut random);
        if sender.send((due, buffer[..length].to_vec())).is_err() {
            return;
        }
    }
}

fn write(mut to: TcpStream, receiver: &Receiver<Chunk>) {
    while let Ok((due, bytes)) = receiver.recv() {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        if to.write_all(&bytes).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

/// Kills the existing connections to other servers, so that they are re-established under the current nftables rules.
fn reset(namespace: &Path) -> Result<()> {
    let mut command = Command::new("ss");
    command.args(["--kill", "--tcp", "--no-header", "dport", "="]);
    command.arg(format!(":{PEER_PORT}"));
    command.stdout(std::process::Stdio::null());
    let status = trireme_network::spawn_in_netns(&mut command, namespace)?.wait()?;
    ensure!(status.success(), "ss --kill failed: {status}");
    Ok(())
}

/// Degrades the links between the servers in `affected` and all other servers.
fn degrade(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    affected: &[String],
    quality: LinkQuality,
) -> Result<ActiveFault> {
    let mut relays = Vec::new();
    let mut namespaces: Vec<PathBuf> = Vec::new();
    for server in &machines.servers {
        let namespace = machines.namespace(server)?;
        let mut redirections = String::new();
        for other in machines.servers.iter().filter(|other| *other != server) {
            if !affected.contains(server) && !affected.contains(other) {
                continue;
            }
            let address = machines.address(other)?;
            let to: SocketAddr = format!("{address}:{PEER_PORT}")
                .parse()
                .context("invalid server address")?;
            let relay = Relay::start(&namespace, to, quality, random.random())?;
            redirections.push_str(&format!(
                "meta mark != {MARK} ip daddr {address} tcp dport {PEER_PORT} redirect to :{}; ",
                relay.port
            ));
            relays.push(relay);
        }
        nft(
            &namespace,
            &format!(
                "table ip {TABLE} {{ chain out {{ type nat hook output priority -100; {redirections} }}\n}}"
            ),
        )?;
        reset(&namespace)?;
        namespaces.push(namespace);
    }

    let description = affected.join(", ");
    Ok(ActiveFault::new(description, move |_| {
        for namespace in &namespaces {
            let script = format!("table ip {TABLE} {{}}\ndelete table ip {TABLE}");
            nft(namespace, &script)?;
        }
        for relay in relays {
            relay.stop();
        }
        Ok(())
    }))
}

/// Adds `rtt` to the round-trip time between one server and the others.
pub fn distance(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    server: &str,
    rtt: Duration,
) -> Result<ActiveFault> {
    let one_way_ms = u64::try_from(rtt.as_millis() / 2)?;
    let quality = LinkQuality {
        delay_ms: (one_way_ms, one_way_ms),
        lost_one_in: None,
    };
    degrade(machines, random, &[server.to_owned()], quality)
}

pub fn slow(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let quality = LinkQuality {
        delay_ms: (50, 150),
        lost_one_in: None,
    };
    degrade(machines, random, &machines.servers, quality).map(Some)
}

pub fn lossy(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let quality = LinkQuality {
        delay_ms: (0, 2),
        lost_one_in: Some(10),
    };
    degrade(machines, random, &machines.servers, quality).map(Some)
}
