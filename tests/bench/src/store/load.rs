//! Closed-loop put load and its measurements.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tonic::transport::{Channel, Endpoint};

use super::cluster::Cluster;
use super::wire::PutRequest;
use super::wire::kv_client::KvClient;

/// Number of clients that share a connection, as they would within one process.
const CLIENTS_PER_CONNECTION: usize = 16;
/// Unmeasured warm-up time, during which connections open and batching reaches a steady state.
const WARM_UP: Duration = Duration::from_secs(1);

pub struct Load {
    pub clients: usize,
    pub value_bytes: usize,
    pub time: Duration,
    /// Key prefix. Every put writes a new key.
    pub prefix: String,
}

#[derive(Clone, Debug)]
pub struct Measurement {
    pub puts_per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// CPU time of all members per put.
    pub cpu_us_per_put: f64,
    pub memory_mib: f64,
}

impl Load {
    pub async fn run(&self, cluster: &Cluster, spread: bool) -> anyhow::Result<Measurement> {
        let addresses = if spread {
            cluster.addresses()
        } else {
            vec![cluster.leader().await?]
        };
        let mut connections = Vec::new();
        for n in 0..self
            .clients
            .div_ceil(CLIENTS_PER_CONNECTION)
            .max(addresses.len())
        {
            let address = addresses[n % addresses.len()].clone();
            connections.push(
                Endpoint::from_shared(address)?
                    .tcp_nodelay(true)
                    .connect()
                    .await?,
            );
        }
        let value = Bytes::from(vec![b'v'; self.value_bytes]);
        let start = Instant::now() + WARM_UP;
        let end = start + self.time;
        let mut clients = Vec::new();
        for n in 0..self.clients {
            let connection = connections[n % connections.len()].clone();
            let prefix = format!("{}/{n}", self.prefix);
            clients.push(tokio::spawn(client(
                connection,
                prefix,
                value.clone(),
                start,
                end,
            )));
        }
        tokio::time::sleep_until(start.into()).await;
        let cpu_before = cluster.cpu()?;
        tokio::time::sleep_until(end.into()).await;
        let cpu = cluster.cpu()? - cpu_before;
        let mut latencies = Vec::new();
        for client in clients {
            latencies.extend(client.await??);
        }
        latencies.sort_unstable();
        anyhow::ensure!(
            !latencies.is_empty(),
            "{}: no write completed",
            cluster.name()
        );
        let latency_at = |quantile: f64| {
            let index = ((latencies.len() - 1) as f64 * quantile) as usize;
            latencies[index].as_secs_f64() * 1e3
        };
        Ok(Measurement {
            puts_per_second: latencies.len() as f64 / self.time.as_secs_f64(),
            p50_ms: latency_at(0.5),
            p99_ms: latency_at(0.99),
            cpu_us_per_put: cpu.as_secs_f64() * 1e6 / latencies.len() as f64,
            memory_mib: cluster.memory()? as f64 / (1 << 20) as f64,
        })
    }
}

async fn client(
    connection: Channel,
    prefix: String,
    value: Bytes,
    start: Instant,
    end: Instant,
) -> anyhow::Result<Vec<Duration>> {
    let mut client = KvClient::new(connection);
    let mut latencies = Vec::new();
    for n in 0u64.. {
        let started_at = Instant::now();
        if started_at >= end {
            break;
        }
        let key = Bytes::from(format!("{prefix}/{n:08}"));
        client
            .put(PutRequest {
                key,
                value: value.clone(),
            })
            .await?;
        if started_at >= start {
            latencies.push(started_at.elapsed());
        }
    }
    Ok(latencies)
}
