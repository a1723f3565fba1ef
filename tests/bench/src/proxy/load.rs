//! Load generation with wrk and h2load, and the proxy's CPU cost per request.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::pinned;
use crate::process::Process;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Protocol {
    Http1,
    Http2,
    Tcp,
    /// HTTP/1.1 with 100 authorization policies.
    Policies,
    /// HTTP/1.1 through two proxies connected by mTLS. Counts the CPU time of both.
    Pair,
    /// A full mTLS handshake for each request. The result is the number of handshakes per second of proxy CPU time.
    Handshake,
}

impl fmt::Display for Protocol {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Protocol::Http1 => "HTTP/1.1",
            Protocol::Http2 => "HTTP/2",
            Protocol::Tcp => "TCP",
            Protocol::Policies => "policies",
            Protocol::Pair => "mTLS pair",
            Protocol::Handshake => "handshake",
        })
    }
}

pub struct Options {
    pub connections: usize,
    pub seconds: u64,
    pub cores: String,
    /// Path of the file with the client certificate and key.
    pub credential: std::path::PathBuf,
}

/// The throughput, latency and CPU cost from one load generator run against one proxy.
#[derive(Clone, Copy, Debug)]
pub struct Measurement {
    pub requests_per_second: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// Proxy CPU time per request.
    pub cpu_us: f64,
}

/// Number of concurrent streams per HTTP/2 connection.
const STREAMS: usize = 8;
/// Number of HTTP/2 connections. Each carries several streams.
const HTTP2_CONNECTIONS: usize = 8;
/// The URL path of the benchmark's requests. Each proxy has ten routing rules, and only the last rule matches this
/// path.
pub const PATH: &str = "/last/of/ten";

fn output(mut command: Command) -> anyhow::Result<String> {
    let done = command.output().with_context(|| format!("{command:?}"))?;
    if !done.status.success() {
        bail!(
            "{command:?}: {}\n{}",
            done.status,
            String::from_utf8_lossy(&done.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

/// Sends load to the proxy at `address`, and returns the throughput, the latency and the CPU time that `processes` used
/// per request.
///
/// # Errors
/// Fails if the load generator is missing or receives no responses.
pub fn measure(
    protocol: Protocol,
    address: SocketAddr,
    options: &Options,
    processes: &[Process],
) -> anyhow::Result<Measurement> {
    let cpu_nanos = || {
        processes
            .iter()
            .map(Process::cpu_nanos)
            .sum::<anyhow::Result<u64>>()
    };
    let before = cpu_nanos()?;
    let (requests, seconds, p50_us, p99_us) = match protocol {
        Protocol::Http1 | Protocol::Tcp | Protocol::Policies | Protocol::Pair => {
            wrk(address, options)?
        }
        Protocol::Http2 => h2load(address, options)?,
        Protocol::Handshake => {
            let count = handshakes(address, options)?;
            (
                count,
                (cpu_nanos()? - before) as f64 / 1e9,
                f64::NAN,
                f64::NAN,
            )
        }
    };

    let cpu = cpu_nanos()? - before;
    #[allow(clippy::cast_precision_loss)]
    Ok(Measurement {
        requests_per_second: requests / seconds,
        p50_us,
        p99_us,
        cpu_us: cpu as f64 / 1e3 / requests,
    })
}

/// Performs full TLS handshakes one after the other, without session resumption and with one request each. Returns the
/// number of handshakes.
fn handshakes(address: SocketAddr, options: &Options) -> anyhow::Result<f64> {
    let mut command = pinned(&options.cores, Path::new("openssl"));
    command.args([
        "s_time",
        "-new",
        "-www",
        "/",
        "-connect",
        &address.to_string(),
    ]);
    command
        .args(["-time", &options.seconds.to_string(), "-cert"])
        .arg(&options.credential);
    let text = output(command)?;
    let line = text
        .lines()
        .find(|line| line.contains(" real seconds") && !line.contains(" 0 bytes"));
    let count = line.and_then(|line| line.split(' ').next()?.parse().ok());
    count.with_context(|| format!("openssl received no responses: {text}"))
}

/// Parses a duration such as `1.23ms` into microseconds.
fn microseconds(text: &str) -> Option<f64> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let value: f64 = digits.parse().ok()?;
    Some(match &text[digits.len()..] {
        "us" => value,
        "ms" => value * 1e3,
        "s" => value * 1e6,
        _ => return None,
    })
}

fn wrk(address: SocketAddr, options: &Options) -> anyhow::Result<(f64, f64, f64, f64)> {
    let mut command = pinned(&options.cores, Path::new("wrk"));
    command.args(["-t1", "--latency"]);
    command
        .arg(format!("-c{}", options.connections))
        .arg(format!("-d{}s", options.seconds));
    command.arg(format!("http://{address}{PATH}"));

    let text = output(command)?;
    if text.contains("Non-2xx") {
        bail!("wrk: {text}");
    }
    let after = |word: &str| {
        text.lines()
            .find_map(|line| line.trim().strip_prefix(word))
            .map(str::trim)
            .and_then(microseconds)
    };
    let line = text
        .lines()
        .find(|line| line.contains("requests in"))
        .context("wrk output has no request count")?;
    let requests: f64 = line
        .split_whitespace()
        .next()
        .context("wrk output has no request count")?
        .parse()?;
    let seconds = line
        .split("requests in")
        .nth(1)
        .and_then(|rest| rest.split(',').next());
    let seconds = seconds
        .map(str::trim)
        .and_then(microseconds)
        .context("wrk output has no duration")?
        / 1e6;
    Ok((
        requests,
        seconds,
        after("50%").context("wrk output has no p50")?,
        after("99%").context("wrk output has no p99")?,
    ))
}

/// Reads sorted latencies from an h2load log, whose columns are start time, status and microseconds.
fn read_latency_log(file: &Path) -> anyhow::Result<Vec<f64>> {
    let text = std::fs::read_to_string(file)?;
    let mut all: Vec<f64> = text
        .lines()
        .filter_map(|line| {
            let mut fields = line.split('\t');
            let (_, status, time) = (fields.next()?, fields.next()?, fields.next()?);
            (status == "200").then(|| time.parse().ok())?
        })
        .collect();
    all.sort_by(f64::total_cmp);
    Ok(all)
}

fn percentile(sorted: &[f64], quantile: f64) -> f64 {
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss
    )]
    let at = (sorted.len() as f64 * quantile) as usize;
    sorted
        .get(at.min(sorted.len().saturating_sub(1)))
        .copied()
        .unwrap_or(f64::NAN)
}

fn h2load(address: SocketAddr, options: &Options) -> anyhow::Result<(f64, f64, f64, f64)> {
    let log = tempfile::NamedTempFile::new()?;
    let mut command = pinned(&options.cores, Path::new("h2load"));
    command
        .arg("-t1")
        .arg(format!("-c{HTTP2_CONNECTIONS}"))
        .arg(format!("-m{STREAMS}"));
    command
        .arg(format!("-D{}", options.seconds))
        .arg(format!("--log-file={}", log.path().display()));
    command.arg(format!("http://{address}{PATH}"));
    output(command)?;
    let all = read_latency_log(log.path())?;
    if all.is_empty() {
        bail!("h2load received no responses from {address}");
    }
    #[allow(clippy::cast_precision_loss)]
    Ok((
        all.len() as f64,
        options.seconds as f64,
        percentile(&all, 0.5),
        percentile(&all, 0.99),
    ))
}

/// Returns the median latency at a constant rate, in microseconds.
///
/// # Errors
/// Fails if h2load is missing or receives no responses.
pub fn latency(
    address: SocketAddr,
    rate: usize,
    seconds: u64,
    cores: &str,
    directory: &Path,
) -> anyhow::Result<f64> {
    const CONNECTIONS: usize = 10;
    let log = directory.join("latency.log");
    let mut command = pinned(cores, Path::new("h2load"));
    command
        .args(["--h1", "-t1"])
        .arg(format!("-c{CONNECTIONS}"))
        .arg(format!("-D{seconds}"));
    command
        .arg(format!("--rps={}", rate / CONNECTIONS))
        .arg(format!("--log-file={}", log.display()));
    command.arg(format!("http://{address}{PATH}"));
    output(command)?;
    let all = read_latency_log(&log)?;
    std::fs::remove_file(&log)?;
    if all.is_empty() {
        bail!("h2load received no responses from {address}");
    }
    Ok(percentile(&all, 0.5))
}

/// Opens connections, sends one request on each, and returns them still open.
///
/// # Errors
/// Fails if a connection fails.
pub async fn hold(address: SocketAddr, count: usize) -> anyhow::Result<Vec<TcpStream>> {
    let mut connections = Vec::with_capacity(count);
    for _ in 0..count {
        let mut stream = TcpStream::connect(address).await?;
        stream
            .write_all(format!("GET {PATH} HTTP/1.1\r\nhost: bench\r\n\r\n").as_bytes())
            .await?;
        let mut response = vec![0; 4096];
        let mut seen = 0;
        loop {
            let read = stream.read(&mut response[seen..]).await?;
            if read == 0 {
                bail!("{address} closed a connection");
            }
            seen += read;
            if response[..seen].ends_with(super::configuration::BODY.as_bytes()) {
                break;
            }
        }
        connections.push(stream);
    }
    Ok(connections)
}
