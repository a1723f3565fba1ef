//! Release regression benchmark. Runs the same REST load over TLS against a released binary and the current binary,
//! with three server processes each and data on the same disk.
//!
//! Measurements alternate between the two binaries, so that host noise affects both alike. Each measurement is compared
//! with the adjacent measurement of the other binary, and the result is the median of these ratios. Comparing a binary
//! with itself shows the noise level.

pub mod client;
pub mod load;
mod table;

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::control_plane::{ControlPlane, Ports};
use crate::until_interrupted;
use load::{Load, Write};
use table::{RegressionDirection, Report};

#[derive(clap::Args)]
pub struct Options {
    /// Path of the released binary.
    #[arg(long)]
    old: PathBuf,
    /// Path of the current binary.
    #[arg(long)]
    new: PathBuf,
    /// Number of rounds. The two binaries are measured alternately.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Comma-separated client counts. Each client has one request in flight.
    #[arg(long, value_delimiter = ',', default_value = "1,32")]
    clients: Vec<usize>,
    /// Duration of each write measurement, in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of objects in the list measurement.
    #[arg(long, default_value_t = 5_000)]
    listed: usize,
    /// Number of stored objects when memory and idle CPU are measured.
    #[arg(long, default_value_t = 100_000)]
    objects: usize,
    /// Parent directory of the data directories. Choose a directory on the disk that you want to measure.
    #[arg(long, default_value = "/var/tmp")]
    directory: PathBuf,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

const SERVERS: usize = 3;
/// Length of one idle CPU measurement.
const IDLE_WINDOW: Duration = Duration::from_secs(5);
const SIDES: [&str; 2] = ["old", "new"];

pub async fn run(options: Options) -> anyhow::Result<()> {
    until_interrupted(measure(&options))
        .await?
        .print(options.json);
    Ok(())
}

async fn measure(options: &Options) -> anyhow::Result<Report> {
    let data = tempfile::Builder::new()
        .prefix("bench-release-")
        .tempdir_in(&options.directory)?;
    let mut sides = Vec::new();
    for (name, program) in SIDES.into_iter().zip([&options.old, &options.new]) {
        let plane = start(program, &data.path().join(name)).await;
        let plane = plane.with_context(|| format!("--{name} {}", program.display()))?;
        sides.push(Load::new(plane, options.listed).await?);
    }

    let mut report = Report::default();
    for round in 0..options.rounds {
        // Alternate which binary is measured first in a round, because each measurement is affected by the previous
        // measurement.
        let order = if round % 2 == 0 { [0, 1] } else { [1, 0] };
        for (write, name) in [(Write::Create, "creates"), (Write::Update, "updates")] {
            for &clients in &options.clients {
                for side in order {
                    let time = Duration::from_secs(options.seconds);
                    let cost = sides[side].write(write, clients, time).await?;
                    let mut add = |metric: &str, worse, digits, value| {
                        let name = format!("{name} by {clients}: {metric}");
                        report.add(&name, worse, digits, side, value);
                    };
                    add("a second", RegressionDirection::Less, 0, cost.per_second);
                    add("p99 ms", RegressionDirection::More, 2, cost.p99_ms);
                    add("CPU us each", RegressionDirection::More, 0, cost.cpu_us);
                }
            }
        }

        for side in order {
            let (time, cpu) = sides[side].list().await?;
            let name = |metric: &str| format!("list of {} as JSON: {metric}", options.listed);
            report.add(
                &name("ms"),
                RegressionDirection::More,
                1,
                side,
                time.as_secs_f64() * 1e3,
            );
            report.add(
                &name("CPU ms"),
                RegressionDirection::More,
                1,
                side,
                cpu.as_secs_f64() * 1e3,
            );
        }
        eprintln!("bench: round {} of {}", round + 1, options.rounds);
    }

    for (side, name) in sides.iter_mut().zip(SIDES) {
        let begin = Instant::now();
        side.grow(options.objects).await?;
        let seconds = begin.elapsed().as_secs_f64();
        eprintln!(
            "bench: {name}: reached {} objects after {seconds:.0} s",
            side.objects
        );
    }
    idle(options, &sides, &mut report).await?;
    Ok(report)
}

async fn start(program: &Path, data: &Path) -> anyhow::Result<ControlPlane> {
    let program = program.canonicalize()?;
    std::fs::create_dir(data)?;
    ControlPlane::start(&program, data, Ipv4Addr::LOCALHOST, &free_ports()?).await
}

/// Measures the memory and CPU usage of idle servers with many objects, for both binaries at the same time.
async fn idle(options: &Options, sides: &[Load], report: &mut Report) -> anyhow::Result<()> {
    for side in sides {
        side.plane.settle().await?;
    }
    for _ in 0..options.rounds {
        let used = || {
            sides
                .iter()
                .map(|side| side.plane.cpu_nanos())
                .collect::<anyhow::Result<Vec<u64>>>()
        };
        let begin = Instant::now();
        let before = used()?;
        tokio::time::sleep(IDLE_WINDOW).await;

        let seconds = begin.elapsed().as_secs_f64();
        let after = used()?;
        for side in 0..sides.len() {
            let percent = (after[side] - before[side]) as f64 / 1e7 / seconds;
            let name = format!("idle with {} objects: % of a core", options.objects);
            report.add(&name, RegressionDirection::More, 2, side, percent);
            // A server's memory usage depends on whether it was the leader. Sort each binary's servers by memory usage,
            // so that servers of the same rank are compared: the largest with the largest, and so on.
            let mut resident = sides[side].plane.resident_bytes()?;
            resident.sort_unstable_by(|one, other| other.cmp(one));
            for (bytes, rank) in resident.into_iter().zip(["largest", "second", "third"]) {
                let mebibytes = bytes as f64 / f64::from(1 << 20);
                let name = format!("RSS MiB of the {rank} server");
                report.add(&name, RegressionDirection::More, 0, side, mebibytes);
            }
        }
    }
    Ok(())
}

/// Returns free ports for [`SERVERS`] servers.
pub fn free_ports() -> anyhow::Result<Vec<Ports>> {
    let listeners: Vec<TcpListener> = (0..2 * SERVERS)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<_, _>>()?;
    let port = |listener: &TcpListener| anyhow::Ok(listener.local_addr()?.port());
    let pair = |pair: &[TcpListener; 2]| {
        Ok(Ports {
            etcd: None,
            api: port(&pair[0])?,
            peer: port(&pair[1])?,
        })
    };
    listeners.as_chunks().0.iter().map(pair).collect()
}
