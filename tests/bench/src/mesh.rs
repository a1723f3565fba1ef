//! Mesh scale benchmark with production components. The servers are `trireme server` processes that replicate with
//! fsync, and objects are created through their API. Each proxy is a `trireme-proxy sidecar` process in a pod network
//! namespace with traffic interception, configured by xDS over TLS with a service account token.
//!
//! The rest of the cluster is simulated. There are no node agents or Pod objects. Services have no selector, the
//! benchmark writes their EndpointSlices, and all endpoints are addresses of one upstream in this process. Everything
//! shares the host's cores, in a private network namespace.

mod measure;
mod objects;
mod pods;
mod renewal;
mod table;
mod traffic;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::control_plane::{ControlPlane, Ports};
use crate::isolation::{self, HOST_ADDRESS};
use crate::until_interrupted;
use measure::EndpointCost;
pub use measure::percentile;
use objects::Objects;
use pods::{Pods, SidecarProxy};
use table::Report;

#[derive(clap::Args)]
pub struct Options {
    /// Number of control plane servers.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=5))]
    servers: u16,
    /// Number of connected proxies.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=200))]
    proxies: u16,
    /// Number of VirtualService changes to time.
    #[arg(long, default_value_t = 60)]
    changes: u64,
    /// Number of endpoint changes to measure at each Service count.
    #[arg(long, default_value_t = 200)]
    endpoint_changes: u32,
    /// Comma-separated Service counts to measure at, in ascending order. Proxy memory and route changes are measured
    /// only at the second count.
    #[arg(long, value_delimiter = ',', default_value = "100,1000,5000")]
    services: Vec<usize>,
    /// Number of workloads in the certificate renewal measurement. It uses the second Service count of --services.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=4000))]
    workloads: u16,
    /// Measure only certificate renewals.
    #[arg(long)]
    renewals_only: bool,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

/// API and Raft peer ports of the first server. Both port numbers increase by one for each additional server.
const FIRST_PORTS: Ports = Ports {
    etcd: None,
    api: 6443,
    peer: 7443,
};
/// CIDR of the Service endpoints. All of its addresses are routed locally.
const ENDPOINTS: &str = "10.96.0.0/11";
/// Number of route changes that are timed without a Sidecar resource. The number is small because these changes are
/// slower: every proxy receives the full configuration.
const UNSCOPED_CHANGES: u64 = 5;

/// Moves this process into private network and mount namespaces, so that the benchmark leaves the host unchanged.
///
/// # Errors
/// Fails without root privileges.
pub fn isolate() -> anyhow::Result<()> {
    isolation::enter("mesh")?;
    isolation::ip(&["route", "add", "local", ENDPOINTS, "dev", "lo"])
}

pub async fn run(options: Options) -> anyhow::Result<()> {
    ensure!(
        options.services.len() >= 2 && options.services.is_sorted(),
        "--services requires at least two numbers in ascending order"
    );
    let report = match options.renewals_only {
        true => None,
        false => Some(until_interrupted(measure_all(&options)).await?),
    };
    let renewals = until_interrupted(measure_renewals(&options)).await?;
    table::print(report.as_ref(), &renewals, options.json);
    renewals.scoped.check()?;
    renewals.unscoped.check()
}

/// Returns the path of a binary in the same directory as this executable.
///
/// # Errors
/// Fails if the binary has not been built.
pub fn sibling_binary(program: &str) -> anyhow::Result<PathBuf> {
    let path = std::env::current_exe()?.with_file_name(program);
    ensure!(
        path.exists(),
        "{} is missing; build it first (scripts/build.sh)",
        path.display()
    );
    Ok(path)
}

fn scratch() -> std::io::Result<tempfile::TempDir> {
    tempfile::Builder::new()
        .prefix("bench-mesh-")
        .tempdir_in("/var/tmp")
}

async fn start_servers(options: &Options, directory: &Path) -> anyhow::Result<ControlPlane> {
    let ports: Vec<Ports> = (0..options.servers)
        .map(|number| Ports {
            etcd: None,
            api: FIRST_PORTS.api + number,
            peer: FIRST_PORTS.peer + number,
        })
        .collect();
    let program = sibling_binary("trireme")?;
    let plane = ControlPlane::start(&program, directory, HOST_ADDRESS, &ports).await?;
    eprintln!("bench: {} servers elected a leader", options.servers);
    Ok(plane)
}

/// Measures certificate renewals on dedicated, otherwise idle servers.
async fn measure_renewals(options: &Options) -> anyhow::Result<renewal::Report> {
    let directory = scratch()?;
    let plane = start_servers(options, directory.path()).await?;
    let mut objects = Objects::new(plane.client.clone());
    objects.prepare().await?;
    objects.grow(options.services[1]).await?;
    renewal::measure(&plane, directory.path(), objects.count(), options.workloads).await
}

async fn measure_all(options: &Options) -> anyhow::Result<Report> {
    let directory = scratch()?;
    let upstream = traffic::Upstream::start()?;
    let plane = start_servers(options, directory.path()).await?;
    let mut objects = Objects::new(plane.client.clone());
    objects.prepare().await?;
    objects.grow(options.services[0]).await?;
    let mut pods = Pods::new(
        directory.path(),
        &sibling_binary("trireme-proxy")?,
        &plane,
        objects.called().to_vec(),
    )
    .await?;
    let mut sidecars = Vec::new();
    for _ in 0..options.proxies {
        sidecars.push(pods.start(objects::NAMESPACE)?);
    }
    for sidecar in &mut sidecars {
        sidecar.ready().await?;
    }
    eprintln!("bench: {} proxies are ready", sidecars.len());

    let mut costs = Vec::new();
    let mut report = None;
    for (index, services) in options.services.iter().enumerate() {
        objects.grow(*services).await?;
        let mut unscoped = pods.start(objects::UNSCOPED_NAMESPACE)?;
        unscoped.ready().await?;
        let idle_nanos = plane.settle().await?;
        let cost =
            EndpointCost::measure(&plane, &mut objects, options.endpoint_changes, idle_nanos)
                .await?;
        drop(unscoped);
        eprintln!("bench: {cost}");
        costs.push(cost);
        if index == 1 {
            report = Some(
                measure_at_scale(options, &plane, &mut objects, &mut pods, &mut sidecars)
                    .await
                    .with_context(|| format!("at {services} services"))?,
            );
        }
    }
    let mut report = report.context("the memory and route change measurements did not run")?;
    report.costs = costs;
    report.served = upstream.served();
    Ok(report)
}

/// Measures proxy memory and route propagation latency. It runs when the number of Services equals the second value of
/// `--services`.
async fn measure_at_scale(
    options: &Options,
    plane: &ControlPlane,
    objects: &mut Objects,
    pods: &mut Pods,
    sidecars: &mut [SidecarProxy],
) -> anyhow::Result<Report> {
    // Measure newly started proxies. The existing proxies may have retained extra memory while the number of Services
    // grew, which would distort the result.
    let mut fresh = Vec::new();
    for namespace in [objects::NAMESPACE, objects::UNSCOPED_NAMESPACE] {
        let mut sidecar = pods.start(namespace)?;
        sidecar.ready().await?;
        fresh.push(measure::Memory::measure(&mut sidecar).await?);
    }

    let scoped = measure::route_changes(plane, objects, sidecars, options.changes).await?;
    eprintln!("bench: {scoped}");
    let mut after = 0;
    for sidecar in &*sidecars {
        after = after.max(sidecar.process.resident_bytes()?);
    }

    objects.remove_sidecar().await?;
    plane.settle().await?;
    let unscoped = measure::route_changes(plane, objects, sidecars, UNSCOPED_CHANGES).await?;
    eprintln!("bench: {unscoped}");
    objects.create_sidecar().await?;
    plane.settle().await?;
    Ok(Report {
        services: objects.count(),
        proxies: sidecars.len(),
        servers: usize::from(options.servers),
        memory: fresh,
        memory_after_bytes: after,
        scoped,
        unscoped,
        costs: Vec::new(),
        served: 0,
    })
}

/// Timeout for every wait in this benchmark.
const TIMEOUT: Duration = Duration::from_secs(60);
