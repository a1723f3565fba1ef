//! `trireme explain`: why something is as it is.

mod cluster;
mod manifests;
mod nodes;
mod pod;
mod route;
mod what_if;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};

use crate::connect::ClusterFlags;
use crate::output::Format;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Options {
    #[command(flatten)]
    place: ClusterFlags,
    /// Why a pod is where it is, or why it waits
    #[arg(
        value_name = "pod/NAME",
        required_unless_present = "what_if",
        conflicts_with = "what_if"
    )]
    subject: Option<String>,
    /// The pod's namespace, or that of manifests that name none [default: the context's]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Where the pods of these manifests would go, without making any; - is standard input
    #[arg(long, value_name = "FILE")]
    what_if: Option<PathBuf>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Walk through what a request of a workload would meet, and name the objects that decide it
    Route(route::Route),
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.place.connect()?;
    let namespace = &connection.namespace(options.namespace.as_deref());
    let output = options.output;
    if let Some(Command::Route(route)) = options.command {
        return route::run(&connection, route).await;
    }
    if let Some(file) = &options.what_if {
        // What is wrong with the file is said before anybody is asked.
        let manifests = manifests::read(file, namespace)?;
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
