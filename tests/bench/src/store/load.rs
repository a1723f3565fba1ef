//! Closed-loop load: each client has one request in flight.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use etcd_workloads::{get, pb, put};
use tokio::task::JoinSet;

use super::client::Client;
use super::cluster::Cluster;

/// Several clients share an HTTP/2 connection, as the goroutines of a real etcd client do.
const CLIENTS_PER_CONNECTION: usize = 16;
const WARM_UP: Duration = Duration::from_secs(1);
/// The number of clients that write while the others watch.
const WRITERS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum Operation {
    /// Put a new key.
    Put,
    /// Read one key linearizably.
    Read,
    /// Receive the events of 16 writers. The latency counts from the start of the put.
    Watch,
}

#[derive(Clone)]
pub struct Load {
    pub operation: Operation,
    pub clients: usize,
    pub value_bytes: usize,
    pub time: Duration,
    pub prefix: String,
}

#[derive(Clone, Debug)]
pub struct Measurement {
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The CPU time of all members per operation.
    pub cpu_us: f64,
    /// The resident memory of all members.
    pub memory_mib: f64,
}

impl Load {
    pub async fn run(&self, cluster: &Cluster, spread: bool) -> Result<Measurement> {
        let leader = cluster.leader().await?;
        let addresses = if spread {
            &cluster.addresses[..]
        } else {
            &[leader]
        };
        let count = self
            .clients
            .div_ceil(CLIENTS_PER_CONNECTION)
            .max(addresses.len());
        let connections = futures_util::future::try_join_all(
            addresses
                .iter()
                .cycle()
                .take(count)
                .map(|it| cluster.connect(*it)),
        )
        .await?;

        let start = Instant::now() + WARM_UP;
        let window = start..start + self.time;
        let mut clients = JoinSet::new();
        let mut writers = JoinSet::new();
        for (number, client) in connections
            .into_iter()
            .cycle()
            .take(self.clients)
            .enumerate()
        {
            match self.operation {
                Operation::Watch => clients.spawn_local(self.clone().watch(client, window.clone())),
                _ => clients.spawn_local(self.clone().request(client, number, window.clone())),
            };
        }

        if self.operation == Operation::Watch {
            let client = cluster.connect(leader).await?;
            for number in 0..WRITERS {
                writers.spawn_local(self.clone().request(client.clone(), number, window.clone()));
            }
        }

        tokio::time::sleep_until(window.start.into()).await;
        let cpu_before = cluster.cpu()?;
        tokio::time::sleep_until(window.end.into()).await;
        let cpu = cluster.cpu()? - cpu_before;
        writers
            .join_all()
            .await
            .into_iter()
            .try_for_each(|it| it.map(drop))?;

        let mut latencies = clients
            .join_all()
            .await
            .into_iter()
            .collect::<Result<Vec<_>>>()?
            .concat();
        latencies.sort_unstable();
        ensure!(
            !latencies.is_empty(),
            "{}: no operation completed",
            cluster.name
        );

        let latency_at = |quantile: f64| {
            latencies[((latencies.len() - 1) as f64 * quantile) as usize].as_secs_f64() * 1e3
        };
        Ok(Measurement {
            per_second: latencies.len() as f64 / self.time.as_secs_f64(),
            p50_ms: latency_at(0.5),
            p99_ms: latency_at(0.99),
            cpu_us: cpu.as_secs_f64() * 1e6 / latencies.len() as f64,
            memory_mib: cluster.memory()? as f64 / (1 << 20) as f64,
        })
    }

    /// Returns the latencies of the requests that started in the window.
    async fn request(
        self,
        client: Client,
        number: usize,
        window: Range<Instant>,
    ) -> Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        let key = |index: u64| format!("{}/{number}/{index:08}", self.prefix);
        for (index, started_at) in (0..)
            .zip(std::iter::repeat_with(Instant::now))
            .take_while(|it| it.1 < window.end)
        {
            if self.operation == Operation::Read && index > 0 {
                let response: pb::RangeResponse =
                    client.call("/etcdserverpb.KV/Range", get(key(0))).await?;
                ensure!(response.count == 1, "a key is missing");
            } else {
                // The value starts with the time of the put, for the watchers.
                let mut value = ((window.end - started_at).as_nanos() as u64)
                    .to_be_bytes()
                    .to_vec();
                value.resize(self.value_bytes.max(value.len()), b'v');
                client
                    .call::<pb::PutResponse>("/etcdserverpb.KV/Put", put(key(index), value))
                    .await?;
            }
            latencies.extend(window.contains(&started_at).then(|| started_at.elapsed()));
        }
        Ok(latencies)
    }

    /// Returns the latencies of the events that arrived in the window.
    async fn watch(self, client: Client, window: Range<Instant>) -> Result<Vec<Duration>> {
        let [key, range_end] = ["/", "0"].map(|it| format!("{}{it}", self.prefix).into());
        let action = Some(pb::watch_request::Action::CreateRequest(
            pb::WatchCreateRequest {
                key,
                range_end,
                ..Default::default()
            },
        ));
        let mut responses = client
            .stream("/etcdserverpb.Watch/Watch", pb::WatchRequest { action })
            .await?;
        let mut latencies = Vec::new();
        let receiving = async {
            loop {
                let response: pb::WatchResponse = responses.next().await?;
                ensure!(!response.canceled, "a watch was cancelled");
                let now = Instant::now();
                for kv in response
                    .events
                    .iter()
                    .flat_map(|it| &it.kv)
                    .filter(|_| window.contains(&now))
                {
                    latencies.push(
                        now - (window.end
                            - Duration::from_nanos(u64::from_be_bytes(
                                *kv.value.first_chunk().context("a value is too short")?,
                            ))),
                    );
                }
            }
        };
        tokio::time::timeout_at(window.end.into(), receiving)
            .await
            .unwrap_or(Ok(latencies))
    }
}
