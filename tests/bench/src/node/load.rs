//! Requests at a steady rate, whether or not earlier ones were answered, each on a connection of its own.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

/// A request without an answer by then has failed.
const PATIENCE: Duration = Duration::from_secs(10);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: bench\r\nconnection: close\r\n\r\n";

/// What became of the requests.
#[derive(Default)]
pub struct Served {
    pub answered: Vec<Duration>,
    pub failed: Vec<anyhow::Error>,
}

impl Served {
    fn count(&mut self, done: Result<anyhow::Result<Duration>, JoinError>) {
        match done {
            Ok(Ok(time)) => self.answered.push(time),
            Ok(Err(error)) => self.failed.push(error),
            Err(error) => self.failed.push(error.into()),
        }
    }
}

/// Sends `rate` requests a second until `end`; returns when the last has its answer.
pub async fn run(to: SocketAddr, rate: u32, end: CancellationToken) -> Served {
    let mut beat = tokio::time::interval(Duration::from_secs(1) / rate);
    let mut served = Served::default();
    let mut under_way = JoinSet::new();
    loop {
        tokio::select! {
            _ = beat.tick() => {
                under_way.spawn(request(to));
            }
            Some(done) = under_way.join_next() => served.count(done),
            () = end.cancelled() => break,
        }
    }
    while let Some(done) = under_way.join_next().await {
        served.count(done);
    }
    served.answered.sort_unstable();
    served
}

/// How long the answer took.
pub async fn request(to: SocketAddr) -> anyhow::Result<Duration> {
    let begin = Instant::now();
    let exchange = async {
        let mut stream = TcpStream::connect(to).await?;
        stream.write_all(REQUEST).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        let answer = String::from_utf8_lossy(&answer);
        let first = answer.lines().next().unwrap_or("nothing");
        ensure!(first.starts_with("HTTP/1.1 200 "), "the answer is {first}");
        anyhow::Ok(begin.elapsed())
    };
    tokio::time::timeout(PATIENCE, exchange)
        .await
        .with_context(|| format!("no answer within {PATIENCE:?}"))?
}
