//! `trireme check`: verifies that a machine, or a running cluster, meets the requirements.

mod cluster;
mod host;
mod pod_network;
mod security;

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
    /// Check a running cluster against the themes of the CIS Kubernetes Benchmark. This changes nothing
    #[arg(long, conflicts_with = "checks_cluster")]
    security: bool,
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
    /// Adds a check whose failure makes the command fail.
    fn require(&mut self, name: &str, result: Result<String>) {
        match result {
            Ok(finding) => self.add_row(name, "ok", finding),
            Err(error) => {
                self.failures += 1;
                self.add_row(name, "failed", format!("{error:#}"));
            }
        }
    }

    /// Adds a check whose failure is only a warning.
    fn advise(&mut self, name: &str, result: Result<String>) {
        match result {
            Ok(finding) => self.add_row(name, "ok", finding),
            Err(error) => self.add_row(name, "warning", format!("{error:#}")),
        }
    }

    fn add_row(&mut self, name: &str, verdict: &str, detail: String) {
        self.rows
            .push(vec![name.to_owned(), verdict.to_owned(), detail]);
    }
}

pub async fn run(options: Options, interrupted: CancellationToken) -> Result<()> {
    let mut report = Report::default();
    let flags = &options.cluster;
    let selects_cluster = flags.kubeconfig.is_some() || flags.context.is_some();
    if options.security {
        security::check(&flags.connect()?, &mut report).await?;
    } else if options.checks_cluster || selects_cluster {
        cluster::check(&flags.connect()?, &mut report, &interrupted).await?;
    } else {
        host::check(&options.host, flags.data.as_deref(), &mut report).await;
    }

    let columns = ["CHECK", "RESULT", "DETAIL"];
    print!("{}", options.output.rows(&columns, &report.rows));
    ensure!(
        report.failures == 0,
        "{} of {} checks failed",
        report.failures,
        report.rows.len()
    );
    Ok(())
}
