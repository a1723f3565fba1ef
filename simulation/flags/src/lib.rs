//! The flags of `trireme simulate` and `trireme chaos run`.
//!
//! The simulator's binary runs these commands. The `trireme` binary shares their flags for its help, completions and
//! manual pages, without depending on the simulator. Its own commands that read manifests use [`DirectoryFlags`].

#![forbid(unsafe_code)]

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};

#[derive(Args, Debug)]
pub struct Simulate {
    /// Manifest file or directory, kustomization directory or Helm chart; `-` means standard input. Can be repeated
    #[arg(long, short, value_name = "PATH", required_unless_present_any = ["kustomize", "kubeconfig", "context", "measure"], conflicts_with_all = ["kubeconfig", "context"])]
    pub filename: Vec<PathBuf>,
    /// Kustomization directory, which kustomize or kubectl builds
    #[arg(long, short, value_name = "DIR", conflicts_with_all = ["kubeconfig", "context", "all_namespaces"])]
    pub kustomize: Option<PathBuf>,
    /// Values file for the Helm charts. Can be repeated
    #[arg(long, value_name = "FILE", requires = "filename")]
    pub values: Vec<PathBuf>,
    /// Select a directory's files as kubectl does: with subdirectories for `-R`, and without for `--recursive=false`
    #[arg(long, short = 'R', value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub recursive: Option<bool>,
    /// Read all namespaces of the live cluster, except those of the system
    #[arg(long, short = 'A', conflicts_with = "filename")]
    pub all_namespaces: bool,
    /// Scenario file [default: lose each node, each zone and the leader, roll out each workload, and drain all nodes]
    #[arg(long, value_name = "FILE")]
    pub scenario: Option<PathBuf>,
    /// Cluster whose timing is simulated [default: that of the scenario or the live cluster, or else trireme]
    #[arg(long, value_enum)]
    pub profile: Option<Profile>,
    /// Lowest severity of the findings that make the command exit with 1
    #[arg(long, value_enum, value_name = "SEVERITY", default_value_t = Severity::Note)]
    pub fail_on: Severity,
    /// Also fail if the verdict depends on something that was skipped or assumed
    #[arg(long)]
    pub strict: bool,
    /// Fail only for the findings that this file does not list
    #[arg(long, value_name = "FILE")]
    pub baseline: Option<PathBuf>,
    /// Write this run's findings to the baseline file, instead of failing for them
    #[arg(long, requires = "baseline", conflicts_with = "only_faults")]
    pub update_baseline: bool,
    /// Run one copy of each workload's pod on the live cluster, and write what it does to this file, as a scenario
    #[arg(long, value_name = "FILE", conflicts_with_all = ["filename", "kustomize", "all_namespaces", "scenario", "baseline", "report", "junit", "sarif"])]
    pub measure: Option<PathBuf>,
    /// Replay this seed only
    #[arg(long, conflicts_with = "seeds")]
    pub seed: Option<u64>,
    /// Inject only the faults with these numbers, as printed for a shrunk seed
    #[arg(long, requires = "seed", value_name = "N,...", value_delimiter = ',', num_args = 0..=1)]
    pub only_faults: Option<Vec<usize>>,
    #[command(flatten)]
    pub common: Common,
}

// kubectl's flags for directories of manifests. Clap would show a doc comment as the description of the command.
#[derive(Args, Debug)]
pub struct DirectoryFlags {
    /// Select a directory's files as kubectl does: with subdirectories for `-R`, and without for `--recursive=false`
    #[arg(long, short = 'R', value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub recursive: Option<bool>,
    /// Always rejected, with the command to run instead
    #[arg(long, short, hide = true, value_name = "DIR", value_parser = reject_kustomization)]
    pub kustomize: Option<String>,
}

fn reject_kustomization(directory: &str) -> Result<String, String> {
    Err(format!(
        "kustomizations are not built; pipe the output of `kubectl kustomize {directory}` to this command, with - as \
         the file name"
    ))
}

#[derive(Args, Debug)]
pub struct Run {
    /// Scenario file
    #[arg(long, value_name = "FILE")]
    pub scenario: PathBuf,
    #[command(flatten)]
    pub common: Common,
}

#[derive(Args, Debug, Default)]
pub struct Common {
    /// Kubeconfig of the live cluster to read
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context of the live cluster to read
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Namespace of the application [default: that of the manifests or the context]
    #[arg(long, short)]
    pub namespace: Option<String>,
    /// Number of seeds to simulate
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = value_parser!(u64).range(1..=100_000))]
    pub seeds: u64,
    /// Write an HTML report to this file
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Write a JUnit XML report to this file
    #[arg(long, value_name = "FILE")]
    pub junit: Option<PathBuf>,
    /// Write the findings and assumptions to this file, as SARIF
    #[arg(long, value_name = "FILE")]
    pub sarif: Option<PathBuf>,
    /// Print every finding, verdict and assumption, instead of grouping them
    #[arg(long)]
    pub verbose: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Text)]
    pub output: Output,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum Output {
    #[default]
    Text,
    Json,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Profile {
    Trireme,
    Kubernetes,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Severity {
    Error,
    Warning,
    Note,
}
