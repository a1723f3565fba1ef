//! `trireme mesh`: inspects the mesh's proxies and traffic, and generates bootstrap configuration for other xDS
//! clients.

mod bootstrap;
mod identity;
mod observed;
mod status;
mod tap;
mod top;

use anyhow::Result;
use clap::{Args, Subcommand};

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List connected proxies and the xDS configuration that each has acknowledged
    Status(status::Options),
    /// Show live request rates, success rates and latencies by route
    Top(top::Options),
    /// Stream a workload's requests as they happen
    Tap(tap::Options),
    /// Show a pod's mTLS identity and the certificates of its proxy
    Identity(identity::Options),
    /// Print the xDS bootstrap configuration for a stock Envoy or a proxyless gRPC application
    Bootstrap(bootstrap::Options),
}

pub async fn run(options: Options) -> Result<()> {
    match options.command {
        Command::Status(options) => status::run(options).await,
        Command::Top(options) => top::run(options).await,
        Command::Tap(options) => tap::run(options).await,
        Command::Identity(options) => identity::run(options).await,
        Command::Bootstrap(options) => bootstrap::run(options).await,
    }
}
