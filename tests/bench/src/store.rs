//! Replicated write benchmark. Runs the same load over the same protocol against three Trireme members and three etcd
//! members, all separate processes with data on the same disk.

mod cluster;
mod load;
pub mod member;
mod table;

use std::path::PathBuf;
use std::time::Duration;

use cluster::{Cluster, System};
use load::Load;

/// Generated from `proto/etcd.proto`.
pub mod wire {
    #![allow(clippy::all)]
    tonic::include_proto!("etcdserverpb");
}

#[derive(clap::Args)]
pub struct Options {
    /// Comma-separated client counts. Each client has one put in flight.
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
    /// Worker threads per Trireme member. Defaults to half of the cores, like `trireme server`.
    #[arg(long, default_value_t = member::default_threads())]
    threads: usize,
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
    let ours = Cluster::start(
        System::Trireme {
            threads: options.threads,
        },
        data.path(),
    )
    .await?;
    let mut systems = vec![ours];
    if !options.alone {
        let etcd = System::Etcd {
            program: options.etcd.clone(),
        };
        systems.insert(0, Cluster::start(etcd, data.path()).await?);
    }
    let mut results = Vec::new();
    for &clients in &options.clients {
        let mut rounds = vec![Vec::new(); systems.len()];
        for round in 0..options.rounds {
            for (cluster, measured) in systems.iter().zip(&mut rounds) {
                let load = Load {
                    clients,
                    value_bytes: options.value_bytes,
                    time: Duration::from_secs(options.seconds),
                    prefix: format!("/bench/{clients}/{round}"),
                };
                measured.push(load.run(cluster, options.spread).await?);
            }
        }
        results.push(table::Row { clients, rounds });
    }
    let names: Vec<&str> = systems.iter().map(Cluster::name).collect();
    if options.json {
        println!(
            "{}",
            serde_json::to_string_pretty(&table::json(&names, &results))?
        );
    } else {
        println!("{}", table::text(&names, &results, &options));
    }
    for cluster in systems {
        cluster.stop();
    }
    Ok(())
}
