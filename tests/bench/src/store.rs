//! Benchmark of the etcd API. Runs the same load over the same protocol against three Trireme members and three etcd
//! members, all separate processes with data on the same disk.

mod client;
mod cluster;
mod load;
mod table;

use std::path::PathBuf;
use std::time::Duration;

use cluster::Cluster;
use load::{Load, Operation};

#[derive(clap::Args)]
pub struct Options {
    /// Comma-separated client counts. Each client has one request in flight, or one watch.
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    clients: Vec<usize>,
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of rounds per client count. Trireme and etcd alternate. The report shows each system's median and the
    /// median of the per-round ratios.
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// Connect clients to all members instead of only the leader.
    #[arg(long)]
    spread: bool,
    /// Parent directory of the data directories. Choose a directory on the disk that you want to measure.
    #[arg(long, default_value = ".")]
    directory: PathBuf,
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "put,read,watch"
    )]
    operations: Vec<Operation>,
    /// Measure only Trireme, without etcd.
    #[arg(long)]
    alone: bool,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

pub async fn run(options: Options) -> anyhow::Result<()> {
    let data = tempfile::Builder::new()
        .prefix("bench-store-")
        .tempdir_in(&options.directory)?;
    let mut systems = vec![Cluster::trireme(data.path()).await?];
    if !options.alone {
        systems.insert(0, systems[0].etcd_beside(&options.etcd, data.path())?);
    }
    let mut results = Vec::new();
    for (&operation, &clients) in options
        .operations
        .iter()
        .flat_map(|it| std::iter::repeat(it).zip(&options.clients))
    {
        let mut rounds = vec![Vec::new(); systems.len()];
        for round in 0..options.rounds {
            for (cluster, measured) in systems.iter().zip(&mut rounds) {
                let load = Load {
                    operation,
                    clients,
                    value_bytes: options.value_bytes,
                    time: Duration::from_secs(options.seconds),
                    prefix: format!("/bench/{operation:?}/{clients}/{round}"),
                };
                measured.push(load.run(cluster, options.spread).await?);
            }
        }
        results.push(table::Row {
            operation: format!("{operation:?}").to_lowercase(),
            clients,
            rounds,
        });
    }
    let names: Vec<&str> = systems.iter().map(|it| it.name).collect();
    if options.json {
        println!(
            "{}",
            serde_json::to_string_pretty(&table::json(&names, &results))?
        );
    } else {
        println!("{}", table::text(&names, &results, &options));
    }

    Ok(())
}
