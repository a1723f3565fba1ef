//! Prometheus metrics for the node, pods and containers, under the kubelet's and cAdvisor's metric names.

use super::usage::{ContainerUsage, Interface, PodUsage, UsageSnapshot};
use jiff::Timestamp;
use std::time::UNIX_EPOCH;
use trireme_container::{Cgroup, Stats};
use trireme_identity::Validity;
use trireme_metrics::{Encoder, Labels, MetricType};

/// A Prometheus text response that is being built. All of its samples have the timestamp `at_ms`.
struct Page {
    text: String,
    at_ms: i64,
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().copied().collect()
}

impl Page {
    fn new(at: Timestamp) -> Page {
        Page {
            text: String::new(),
            at_ms: at.as_millisecond(),
        }
    }

    /// Appends the CPU and memory usage of each container.
    fn containers(&mut self, usage: &UsageSnapshot) {
        let cpu = containers(usage)
            .map(|(labels, container)| (labels, seconds(container.stats.cpu_usage_ns)));
        self.family(
            "container_cpu_usage_seconds_total",
            MetricType::Counter,
            CPU,
            cpu,
        );
        let memory = containers(usage)
            .map(|(labels, container)| (labels, container.stats.memory_working_set_bytes as f64));
        self.family(
            "container_memory_working_set_bytes",
            MetricType::Gauge,
            MEMORY,
            memory,
        );
    }

    fn family(
        &mut self,
        name: &str,
        kind: MetricType,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, f64)>,
    ) {
        let mut encoder = Encoder::new(&mut self.text).with_timestamp(self.at_ms);
        let mut family = encoder.family(name, kind, help);
        for (labels, value) in samples {
            family.sample(&labels, value);
        }
    }
}

const CPU: &str = "Cumulative CPU time consumed, in core-seconds.";
const MEMORY: &str = "Current working set, in bytes.";

/// Returns the usage of every container, paired with the metric labels that the kubelet uses: `container`, `namespace`
/// and `pod`.
fn containers(usage: &UsageSnapshot) -> impl Iterator<Item = (Labels, &ContainerUsage)> {
    usage.pods.iter().flat_map(|pod| {
        pod.containers.iter().map(move |container| {
            let labels = labels(&[
                ("container", &container.name),
                ("namespace", &pod.namespace),
                ("pod", &pod.name),
            ]);
            (labels, container)
        })
    })
}

fn seconds(cpu_ns: u64) -> f64 {
    cpu_ns as f64 / 1e9
}

/// Renders the node's own gauges in `/metrics`. Container usage does not belong here: the usual scrape configuration
/// also reads `/metrics/cadvisor`, and would count it twice.
pub(crate) fn agent(node: &str, usage: &UsageSnapshot, certificate: Validity) -> String {
    let mut page = Page::new(usage.at);
    let containers = usage
        .pods
        .iter()
        .map(|pod| pod.containers.len())
        .sum::<usize>();
    for (name, help, labels, value) in [
        (
            "kubelet_node_name",
            "Always 1. The label `node` is the name of the node.",
            labels(&[("node", node)]),
            1,
        ),
        (
            "kubelet_running_pods",
            "Number of running pods.",
            Labels::new(),
            usage.pods.len(),
        ),
        (
            "kubelet_running_containers",
            "Number of containers by state.",
            labels(&[("container_state", "running")]),
            containers,
        ),
    ] {
        page.family(name, MetricType::Gauge, help, [(labels, value as f64)]);
    }

    for (name, help, time) in [
        (
            "trireme_certificate_expiration_timestamp_seconds",
            "Unix time at which the node's certificate expires. The label `certificate` is `node`.",
            certificate.ends,
        ),
        (
            "trireme_certificate_renewal_timestamp_seconds",
            "Unix time at which the node is due to renew its certificate. The label `certificate` is `node`.",
            certificate.renewal_time(),
        ),
    ] {
        let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let sample = (
            labels(&[("certificate", "node")]),
            since_epoch.as_secs() as f64,
        );
        page.family(name, MetricType::Gauge, help, [sample]);
    }

    let expiry = certificate
        .ends
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let remaining = expiry.as_secs() as f64 - usage.at.as_second() as f64;

    // The node uses one certificate in both roles.
    for name in [
        "kubelet_certificate_manager_client_ttl_seconds",
        "kubelet_certificate_manager_server_ttl_seconds",
    ] {
        let help = "Time until the node's certificate expires.";
        page.family(name, MetricType::Gauge, help, [(Labels::new(), remaining)]);
    }
    page.text
}

/// Renders `/metrics/resource`, the resource metrics used for autoscaling.
pub(crate) fn resource(usage: &UsageSnapshot) -> String {
    let mut page = Page::new(usage.at);
    let pods = || {
        usage.pods.iter().map(|pod| {
            let labels = labels(&[("namespace", &pod.namespace), ("pod", &pod.name)]);
            (labels, &pod.stats)
        })
    };
    page.containers(usage);
    page.family(
        "container_start_time_seconds",
        MetricType::Gauge,
        "Start time of the container since the Unix epoch, in seconds.",
        containers(usage)
            .map(|(labels, container)| (labels, container.started.as_millisecond() as f64 / 1e3)),
    );
    if let Some(load) = &usage.node {
        let node = |value: f64| [(Labels::new(), value)];
        let used = node(seconds(load.cpu_ns));
        page.family(
            "node_cpu_usage_seconds_total",
            MetricType::Counter,
            CPU,
            used,
        );
        let used = node(load.memory_working_set_bytes as f64);
        page.family(
            "node_memory_working_set_bytes",
            MetricType::Gauge,
            MEMORY,
            used,
        );
    }

    page.family(
        "pod_cpu_usage_seconds_total",
        MetricType::Counter,
        CPU,
        pods().map(|(labels, stats)| (labels, seconds(stats.cpu_usage_ns))),
    );
    page.family(
        "pod_memory_working_set_bytes",
        MetricType::Gauge,
        MEMORY,
        pods().map(|(labels, stats)| (labels, stats.memory_working_set_bytes as f64)),
    );

    // `scrape_error` is the kubelet's deprecated name for `resource_scrape_error`.
    for name in ["resource_scrape_error", "scrape_error"] {
        let help = "1 if there was an error while getting container metrics, 0 otherwise.";
        let value = f64::from(u8::from(usage.incomplete));
        page.family(name, MetricType::Gauge, help, [(Labels::new(), value)]);
    }
    page.text
}

/// Identifies the machine, a pod or a container in `/metrics/cadvisor`. The fields supply the values of cAdvisor's
/// metric labels.
struct Row<'a> {
    container: &'a str,
    id: &'a str,
    image: &'a str,
    name: &'a str,
    pod: Option<&'a PodUsage>,
}

impl Row<'_> {
    /// Returns the cAdvisor metric labels of this cgroup plus the labels in `more`, sorted by name.
    fn labels(&self, more: &[(&str, &str)]) -> Labels {
        let pod_field =
            |field: fn(&PodUsage) -> &String| self.pod.map_or("", |pod| field(pod).as_str());
        let mut pairs = vec![
            ("container", self.container),
            ("id", self.id),
            ("image", self.image),
            ("name", self.name),
            ("namespace", pod_field(|pod| &pod.namespace)),
            ("pod", pod_field(|pod| &pod.name)),
        ];
        pairs.extend(more);
        pairs.sort_unstable();
        labels(&pairs)
    }
}

/// Renders `/metrics/cadvisor`, which monitoring dashboards use. It reports usage for the whole machine, for each pod
/// and for each container.
pub(crate) fn cadvisor(usage: &UsageSnapshot, cores: usize) -> String {
    let mut page = Page::new(usage.at);
    let mut rows: Vec<(Row<'_>, Stats)> = Vec::new();
    let aggregate_row = |id, pod| Row {
        container: "",
        id,
        image: "",
        name: "",
        pod,
    };
    if let Some(load) = &usage.node {
        let stats = Stats {
            cpu_usage_ns: load.cpu_ns,
            memory_usage_bytes: load.memory_usage_bytes,
            memory_working_set_bytes: load.memory_working_set_bytes,
            memory_rss_bytes: load.memory_rss_bytes,
            processes: 0,
        };
        rows.push((aggregate_row("/", None), stats));
        let size = [(Labels::new(), load.memory_total_bytes as f64)];
        page.family(
            "machine_memory_bytes",
            MetricType::Gauge,
            "Amount of memory installed on the machine.",
            size,
        );
    }

    let size = [(Labels::new(), cores as f64)];
    page.family(
        "machine_cpu_cores",
        MetricType::Gauge,
        "Number of logical CPU cores.",
        size,
    );
    for pod in &usage.pods {
        rows.push((aggregate_row(&pod.cgroup, Some(pod)), pod.stats.clone()));
        for container in &pod.containers {
            let row = Row {
                container: &container.name,
                id: &container.cgroup,
                image: &container.image,
                name: &container.id,
                pod: Some(pod),
            };
            rows.push((row, container.stats.clone()));
        }
    }

    page.family(
        "container_cpu_usage_seconds_total",
        MetricType::Counter,
        "Cumulative CPU time consumed, in core-seconds.",
        rows.iter()
            .map(|(row, stats)| (row.labels(&[("cpu", "total")]), seconds(stats.cpu_usage_ns))),
    );
    type Bytes = fn(&Stats) -> u64;

    let memory: [(&str, &str, Bytes); 3] = [
        (
            "container_memory_working_set_bytes",
            "Current working set, in bytes.",
            |stats| stats.memory_working_set_bytes,
        ),
        (
            "container_memory_rss",
            "Size of RSS (anonymous memory), in bytes.",
            |stats| stats.memory_rss_bytes,
        ),
        (
            "container_memory_usage_bytes",
            "Current memory usage including the page cache, in bytes.",
            |stats| stats.memory_usage_bytes,
        ),
    ];
    for (name, help, bytes) in memory {
        let samples = rows
            .iter()
            .map(|(row, stats)| (row.labels(&[]), bytes(stats) as f64));
        page.family(name, MetricType::Gauge, help, samples);
    }

    let cgroups: Vec<_> = rows
        .iter()
        .filter(|(row, _)| row.pod.is_some())
        .map(|(row, _)| (row.labels(&[]), Cgroup::new(row.id).accounting()))
        .collect();
    let mut encoder = Encoder::new(&mut page.text).with_timestamp(page.at_ms);
    super::cgroup_metrics::encode(&cgroups, &mut encoder);

    let pressure_cgroups: Vec<_> = if Cgroup::supports_pressure() {
        rows.iter()
            .map(|(row, _)| (row.labels(&[]), Cgroup::new(row.id)))
            .collect()
    } else {
        Vec::new()
    };
    super::pressure::encode(&pressure_cgroups, &mut encoder);
    type Number = fn(&Interface) -> u64;

    let network: [(&str, Number); 6] = [
        ("container_network_receive_bytes_total", |interface| {
            interface.received.bytes
        }),
        ("container_network_receive_packets_total", |interface| {
            interface.received.packets
        }),
        (
            "container_network_receive_packets_dropped_total",
            |interface| interface.received.dropped,
        ),
        ("container_network_transmit_bytes_total", |interface| {
            interface.sent.bytes
        }),
        ("container_network_transmit_packets_total", |interface| {
            interface.sent.packets
        }),
        (
            "container_network_transmit_packets_dropped_total",
            |interface| interface.sent.dropped,
        ),
    ];
    for (name, number) in network {
        let samples = usage.pods.iter().flat_map(|pod| {
            let row = aggregate_row(&pod.cgroup, Some(pod));
            pod.interfaces.iter().map(move |interface| {
                let labels = row.labels(&[("interface", &interface.name)]);
                (labels, number(interface) as f64)
            })
        });
        page.family(
            name,
            MetricType::Counter,
            "Cumulative network traffic, as seen from inside the pod.",
            samples,
        );
    }
    page.text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured() -> UsageSnapshot {
        let stats = |cpu_usage_ns| Stats {
            cpu_usage_ns,
            memory_usage_bytes: 30,
            memory_working_set_bytes: 20,
            memory_rss_bytes: 10,
            processes: 1,
        };
        let at = Timestamp::from_second(1000).unwrap();
        UsageSnapshot {
            at,
            node: None,
            node_rate: 0,
            incomplete: false,
            pods: vec![PodUsage {
                namespace: "default".to_owned(),
                name: "web".to_owned(),
                uid: "u".to_owned(),
                started: Some(at),
                cgroup: "/t/podu".to_owned(),
                stats: stats(2_500_000_000),
                rate_nano: 0,
                containers: vec![ContainerUsage {
                    name: "main".to_owned(),
                    id: "u_main_0".to_owned(),
                    image: "web:1".to_owned(),
                    started: at,
                    cgroup: "/t/podu/u_main_0".to_owned(),
                    stats: stats(1_500_000_000),
                    rate_nano: 0,
                }],
                interfaces: vec![Interface {
                    name: "eth0".to_owned(),
                    ..Interface::default()
                }],
            }],
        }
    }

    fn has(page: &str, line: &str) {
        assert!(page.lines().any(|found| found == line), "{line} in\n{page}");
    }

    #[test]
    fn agent_page_has_the_certificate_and_no_container_usage() {
        let certificate = Validity {
            begins: UNIX_EPOCH,
            ends: UNIX_EPOCH + std::time::Duration::from_secs(9000),
        };
        let page = agent("n1", &measured(), certificate);
        has(
            &page,
            "trireme_certificate_expiration_timestamp_seconds{certificate=\"node\"} 9000 1000000",
        );
        has(&page, "kubelet_running_pods 1 1000000");
        has(&page, "kubelet_node_name{node=\"n1\"} 1 1000000");
        has(
            &page,
            "kubelet_certificate_manager_client_ttl_seconds 8000 1000000",
        );
        assert!(!page.contains("\ncontainer_"), "{page}");
    }

    #[test]
    fn resource_metrics_use_kubelet_names() {
        let page = resource(&measured());
        let container = "container=\"main\",namespace=\"default\",pod=\"web\"";
        has(
            &page,
            &format!("container_cpu_usage_seconds_total{{{container}}} 1.5 1000000"),
        );
        has(
            &page,
            "pod_memory_working_set_bytes{namespace=\"default\",pod=\"web\"} 20 1000000",
        );
        has(&page, "resource_scrape_error 0 1000000");
    }

    #[test]
    fn cadvisor_metrics_use_cadvisor_labels() {
        let page = cadvisor(&measured(), 2);
        let own = "id=\"/t/podu/u_main_0\",image=\"web:1\",name=\"u_main_0\",namespace=\"default\",pod=\"web\"";
        has(
            &page,
            &format!("container_memory_rss{{container=\"main\",{own}}} 10 1000000"),
        );
        has(
            &page,
            &format!(
                "container_cpu_usage_seconds_total{{container=\"main\",cpu=\"total\",{own}}} 1.5 1000000"
            ),
        );
        let pod = "container=\"\",id=\"/t/podu\",image=\"\",interface=\"eth0\",name=\"\"";
        has(
            &page,
            &format!(
                "container_network_receive_bytes_total{{{pod},namespace=\"default\",pod=\"web\"}} 0 1000000"
            ),
        );
        has(&page, "machine_cpu_cores 2 1000000");
    }
}
