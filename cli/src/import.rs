//! `trireme import`: copies the objects of a Kubernetes cluster into this one. `trireme-import` decides what is copied.

mod api;
mod source;
mod target;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Value, json};
use trireme_model::meta;

use crate::connect::ClusterFlags;
use crate::output::Format;
use api::Api;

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

const IMPORTED: &str = "imported";
const EXISTS: &str = "exists";
const SKIPPED: &str = "skipped";
const REJECTED: &str = "rejected";

/// Prints each result at once, so that an interrupted run has reported what it did.
struct Results {
    format: Format,
    counts: BTreeMap<&'static str, usize>,
}

impl Results {
    fn add(&mut self, result: &'static str, object: &str, reason: &str) {
        *self.counts.entry(result).or_default() += 1;
        match self.format {
            Format::Json => println!(
                "{}",
                json!({"result": result, "object": object, "reason": reason})
            ),
            Format::Text => {
                let line = format!(
                    "{result:<8}  {object}{}{reason}",
                    if reason.is_empty() { "" } else { ": " }
                );
                println!("{}", line.replace(char::is_control, " "));
            }
        }
    }
}

/// Returns a name such as `Deployment.apps shop/web`.
fn describe(object: &Value) -> String {
    let kind = format!("{}.{}", meta::kind(object), trireme_import::group(object));
    let name = format!("{}/{}", meta::namespace(object), meta::name(object));
    format!(
        "{} {}",
        kind.trim_end_matches('.'),
        name.trim_start_matches('/')
    )
}

pub async fn run(options: Options) -> Result<()> {
    let connection = ClusterFlags {
        data: options.data,
        kubeconfig: options.target_kubeconfig,
        context: None,
    }
    .connect()?;

    // The default kubeconfig may well be that of the source.
    let address = connection.access.address();
    connection.client()?.server_status().await.with_context(|| {
        format!("the target {address} is not a Trireme cluster that you administer; set --target-kubeconfig")
    })?;

    let mut results = Results {
        format: options.output,
        counts: BTreeMap::new(),
    };
    let objects = match &options.etcd_snapshot {
        Some(file) => source::snapshot(file, options.encryption_config.as_deref(), &mut results)?,
        None => {
            let source = ClusterFlags {
                data: None,
                kubeconfig: options.kubeconfig,
                context: options.context,
            }
            .connect()?;
            ensure!(
                source.access.address() != address,
                "the source and the target are both {address}; set --target-kubeconfig"
            );
            source::cluster(&mut Api::new(source), &mut results).await?
        }
    };

    let imported =
        target::import(Api::new(connection), objects, options.dry_run, &mut results).await;
    imported.context("the import was interrupted; run the same command again to continue")?;
    let [imported, existing, skipped, rejected] = [IMPORTED, EXISTS, SKIPPED, REJECTED]
        .map(|it| results.counts.get(it).copied().unwrap_or(0));
    let mode = if options.dry_run {
        " (dry run: nothing was changed)"
    } else {
        ""
    };
    eprintln!(
        "{imported} imported, {existing} already present, {skipped} skipped, {rejected} rejected{mode}"
    );
    ensure!(
        rejected == 0,
        "{rejected} object(s) were rejected; fix the causes and run the command again"
    );
    Ok(())
}
