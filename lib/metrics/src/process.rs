//! The metrics that every Kubernetes component exports about its own process.

use crate::MetricType::{Counter, Gauge};
use crate::{Encoder, Labels};

/// `USER_HZ`, the unit of times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Writes the metrics. `read` returns the content of a file in `/proc`.
pub fn encode(encoder: &mut Encoder<'_>, git_version: &str, read: impl Fn(&str) -> Option<String>) {
    let mut numbers = git_version.trim_start_matches('v').split('.');
    let labels = Labels::of("git_version", git_version)
        .with("major", numbers.next().unwrap_or_default())
        .with("minor", numbers.next().unwrap_or_default());
    encoder
        .family(
            "kubernetes_build_info",
            Gauge,
            "Always 1. The labels give the version.",
        )
        .sample(&labels, 1);

    let stat = read("/proc/self/stat").unwrap_or_default();
    // proc(5) numbers the fields from 1. The second is the command, which can contain spaces and parentheses.
    let seconds = |field: usize| {
        let ticks = stat.rsplit_once(')')?.1.split_whitespace().nth(field - 3)?;
        Some(ticks.parse::<f64>().ok()? / TICKS_PER_SECOND)
    };
    let entry = |path: &str, key: &str| -> Option<f64> {
        read(path)?
            .lines()
            .find_map(|line| line.strip_prefix(key))?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    };
    for (name, metric_type, help, value) in [
        (
            "process_cpu_seconds_total",
            Counter,
            "User and system CPU time of the process.",
            [seconds(14), seconds(15)].into_iter().sum(),
        ),
        (
            "process_resident_memory_bytes",
            Gauge,
            "Resident memory of the process.",
            entry("/proc/self/status", "VmRSS:").map(|kib| kib * 1024.0),
        ),
        (
            "process_start_time_seconds",
            Gauge,
            "Unix time at which the process started.",
            [entry("/proc/stat", "btime"), seconds(22)]
                .into_iter()
                .sum(),
        ),
    ] {
        if let Some(value) = value {
            encoder
                .family(name, metric_type, help)
                .sample(&Labels::new(), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_proc_files() {
        let mut text = String::new();
        encode(&mut Encoder::new(&mut text), "v1.36.0", |path| {
            Some(
                match path {
                    "/proc/self/stat" => {
                        "1 (a) b) S 4 5 6 7 8 9 10 11 12 13 150 50 16 17 18 19 20 21 700 23"
                    }
                    _ => "VmRSS:\t 2 kB\nbtime 1000\n",
                }
                .to_owned(),
            )
        });
        for line in [
            "cpu_seconds_total 2\n",
            "memory_bytes 2048\n",
            "start_time_seconds 1007\n",
            "minor=\"36\"",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
