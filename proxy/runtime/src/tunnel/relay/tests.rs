//! Tests for the tunnel relay: data integrity, byte counts, errors and idle timeouts.

use std::cell::Cell;

use rand::{Rng as _, RngExt as _, SeedableRng as _};
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, spawn_local};

use super::*;
use crate::net::write_batch::on_a_loaded_worker;
use crate::tunnel::join;

#[derive(Clone, Default)]
struct TestCounter(Rc<Cell<(u64, u64)>>);

impl ByteCounter for TestCounter {
    fn record(&mut self, forward: u64, backward: u64) {
        self.0.update(|(a, b)| (a + forward, b + backward));
    }
}

/// A tunnel with a client and a server at its ends.
struct TestTunnel {
    client: TcpStream,
    server: TcpStream,
    counted: TestCounter,
    tunnel: JoinHandle<Outcome>,
}

async fn side() -> (Side, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy_socket = TcpStream::connect(listener.local_addr().unwrap());
    let proxy_socket = proxy_socket.await.unwrap();
    let (other, _) = listener.accept().await.unwrap();
    SockRef::from(&proxy_socket)
        .set_send_buffer_size(8192)
        .unwrap();
    for socket in [&proxy_socket, &other] {
        socket.set_nodelay(true).unwrap();
    }
    let io = Box::new(Socket::new(proxy_socket));
    let unsent = Vec::new();
    (Side { io, unsent }, other)
}

fn lent() -> usize {
    let relay = RELAY.with_borrow(Weak::upgrade);
    relay.map_or(0, |relay| relay.pairs.borrow().len())
}

impl TestTunnel {
    /// Creates a tunnel and exchanges messages until the tunnel has lent its sockets to the relay.
    async fn lent(idle_timeout: Option<Duration>) -> TestTunnel {
        let (first, client) = side().await;
        let (second, server) = side().await;
        let counted = TestCounter::default();
        let mut count = counted.clone();
        let tunnel = async move { join(first, second, idle_timeout, &mut count).await };
        let mut fixture = TestTunnel {
            client,
            server,
            counted,
            tunnel: spawn_local(tunnel),
        };
        let before = lent();
        while lent() <= before {
            fixture.exchange().await;
        }
        fixture
    }

    async fn exchange(&mut self) {
        self.client.write_u8(1).await.unwrap();
        assert_eq!(self.server.read_u8().await.unwrap(), 1);
        self.server.write_u16(2).await.unwrap();
        assert_eq!(self.client.read_u16().await.unwrap(), 2);
    }

    /// Returns how many bytes the proxy has read from the client and from the server. This includes bytes that the
    /// relay task has not yet reported to the tunnel's counter.
    fn read(&self) -> (u64, u64) {
        let relay = RELAY.with_borrow(Weak::upgrade).unwrap();
        let (forward, backward) = self.counted.0.get();
        let pair = &relay.pairs.borrow()[0];
        (forward + pair.read[0], backward + pair.read[1])
    }
}

/// Returns `length` bytes that repeat one random block, because the generator is too slow for all of them in the dev
/// profile. The block's length is prime, so no buffer size is a multiple of it and reordered buffers are still noticed.
fn random_bytes(rng: &mut rand_chacha::ChaCha8Rng, length: usize) -> Vec<u8> {
    const BLOCK_BYTES: usize = 65_521;
    let mut block = vec![0; BLOCK_BYTES.min(length)];
    rng.fill_bytes(&mut block);
    let mut bytes = block.repeat(length.div_ceil(BLOCK_BYTES));
    bytes.truncate(length);
    bytes
}

/// Writes random data in chunks of random size and then closes the writing end. The other end starts reading either
/// immediately or only after the socket buffers have filled. Returns the number of bytes transferred.
async fn transfer(
    mut from: impl tokio::io::AsyncWrite + Unpin,
    mut to: impl tokio::io::AsyncRead + Unpin,
    seed: u64,
) -> u64 {
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
    let max_chunk = [100, 3000, MAX_MESSAGE_BYTES + 1, 100_000][rng.random_range(0..4)];
    let length = max_chunk * rng.random_range(0..100);
    let bytes = random_bytes(&mut rng, length);
    let late = rng.random_range(0..200);
    let mut received = Vec::new();
    let writing = async {
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let piece = rest.split_off(..rng.random_range(1..=max_chunk).min(rest.len()));
            from.write_all(piece.unwrap()).await.unwrap();
            tokio::task::yield_now().await;
        }
        from.shutdown().await.unwrap();
    };
    let reading = async {
        for _ in 0..late {
            tokio::task::yield_now().await;
        }
        to.read_to_end(&mut received).await.unwrap();
    };
    tokio::join!(writing, reading);
    assert!(received == bytes, "seed {seed}");
    bytes.len() as u64
}

#[test]
fn bytes_arrive_in_order_and_are_counted() {
    on_a_loaded_worker(async {
        for seed in 0..200 {
            let mut fixture = TestTunnel::lent(None).await;
            let before = fixture.read();
            let client = fixture.client.split();
            let server = fixture.server.split();
            let (forward, backward) = tokio::join!(
                transfer(client.1, server.0, 2 * seed),
                transfer(server.1, client.0, 2 * seed + 1)
            );
            assert_eq!(fixture.tunnel.await.unwrap(), Outcome::Finished);
            assert_eq!(
                fixture.counted.0.get(),
                (before.0 + forward, before.1 + backward)
            );
            assert_eq!(lent(), 0);
        }
    });
}

#[test]
fn handles_burst_beyond_event_and_buffer_limits() {
    on_a_loaded_worker(async {
        let mut all = Vec::new();
        for _ in 0..MAX_EVENTS / 2 + 5 {
            all.push(TestTunnel::lent(None).await);
        }
        for (fixture, number) in all.iter().zip(0..) {
            assert_eq!(fixture.client.try_write(&[number; 3000]).unwrap(), 3000);
            assert_eq!(fixture.server.try_write(&[!number; 3000]).unwrap(), 3000);
        }
        for (fixture, number) in all.iter_mut().zip(0..) {
            for (end, expected) in [
                (&mut fixture.server, number),
                (&mut fixture.client, !number),
            ] {
                let mut received = [0_u8; 3000];
                end.read_exact(&mut received).await.unwrap();
                assert!(received == [expected; 3000], "{number}");
            }
        }
    });
}

#[test]
fn reset_is_attributed_to_its_side() {
    on_a_loaded_worker(async {
        let reset = io::ErrorKind::ConnectionReset;
        for expected in [Outcome::FirstFailed(reset), Outcome::SecondFailed(reset)] {
            let fixture = TestTunnel::lent(None).await;
            let (reset_socket, _open_socket) = match expected {
                Outcome::FirstFailed(_) => (fixture.client, fixture.server),
                _ => (fixture.server, fixture.client),
            };
            let zero_linger = Some(Duration::ZERO);
            SockRef::from(&reset_socket)
                .set_linger(zero_linger)
                .unwrap();
            drop(reset_socket);
            assert_eq!(fixture.tunnel.await.unwrap(), expected);
        }
    });
}

#[test]
fn dropped_tunnel_closes_sockets_and_reports_bytes() {
    on_a_loaded_worker(async {
        let mut fixture = TestTunnel::lent(None).await;
        fixture.exchange().await;
        let read = fixture.read();
        assert_ne!(fixture.counted.0.get(), read);
        fixture.tunnel.abort();
        assert_eq!(fixture.client.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(fixture.server.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(fixture.counted.0.get(), read);
        assert!(RELAY.with_borrow(Weak::upgrade).is_none());
    });
}

#[test]
fn idle_timeout_runs_from_last_message() {
    on_a_loaded_worker(async {
        let idle = 3 * CHECK_INTERVAL;
        let mut fixture = TestTunnel::lent(Some(idle)).await;
        let before = Instant::now();
        fixture.exchange().await;
        let after = Instant::now();
        tokio::time::pause();
        assert_eq!(fixture.tunnel.await.unwrap(), Outcome::Idle);
        assert!(before.elapsed() >= idle && after.elapsed() < idle + CHECK_INTERVAL / 2);
    });
}
