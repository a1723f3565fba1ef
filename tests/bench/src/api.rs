//! Kubernetes' API at work on three real servers, with data on this disk: what writes, lists, watches and discovery cost over
//! TLS, and what the servers hold.
//!
//! Servers and clients share the machine's cores. Processor time is that of the servers alone.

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
    /// Clients that create objects, each of which waits for one answer before it asks again.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// How long each measurement of creates takes.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Measurements of each sort; their median counts, and of processor time their mean.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Objects that are listed.
    #[arg(long, default_value_t = 5_000)]
    listed: usize,
    /// Clients that watch the same objects, each on a connection of its own.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    watchers: u16,
    /// Events that each of them hears of, one after the other. With less than a hundred, the slowest alone would be the p99.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    events: u16,
    /// Objects that are there when memory is measured.
    #[arg(long, default_value_t = 100_000)]
    objects: usize,
    /// Where the data directories are made; on the disk that is to be measured.
    #[arg(long, default_value = "/var/tmp")]
    directory: PathBuf,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

/// What `kubectl get` asks for.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
/// Objects on a page of `kubectl get`.
const PAGE: usize = 500;
/// What clients read before anything else, and in which form.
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
/// Lists, and documents, that are measured together.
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
    // The servers inherit it.
    watchers::allow_connections(options.watchers)?;
    let data = tempfile::Builder::new()
        .prefix("bench-api-")
        .tempdir_in(&options.directory)?;
    let (program, ports) = (mesh::sibling_binary("trireme")?, release::free_ports()?);
    let plane = ControlPlane::start(&program, data.path(), Ipv4Addr::LOCALHOST, &ports).await?;
    let mut load = Load::begin(plane, options.listed).await?;
    eprintln!("bench: started three servers with {} objects", load.objects);

    let mut metrics = creates(options, &mut load).await?;
    eprintln!("bench: {} objects after creates", load.objects);
    // What the store still has to compact is no cost of lists.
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
        let (clients, time) = (options.clients.into(), Duration::from_secs(options.seconds));
        costs.push(load.write(Write::Create, clients, time).await?);
    }
    let of = |part: fn(&Cost) -> f64| median(costs.iter().map(part).collect());
    let millis = |millis: f64| Duration::from_secs_f64(millis / 1e3);
    let label = format!("a create by {} clients", options.clients);
    // Not the median, which could miss the store's compactions.
    let sum = |part: fn(&Cost) -> f64| costs.iter().map(part).sum::<f64>();
    let cpu = millis(sum(|it| it.cpu_us * it.per_second) / sum(|it| it.per_second) / 1e3);
    Ok(vec![
        Metric::fine_time(format!("{label}: CPU of all servers"), cpu).at_most(0.5),
        Metric::time(format!("{label}: p99"), millis(of(|cost| cost.p99_ms))),
        Metric::time(
            format!("{label}: a thousand take"),
            Duration::from_secs_f64(1e3 / of(|cost| cost.per_second)),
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
