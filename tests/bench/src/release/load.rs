//! Generates write and read load on a control plane of three servers, and measures the CPU time that the servers spend
//! on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use http_body_util::BodyExt;
use hyper::Method;
use serde_json::json;
use tokio_rustls::TlsConnector;

use super::client::{Client, JSON};
use crate::control_plane::ControlPlane;

/// Unmeasured warm-up time, during which connections open and batching reaches a steady state.
const WARM_UP: Duration = Duration::from_millis(500);
/// Number of objects that each client updates in rotation.
const OBJECTS_PER_CLIENT: usize = 16;
/// Number of concurrent clients that create objects in bulk before a measurement. The value is chosen for maximum
/// throughput.
const FILL_CLIENTS: usize = 32;
/// Number of list requests per measurement.
const LISTS: u32 = 3;
const WRITTEN: &str = "written";
/// Namespace of the objects that are listed.
pub const LISTED: &str = "listed";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    Create,
    Update,
}

#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub per_second: f64,
    pub p99_ms: f64,
    /// CPU time of all servers per write.
    pub cpu_us: f64,
}

pub struct Load {
    pub plane: ControlPlane,
    tls: TlsConnector,
    /// Number of measurements so far. Object names include this number, so that each measurement writes objects with
    /// new names.
    runs: usize,
    /// Number of objects created so far.
    pub objects: usize,
}

impl Load {
    /// Creates the benchmark's namespaces, and creates `listed` ConfigMaps for the list measurements.
    pub async fn new(plane: ControlPlane, listed: usize) -> anyhow::Result<Load> {
        let mut tls = plane.tls.clone();
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let mut load = Load {
            plane,
            tls: TlsConnector::from(Arc::new(tls)),
            runs: 0,
            objects: 0,
        };
        let mut client = load.clients(1).await?.remove(0);
        for namespace in [WRITTEN, LISTED] {
            let body =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
            client
                .request(Method::POST, "/api/v1/namespaces", Some(&body))
                .await?;
        }
        load.create_objects(LISTED, listed).await?;
        Ok(load)
    }

    /// Connects `count` clients to the servers in round-robin order, starting with the leader.
    pub async fn clients(&self, count: usize) -> anyhow::Result<Vec<Client>> {
        let addresses = &self.plane.addresses;
        let leader = self.plane.leader().await?;
        let first = addresses.iter().position(|address| *address == leader);
        let first =
            first.with_context(|| format!("leader {leader} is not one of {addresses:?}"))?;
        let mut clients = Vec::new();
        for n in 0..count {
            let address = &addresses[(first + n) % addresses.len()];
            clients.push(Client::connect(&self.tls, address).await?);
        }
        Ok(clients)
    }

    /// Runs `clients` concurrent clients that create or update ConfigMaps for the duration `time`, each with one
    /// request in flight. Returns the throughput, p99 latency and server CPU time per write.
    pub async fn write(
        &mut self,
        write: Write,
        clients: usize,
        time: Duration,
    ) -> anyhow::Result<Cost> {
        self.runs += 1;
        let mut clients = self.clients(clients).await?;
        if write == Write::Update {
            for (n, client) in clients.iter_mut().enumerate() {
                for object_index in 0..OBJECTS_PER_CLIENT {
                    client
                        .create(WRITTEN, &format!("run-{}-{n}-{object_index}", self.runs))
                        .await?;
                    self.objects += 1;
                }
            }
        }

        let start = Instant::now() + WARM_UP;
        let end = start + time;
        let mut tasks = Vec::new();
        for (n, client) in clients.into_iter().enumerate() {
            let prefix = format!("run-{}-{n}", self.runs);
            tasks.push(tokio::spawn(write_sequentially(
                client, write, prefix, start, end,
            )));
        }

        tokio::time::sleep_until(start.into()).await;
        let before = self.plane.cpu_nanos()?;
        tokio::time::sleep_until(end.into()).await;
        let nanos = self.plane.cpu_nanos()? - before;
        let mut latencies = Vec::new();
        for task in tasks {
            let (written, measured) = task.await??;
            latencies.extend(measured);
            self.objects += if write == Write::Create { written } else { 0 };
        }

        latencies.sort_unstable();
        ensure!(!latencies.is_empty(), "no write completed");
        let count = latencies.len() as f64;
        Ok(Cost {
            per_second: count / time.as_secs_f64(),
            p99_ms: latencies[(latencies.len() - 1) * 99 / 100].as_secs_f64() * 1e3,
            cpu_us: nanos as f64 / 1e3 / count,
        })
    }

    /// Returns the latency and server CPU time of a list request.
    pub async fn list(&self) -> anyhow::Result<(Duration, Duration)> {
        let path = format!("/api/v1/namespaces/{LISTED}/configmaps");
        self.read(JSON, &path, LISTS).await
    }

    /// Returns the mean latency and server CPU time of `times` reads of `path` in the encoding `accept`.
    pub async fn read(
        &self,
        accept: &str,
        path: &str,
        times: u32,
    ) -> anyhow::Result<(Duration, Duration)> {
        let mut client = self.clients(1).await?.remove(0);
        // The first read is an uncounted warm-up.
        let mut begin = Instant::now();
        let mut before = 0;
        for number in 0..=times {
            if number == 1 {
                (begin, before) = (Instant::now(), self.plane.cpu_nanos()?);
            }
            let response = client.send(accept, Method::GET, path, None).await?;
            response.into_body().collect().await?;
        }
        let cpu = Duration::from_nanos(self.plane.cpu_nanos()? - before);
        Ok((begin.elapsed() / times, cpu / times))
    }

    /// Creates ConfigMaps until the benchmark has created `target` objects in total.
    pub async fn grow(&mut self, target: usize) -> anyhow::Result<()> {
        self.create_objects(WRITTEN, target.saturating_sub(self.objects))
            .await
    }

    async fn create_objects(
        &mut self,
        namespace: &'static str,
        count: usize,
    ) -> anyhow::Result<()> {
        let next = Arc::new(AtomicUsize::new(0));
        let mut tasks = Vec::new();
        for mut client in self.clients(FILL_CLIENTS).await? {
            let next = next.clone();
            tasks.push(tokio::spawn(async move {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return anyhow::Ok(());
                    }
                    client.create(namespace, &format!("made-{number}")).await?;
                }
            }));
        }
        for task in tasks {
            task.await??;
        }
        self.objects += count;
        Ok(())
    }
}

/// Writes sequentially until `end`. Returns the total number of writes, and the latencies of the writes that began
/// after `start`.
async fn write_sequentially(
    mut client: Client,
    write: Write,
    prefix: String,
    start: Instant,
    end: Instant,
) -> anyhow::Result<(usize, Vec<Duration>)> {
    let mut latencies = Vec::new();
    for number in 0.. {
        let begin = Instant::now();
        if begin >= end {
            return Ok((number, latencies));
        }
        match write {
            Write::Create => {
                client
                    .create(WRITTEN, &format!("{prefix}-{number}"))
                    .await?
            }
            Write::Update => {
                let name = format!("{prefix}-{}", number % OBJECTS_PER_CLIENT);
                client.update(WRITTEN, &name, number + 1).await?;
            }
        }
        if begin >= start {
            latencies.push(begin.elapsed());
        }
    }
    Ok((0, latencies))
}
