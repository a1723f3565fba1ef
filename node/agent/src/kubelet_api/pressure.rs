//! Pressure stall information (PSI, KEP-4205) in the Summary API and in cAdvisor's metrics.

use serde_json::{Value, json};
use trireme_container::{Cgroup, Pressure, StallTime};
use trireme_metrics::MetricType::Counter;
use trireme_metrics::{Encoder, Labels};

/// Each resource's name in the kernel and in both APIs, and its name in help texts.
const RESOURCES: [(&str, &str); 3] = [("cpu", "CPU"), ("memory", "memory"), ("io", "I/O")];

/// Adds a cgroup's pressure to the summary of a node, pod or container.
pub(super) fn add_to_summary(stats: &mut Value, cgroup_path: &str, time: &str) {
    let cgroup = Cgroup::new(cgroup_path);
    for (resource, _) in RESOURCES {
        if let Some(pressure) = cgroup.pressure(resource) {
            stats[resource]["time"] = time.into();
            stats[resource]["psi"] = psi_stats(&pressure);
        }
    }
}

fn psi_stats(pressure: &Pressure) -> Value {
    let data = |time: &StallTime| json!({"total": time.total_us, "avg10": time.avg10, "avg60": time.avg60, "avg300": time.avg300});
    json!({"some": data(&pressure.some), "full": data(&pressure.full)})
}

/// Writes the `container_pressure_*` metrics.
pub(super) fn encode(cgroups: &[(Labels, Cgroup)], encoder: &mut Encoder<'_>) {
    for (resource, description) in RESOURCES {
        let samples: Vec<_> = cgroups
            .iter()
            .filter_map(|(labels, cgroup)| Some((labels, cgroup.pressure(resource)?)))
            .collect();
        encode_resource(resource, description, &samples, encoder);
    }
}

fn encode_resource(
    resource: &str,
    description: &str,
    samples: &[(&Labels, Pressure)],
    encoder: &mut Encoder<'_>,
) {
    let mut write = |state: &str, tasks: &str, total_us: fn(&Pressure) -> u64| {
        let name = format!("container_pressure_{resource}_{state}_seconds_total");
        let help = format!("Time for which {tasks} waited for {description}.");
        let mut family = encoder.family(&name, Counter, &help);
        for (labels, pressure) in samples {
            family.sample(labels, total_us(pressure) as f64 / 1e6);
        }
    };
    write("stalled", "all non-idle tasks", |pressure| {
        pressure.full.total_us
    });
    write("waiting", "at least one task", |pressure| {
        pressure.some.total_us
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pressure() -> Pressure {
        let time = |total_us| StallTime {
            total_us,
            ..StallTime::default()
        };
        Pressure {
            some: time(2_500_000),
            full: time(500_000),
        }
    }

    #[test]
    fn summary_is_in_microseconds() {
        let stats = psi_stats(&pressure());
        assert_eq!(stats["some"]["total"], 2_500_000);
        assert_eq!(stats["full"]["total"], 500_000);
    }

    #[test]
    fn summary_omits_unavailable_pressure() {
        let mut stats = json!({});
        add_to_summary(&mut stats, "/no-such-cgroup", "");
        assert_eq!(stats, json!({}));
    }

    #[test]
    fn metrics_are_in_seconds() {
        let labels = Labels::new().with("id", "/");
        let mut text = String::new();
        encode_resource(
            "io",
            "I/O",
            &[(&labels, pressure())],
            &mut Encoder::new(&mut text),
        );
        for expected in [
            "container_pressure_io_waiting_seconds_total{id=\"/\"} 2.5\n",
            "container_pressure_io_stalled_seconds_total{id=\"/\"} 0.5\n",
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
