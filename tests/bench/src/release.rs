//! The released program beside today's: the same load over Kubernetes' REST API with TLS on three servers of each, all
//! processes of their own with data on the same disk.
//!
//! Measurements alternate between the two, so that both meet the same moods of the machine; what counts is the median
//! of the ratios of neighbours. A program beside itself shows how far from 1 chance alone leads.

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
use table::{Report, Worse};

#[derive(clap::Args)]
pub struct Options {
    /// The released program.
    #[arg(long)]
    old: PathBuf,
    /// Today's.
    #[arg(long)]
    new: PathBuf,
    /// Measurements of each, alternating.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Numbers of clients, each of which waits for one answer before it asks again.
    #[arg(long, value_delimiter = ',', default_value = "1,32")]
    clients: Vec<usize>,
    /// How long each measurement of writes takes.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Objects that are listed.
    #[arg(long, default_value_t = 5_000)]
    listed: usize,
    /// Objects that are there when memory and the cost of doing nothing are measured.
    #[arg(long, default_value_t = 100_000)]
    objects: usize,
    /// Where the data directories are made; on the disk that is to be measured.
    #[arg(long, default_value = "/var/tmp")]
    directory: PathBuf,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

const SERVERS: usize = 3;
/// One look at what idle servers use.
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
        sides.push(Load::begin(plane, options.listed).await?);
    }
    let mut report = Report::default();
    for round in 0..options.rounds {
        // Who is first has the other's work behind it, so they take turns in that, too.
        let order = if round % 2 == 0 { [0, 1] } else { [1, 0] };
        for (write, name) in [(Write::Create, "creates"), (Write::Update, "updates")] {
            for &clients in &options.clients {
                for side in order {
                    let time = Duration::from_secs(options.seconds);
                    let cost = sides[side].write(write, clients, time).await?;
                    let mut add = |what: &str, worse, digits, value| {
                        let name = format!("{name} by {clients}: {what}");
                        report.add(&name, worse, digits, side, value);
                    };
                    add("a second", Worse::Less, 0, cost.per_second);
                    add("p99 ms", Worse::More, 2, cost.p99_ms);
                    add("CPU us each", Worse::More, 0, cost.cpu_us);
                }
            }
        }
        for side in order {
            let (time, cpu) = sides[side].list().await?;
            let name = |what: &str| format!("list of {} as JSON: {what}", options.listed);
            report.add(&name("ms"), Worse::More, 1, side, time.as_secs_f64() * 1e3);
            report.add(
                &name("CPU ms"),
                Worse::More,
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

/// Memory and processor use of servers that hold much and are asked nothing; of both at the same time.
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
        let (begin, before) = (Instant::now(), used()?);
        tokio::time::sleep(IDLE_WINDOW).await;
        let (seconds, after) = (begin.elapsed().as_secs_f64(), used()?);
        for side in 0..sides.len() {
            let percent = (after[side] - before[side]) as f64 / 1e7 / seconds;
            let name = format!("idle with {} objects: % of a core", options.objects);
            report.add(&name, Worse::More, 2, side, percent);
            // Which server holds most depends on who led: the largest is beside the largest.
            let mut resident = sides[side].plane.resident_bytes()?;
            resident.sort_unstable_by(|one, other| other.cmp(one));
            for (bytes, which) in resident.into_iter().zip(["largest", "second", "third"]) {
                let mebibytes = bytes as f64 / f64::from(1 << 20);
                let name = format!("RSS MiB of the {which} server");
                report.add(&name, Worse::More, 0, side, mebibytes);
            }
        }
    }
    Ok(())
}

/// For [`SERVERS`] of them.
pub fn free_ports() -> anyhow::Result<Vec<Ports>> {
    let listeners: Vec<TcpListener> = (0..2 * SERVERS)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<_, _>>()?;
    let port = |listener: &TcpListener| anyhow::Ok(listener.local_addr()?.port());
    let pair = |pair: &[TcpListener]| {
        Ok(Ports {
            api: port(&pair[0])?,
            peer: port(&pair[1])?,
        })
    };
    listeners.chunks_exact(2).map(pair).collect()
}
