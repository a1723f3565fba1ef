//! `trireme import`: copies the objects of a Kubernetes cluster into this one. `trireme-import` decides what is copied.

mod discovery;
mod results;
mod source;
mod target;

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;

use crate::connect::{ClusterFlags, Connection};
use crate::output::Format;
use crate::rest::RestClient;
use results::{Outcome, Results};

/// Enough for a page of the largest objects.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

#[derive(Args, Debug)]
pub struct Options {
    /// Read the source cluster from this etcd snapshot
    #[arg(
        long,
        value_name = "FILE",
        required_unless_present = "kubeconfig",
        conflicts_with = "kubeconfig"
    )]
    etcd_snapshot: Option<PathBuf>,
    /// The source's EncryptionConfiguration, if the snapshot has encrypted objects
    #[arg(long, value_name = "FILE", conflicts_with = "kubeconfig")]
    encryption_config: Option<PathBuf>,
    /// Read the source cluster through this kubeconfig
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context in the source's kubeconfig
    #[arg(long, value_name = "NAME", conflicts_with = "etcd_snapshot")]
    context: Option<String>,
    /// Kubeconfig of the Trireme cluster [default: as for other commands]
    #[arg(long, value_name = "FILE")]
    target_kubeconfig: Option<PathBuf>,
    /// Data directory of a server of the Trireme cluster, or of `trireme up`
    #[arg(long)]
    data: Option<PathBuf>,
    /// List what would be imported, skipped or rejected, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Output format; JSON has one object per line
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

pub async fn run(options: Options) -> Result<()> {
    let target = connect_to_target(&options).await?;
    let mut results = Results::new(options.output);

    let objects = read_source(&options, &target, &mut results).await?;
    target::import(rest_client(&target), objects, options.dry_run, &mut results)
        .await
        .context("the import was interrupted; run the same command again to continue")?;

    let mode = if options.dry_run {
        " (dry run: nothing was changed)"
    } else {
        ""
    };
    eprintln!("{}{mode}", results.summary());

    let rejected = results.count(Outcome::Rejected);
    ensure!(
        rejected == 0,
        "{rejected} object(s) were rejected; fix the causes and run the command again"
    );
    Ok(())
}

/// Selects the target, and verifies that it is a Trireme cluster. The default kubeconfig may well be that of the
/// source.
async fn connect_to_target(options: &Options) -> Result<Connection> {
    let flags = ClusterFlags {
        data: options.data.clone(),
        kubeconfig: options.target_kubeconfig.clone(),
        context: None,
    };
    let target = flags.connect()?;

    let address = target.access.address();
    target.client()?.server_status().await.with_context(|| {
        format!("the target {address} is not a Trireme cluster that you administer; set --target-kubeconfig")
    })?;
    Ok(target)
}

/// Returns the objects to import, from the snapshot or from the running source cluster.
async fn read_source(
    options: &Options,
    target: &Connection,
    results: &mut Results,
) -> Result<Vec<Value>> {
    if let Some(snapshot) = &options.etcd_snapshot {
        return source::read_snapshot(snapshot, options.encryption_config.as_deref(), results);
    }

    let flags = ClusterFlags {
        data: None,
        kubeconfig: options.kubeconfig.clone(),
        context: options.context.clone(),
    };
    let source = flags.connect()?;
    let address = target.access.address();
    ensure!(
        source.access.address() != address,
        "the source and the target are both {address}; set --target-kubeconfig"
    );
    source::read_cluster(&mut rest_client(&source), results).await
}

fn rest_client(connection: &Connection) -> RestClient<'_> {
    RestClient::new(connection, &connection.config.servers, MAX_RESPONSE_BYTES)
        .with_user_agent("trireme-import")
}
