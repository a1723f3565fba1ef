//! `trireme explain`: explains scheduling and mesh routing decisions.

pub mod cluster;
mod manifests;
mod nodes;
mod pod;
mod route;
mod what_if;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use trireme_client::manifests::Traversal;
use trireme_simulation_flags::DirectoryFlags;

use crate::connect::ClusterFlags;
use crate::output::Format;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Pod to explain: why it was scheduled to its node, or why it is pending
    #[arg(
        value_name = "pod/NAME",
        required_unless_present = "what_if",
        conflicts_with = "what_if"
    )]
    subject: Option<String>,
    /// Namespace of the pod, or of manifests that specify none [default: the context's namespace]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Show where the pods in these manifests would be scheduled, without creating them; `-` means standard input
    #[arg(long, value_name = "FILE")]
    what_if: Option<PathBuf>,
    #[command(flatten)]
    directories: DirectoryFlags,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Trace a workload's request through the mesh and show the objects that determine each step
    Route(route::Route),
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.cluster.connect()?;
    let namespace = &connection.namespace(options.namespace.as_deref());
    let output = options.output;
    if let Some(Command::Route(route)) = options.command {
        return route::run(&connection, route).await;
    }
    if let Some(file) = &options.what_if {
        // Report errors in the file before contacting the cluster.
        let traversal = Traversal::from_flag(options.directories.recursive.or(Some(false)));
        let manifests = manifests::read(file, traversal, namespace)?;
        return what_if::run(&connection.client()?, manifests, namespace, output).await;
    }
    let subject = options.subject.unwrap_or_default();
    let name = subject
        .split_once('/')
        .filter(|(kind, name)| ["pod", "pods", "po"].contains(kind) && !name.is_empty())
        .map(|(_, name)| name)
        .with_context(|| format!("invalid argument {subject:?}: expected pod/NAME or `route`"))?;
    pod::run(&connection.client()?, namespace, name, output).await
}
