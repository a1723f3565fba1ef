//! API server benchmark: the cost of writes, lists, watches and discovery over TLS, and memory usage, on three real
//! servers with on-disk storage.
//!
//! Servers and clients share the host's cores. CPU time covers the servers only.

mod watchers;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;

use crate::control_plane::ControlPlane;
use crate::metrics::{self, Metric};
use crate::release::client::JSON;
use crate::release::load::{Cost, LISTED, Load, Write};
use crate::{mesh, release, until_interrupted};

#[derive(clap::Args)]
pub struct Options {
    /// Number of clients that create objects, each with one request in flight.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// Duration of each create measurement, in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of rounds per measurement. CPU time is reported as the mean of the rounds, and all other values as the
    /// median.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Number of objects in the list measurements.
    #[arg(long, default_value_t = 5_000)]
    listed: usize,
    /// Number of clients that watch the same objects, each on its own connection.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    watchers: u16,
    /// Number of events to send to the watchers, one after the other. With fewer than 100 events, the p99 latency
    /// equals the maximum.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    events: u16,
    /// Number of stored objects when memory is measured.
    #[arg(long, default_value_t = 100_000)]
    objects: usize,
    /// Parent directory of the data directories. Choose a directory on the disk that you want to measure.
    #[arg(long, default_value = "/var/tmp")]
    directory: PathBuf,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

/// The `Accept` header that `kubectl get` sends.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
/// Page size of `kubectl get`.
const PAGE: usize = 500;
/// The discovery and OpenAPI documents that clients fetch on startup. Each entry has a label for the report, the URL
/// path and the `Accept` header.
const DOCUMENTS: [(&str, &str, &str); 4] = [
    (
        "discovery, all groups at once",
        "/apis",
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
    ),
    ("discovery of a group", "/apis/apps/v1", JSON),
    ("OpenAPI v3 of a group", "/openapi/v3/apis/apps/v1", JSON),
    ("OpenAPI v2", "/openapi/v2", JSON),
];
/// `LISTS` is the number of list requests per measurement. `DOCUMENT_READS` is the number of requests for each
/// discovery or OpenAPI document.
const LISTS: u32 = 5;
const DOCUMENT_READS: u32 = 100;

pub async fn run(options: Options) -> anyhow::Result<()> {
    metrics::print(
        &until_interrupted(measure_all(&options)).await?,
        options.json,
    );
    Ok(())
}

async fn measure_all(options: &Options) -> anyhow::Result<Vec<Metric>> {
    // Raise the open file limit before starting the servers, so that they inherit it.
    crate::process::allow_connections(options.watchers.into())?;
    let data = tempfile::Builder::new()
        .prefix("bench-api-")
        .tempdir_in(&options.directory)?;
    let program = mesh::sibling_binary("trireme")?;
    let ports = release::free_ports()?;
    let plane = ControlPlane::start(&program, data.path(), Ipv4Addr::LOCALHOST, &ports).await?;
    let mut load = Load::new(plane, options.listed).await?;
    eprintln!("bench: started three servers with {} objects", load.objects);

    let mut metrics = creates(options, &mut load).await?;
    eprintln!("bench: {} objects after creates", load.objects);
    // Wait for storage compaction to finish, so that its cost is not attributed to lists.
    load.plane.settle().await?;
    metrics.extend(lists(options, &load).await?);
    for (label, path, accept) in DOCUMENTS {
        let (_, cpu) = load.read(accept, path, DOCUMENT_READS).await?;
        metrics.push(Metric::time(format!("{label}: CPU"), cpu));
    }
    let (median, p99) = watchers::measure(&load, options.watchers, options.events).await?;
    let label = format!("an event to {} watchers", options.watchers);
    metrics.push(Metric::time(format!("{label}: median"), median));
    metrics.push(Metric::time(format!("{label}: p99"), p99).at_most(50.0));
    eprintln!("bench: {label}");

    load.grow(options.objects).await?;
    load.plane.settle().await?;
    let largest = load.plane.resident_bytes()?.into_iter().max();
    let label = format!("RSS of the largest server with {} objects", load.objects);
    metrics.push(Metric::memory(label, largest.context("no servers are running")?).at_most(1000.0));
    Ok(metrics)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

async fn creates(options: &Options, load: &mut Load) -> anyhow::Result<Vec<Metric>> {
    let mut costs: Vec<Cost> = Vec::new();
    for _ in 0..options.rounds {
        let clients = options.clients.into();
        let time = Duration::from_secs(options.seconds);
        costs.push(load.write(Write::Create, clients, time).await?);
    }
    let median_of = |part: fn(&Cost) -> f64| median(costs.iter().map(part).collect());
    let millis = |millis: f64| Duration::from_secs_f64(millis / 1e3);
    let label = format!("a create by {} clients", options.clients);
    // Report the mean CPU time. Storage compactions run only in some rounds, so the median could omit their cost.
    let sum = |part: fn(&Cost) -> f64| costs.iter().map(part).sum::<f64>();
    let cpu = millis(sum(|it| it.cpu_us * it.per_second) / sum(|it| it.per_second) / 1e3);
    Ok(vec![
        Metric::precise_time(format!("{label}: CPU of all servers"), cpu).at_most(0.5),
        Metric::time(
            format!("{label}: p99"),
            millis(median_of(|cost| cost.p99_ms)),
        ),
        Metric::time(
            format!("{label}: a thousand take"),
            Duration::from_secs_f64(1e3 / median_of(|cost| cost.per_second)),
        ),
    ])
}

async fn lists(options: &Options, load: &Load) -> anyhow::Result<Vec<Metric>> {
    let path = format!("/api/v1/namespaces/{LISTED}/configmaps");
    let label = format!("a list of {}", options.listed);
    let mut metrics = Vec::new();
    for (encoding, accept, limit_ms) in [("JSON", JSON, 40.0), ("a Table", TABLE, 50.0)] {
        let (time, cpu) = load.read(accept, &path, LISTS).await?;
        metrics.push(Metric::time(format!("{label} as {encoding}: CPU"), cpu).at_most(limit_ms));
        metrics.push(Metric::time(format!("{label} as {encoding}: time"), time));
    }
    let page = format!("{path}?limit={PAGE}");
    let (_, cpu) = load.read(TABLE, &page, LISTS).await?;
    let name = format!("the first {PAGE} of {} as a Table: CPU", options.listed);
    metrics.push(Metric::time(name, cpu));
    Ok(metrics)
}
