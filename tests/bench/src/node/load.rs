//! Open-loop load generator: sends requests at a constant rate, each on a new connection.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

/// A request without a response within this time counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: bench\r\nconnection: close\r\n\r\n";

/// Latencies of successful requests and errors of failed ones.
#[derive(Default)]
pub struct LoadResults {
    pub latencies: Vec<Duration>,
    pub failed: Vec<anyhow::Error>,
}

impl LoadResults {
    fn record(&mut self, done: Result<anyhow::Result<Duration>, JoinError>) {
        match done {
            Ok(Ok(time)) => self.latencies.push(time),
            Ok(Err(error)) => self.failed.push(error),
            Err(error) => self.failed.push(error.into()),
        }
    }
}

/// Sends `rate` requests per second until `end` is cancelled, then waits for outstanding responses.
pub async fn run(to: SocketAddr, rate: u32, end: CancellationToken) -> LoadResults {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    let mut results = LoadResults::default();
    let mut in_flight = JoinSet::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                in_flight.spawn(request(to));
            }
            Some(done) = in_flight.join_next() => results.record(done),
            () = end.cancelled() => break,
        }
    }
    while let Some(done) = in_flight.join_next().await {
        results.record(done);
    }
    results.latencies.sort_unstable();
    results
}

/// Sends one request and returns its latency.
pub async fn request(to: SocketAddr) -> anyhow::Result<Duration> {
    let begin = Instant::now();
    let exchange = async {
        let mut stream = TcpStream::connect(to).await?;
        stream.write_all(REQUEST).await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        let response = String::from_utf8_lossy(&response);
        let first = response.lines().next().unwrap_or("nothing");
        ensure!(
            first.starts_with("HTTP/1.1 200 "),
            "unexpected response: {first}"
        );
        anyhow::Ok(begin.elapsed())
    };
    tokio::time::timeout(REQUEST_TIMEOUT, exchange)
        .await
        .with_context(|| format!("no response within {REQUEST_TIMEOUT:?}"))?
}
