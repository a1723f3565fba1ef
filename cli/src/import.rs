//! `trireme import`: copies the objects of a Kubernetes cluster into this one. `trireme-import` decides what is copied.

mod datastore;
mod discovery;
mod execute;
mod leftovers;
mod plan;
mod results;
mod source;
mod start;
mod step;
mod target;

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use trireme_import::{Filter, Pattern};

use crate::connect::{ClusterFlags, Connection};
use crate::output::Format;
use crate::rest::RestClient;
use results::{Outcome, Results};
use source::Source;
use step::Policy;
use target::Target;

/// Enough for a page of the largest objects.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

#[derive(Args, Debug)]
pub struct Options {
    /// Read the source cluster from this etcd snapshot or k3s `state.db`, which can be a zip or gzip file
    #[arg(
        long,
        value_name = "FILE",
        required_unless_present_any = ["kubeconfig", "start"],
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
    /// Leave out the objects that match `KIND`, `KIND/NAME` or `KIND/NAMESPACE/NAME`, in which `*` matches any text
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    exclude: Vec<Pattern>,
    /// Take the matching objects even if they are excluded, or skipped by default
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    include: Vec<Pattern>,
    #[command(flatten)]
    policy: Policy,
    /// Start the workloads that earlier imports have put on hold
    #[arg(long, conflicts_with_all = ["etcd_snapshot", "encryption_config", "kubeconfig", "context"])]
    start: bool,
    /// List what would be imported, skipped or rejected, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Output format; JSON has one object per line
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

pub async fn run(options: Options) -> Result<()> {
    let connection = connect_to_target(&options).await?;
    let mut target = Target::connect(rest_client(&connection)).await?;
    let mut results = Results::new(options.output);
    let filter = Filter {
        include: options.include.clone(),
        exclude: options.exclude.clone(),
    };

    let summary = if options.start {
        start::start(&mut target, &filter, options.dry_run, &mut results).await?;
        results.start_summary()
    } else {
        let source = read_source(&options, &connection, &mut results).await?;
        results.add(
            Outcome::Skipped,
            "Event",
            "events describe the source's past, and expire",
        );
        let source_names = source.objects.iter().map(results::describe).collect();
        let items = plan::select(source, &filter, &mut results)?;
        let steps = plan::plan(&mut target, &options.policy, items).await?;
        leftovers::report_public_bindings(&mut target, &source_names, &filter, &mut results)
            .await?;
        if leftovers::is_repeated(&mut target, &steps).await? {
            let mut client = rest_client(&connection);
            leftovers::report(&mut client, &source_names, &filter, &mut results).await?;
        }
        import(&options, &mut target, steps, &mut results).await?;
        results.summary()
    };

    let mode = if options.dry_run {
        " (dry run: nothing was changed)"
    } else {
        ""
    };
    eprintln!("{summary}{mode}");
    if !options.start && !options.dry_run {
        eprintln!(
            "Imported workloads are on hold. Stop them in the source, and then run `trireme import --start`."
        );
    }

    let rejected = results.count(Outcome::Rejected);
    ensure!(
        rejected == 0,
        "{rejected} object(s) were rejected; fix the causes and run the command again"
    );
    Ok(())
}

async fn import(
    options: &Options,
    target: &mut Target<'_>,
    steps: Vec<step::Step>,
    results: &mut Results,
) -> Result<()> {
    if options.dry_run {
        for step in &steps {
            execute::report(step, results);
        }
        return Ok(());
    }

    execute::execute(target, &options.policy, steps, results)
        .await
        .context("the import was interrupted; run the same command again to continue")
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

/// Returns the objects of the snapshot or of the running source cluster.
async fn read_source(
    options: &Options,
    target: &Connection,
    results: &mut Results,
) -> Result<Source> {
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
