//! `trireme check`: verifies that a machine, or a running cluster, meets the requirements.

mod cluster;
pub mod host;
mod pod_network;

use anyhow::{Result, ensure};
use clap::Args;
use tokio_util::sync::CancellationToken;

use crate::connect::ClusterFlags;
use crate::output::Format;

#[derive(Args, Debug)]
pub struct Options {
    /// Check a running cluster instead of this machine. This briefly runs a pod on each node
    #[arg(long = "cluster")]
    checks_cluster: bool,
    #[command(flatten)]
    host: host::HostFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// The results of the checks. A check returns what it found, or an error that names the fix.
#[derive(Default)]
struct Report {
    rows: Vec<Vec<String>>,
    failures: usize,
}

impl Report {
    fn add(&mut self, name: &str, severity: &str, result: Result<String>) {
        let (verdict, detail) = result.map_or_else(
            |error| (severity, format!("{error:#}")),
            |found| ("ok", found),
        );
        self.rows
            .push(vec![name.to_owned(), verdict.to_owned(), detail]);
    }

    fn require(&mut self, name: &str, result: Result<String>) {
        self.failures += usize::from(result.is_err());
        self.add(name, "failed", result);
    }

    fn advise(&mut self, name: &str, result: Result<String>) {
        self.add(name, "warning", result);
    }
}

pub async fn run(options: Options, interrupted: CancellationToken) -> Result<()> {
    let mut report = Report::default();
    let flags = &options.cluster;
    match options.checks_cluster || flags.kubeconfig.is_some() || flags.context.is_some() {
        true => cluster::check(&flags.connect()?, &mut report, &interrupted).await?,
        false => host::check(&options.host, flags.data.as_deref(), &mut report).await,
    }
    print!(
        "{}",
        options
            .output
            .rows(&["CHECK", "RESULT", "DETAIL"], &report.rows)
    );
    ensure!(
        report.failures == 0,
        "{} of {} checks failed",
        report.failures,
        report.rows.len()
    );
    Ok(())
}
