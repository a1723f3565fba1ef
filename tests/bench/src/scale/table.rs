//! Prints the results of the scale benchmark.

use super::Options;
use super::real_agent::AgentReport;
use super::workload::{Phase, Report};

/// Returns the label and value of each figure of a phase.
#[allow(clippy::cast_precision_loss)]
fn figures(phase: &Phase, pods: u32) -> Vec<(&'static str, f64)> {
    let sum = |values: &[u64]| values.iter().sum::<u64>() as f64;
    let max = |values: &[u64]| values.iter().copied().max().unwrap_or(0) as f64;
    let seconds = phase.wall.as_secs_f64();
    let mut figures = match phase.name {
        "idle" => vec![
            ("CPU (% of a core)", sum(&phase.cpu_nanos) / seconds / 1e7),
            (
                "CPU, busiest process (%)",
                max(&phase.cpu_nanos) / seconds / 1e7,
            ),
        ],
        _ => vec![
            ("wall time (s)", seconds),
            (
                "CPU per pod (ms)",
                sum(&phase.cpu_nanos) / f64::from(pods) / 1e6,
            ),
        ],
    };
    figures.extend([
        ("memory (MB)", sum(&phase.resident_bytes) / 1e6),
        (
            "peak of largest process (MB)",
            max(&phase.peak_resident_bytes) / 1e6,
        ),
        (
            "bystander p99 (ms)",
            phase.bystander_p99.as_secs_f64() * 1e3,
        ),
    ]);
    // This figure is the last, because Kubernetes does not have it.
    if let Some(p99) = phase.propagation_p99 {
        figures.push(("endpoint propagation p99 (ms)", p99.as_secs_f64() * 1e3));
    }
    figures
}

/// Returns the label and value of each figure of the real agent.
#[allow(clippy::cast_precision_loss)]
fn agent_figures(agent: &AgentReport) -> [(&'static str, f64); 4] {
    let megabytes = |bytes: u64| bytes as f64 / 1e6;
    [
        ("wall time (s)", agent.join_time.as_secs_f64()),
        ("memory (MB)", megabytes(agent.resident_bytes)),
        (
            "peak of the agent (MB)",
            megabytes(agent.peak_resident_bytes),
        ),
        ("peak of nft (MB)", megabytes(agent.peak_nft_bytes)),
    ]
}

/// Returns the figures of a phase on one line.
pub fn summary(phase: &Phase, pods: u32) -> String {
    let figures = figures(phase, pods).into_iter();
    let figures: Vec<_> = figures
        .map(|(label, value)| format!("{label} {value:.2}"))
        .collect();
    format!("{} finished: {}", phase.name, figures.join("; "))
}

pub fn print(options: &Options, trireme: &Report, kubernetes: Option<&Report>) {
    let Options {
        nodes,
        pods,
        servers,
        ..
    } = options;
    let title = format!("nodes: {nodes}, pods: {pods}, servers: {servers}");
    match kubernetes {
        Some(_) => println!(
            "{title:<46}{:>10}{:>12}{:>8}",
            "Trireme", "Kubernetes", "ratio"
        ),
        None => println!("{title:<46}{:>10}", "Trireme"),
    }

    for (index, phase) in trireme.phases.iter().enumerate() {
        let baseline = kubernetes.map(|report| figures(&report.phases[index], *pods));
        for (row, (label, value)) in figures(phase, *pods).into_iter().enumerate() {
            print!("{:<16}{label:<30}{value:>10.2}", phase.name);
            match baseline.as_ref().and_then(|figures| figures.get(row)) {
                Some((_, baseline)) => println!("{baseline:>12.2}{:>8.3}", value / baseline),
                None => println!(),
            }
        }
    }

    for (label, value) in trireme.agent.iter().flat_map(agent_figures) {
        println!("{:<16}{label:<30}{value:>10.2}", "agent join");
    }

    for (name, report) in [("Trireme", Some(trireme)), ("Kubernetes", kubernetes)] {
        let Some(report) = report else { continue };
        print!(
            "{name}: {} nodes lost, {} extra pods",
            report.lost_nodes, report.extra_pods
        );
        if let Some(elections) = report.elections {
            print!(", {elections} elections");
        }
        if let Some(gap) = report.scheduling_gap {
            print!(", scheduling resumed within {gap:.1?}");
        }
        println!();
    }
}
