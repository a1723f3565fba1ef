//! Table and JSON output of the mesh benchmark.

use std::time::Duration;

use serde_json::{Value, json};

use super::measure::{EndpointCost, Memory, RouteChanges, percentile};
use super::renewal::{self, Renewals};

const MIB: f64 = 1024.0 * 1024.0;
/// Memory limit for a proxy whose workload calls five Services.
const MEMORY_LIMIT_BYTES: u64 = 12_000_000;
/// Limit for the p99 of route propagation latency.
const CHANGE_LIMIT: Duration = Duration::from_millis(100);

pub struct Report {
    pub services: usize,
    pub proxies: usize,
    pub servers: usize,
    /// Memory usage of two proxies. A Sidecar resource restricts the first to five Services. The second receives the
    /// full configuration.
    pub memory: Vec<Memory>,
    /// Largest RSS of any proxy after all changes.
    pub memory_after_bytes: u64,
    /// Route propagation results while a Sidecar resource restricts each proxy to five Services.
    pub scoped: RouteChanges,
    /// Route propagation results without a Sidecar resource, when every proxy receives the full configuration.
    pub unscoped: RouteChanges,
    pub costs: Vec<EndpointCost>,
    /// Number of requests that reached the upstream.
    pub served: u64,
}

#[allow(clippy::cast_precision_loss)]
fn mib(bytes: u64) -> f64 {
    bytes as f64 / MIB
}

fn verdict_label(it: bool) -> &'static str {
    if it { "ok" } else { "EXCEEDED" }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

pub fn print(report: Option<&Report>, renewals: &renewal::Report, as_json: bool) {
    if as_json {
        let to_json = |it: &Renewals| {
            json!({
                "workloads": it.workloads,
                "servers_cpu_s_for_1000": it.servers.as_secs_f64(),
                "clients_cpu_s_for_1000": it.clients.as_secs_f64(),
            })
        };
        let mut all = report.map_or_else(|| json!({}), values);
        all["renewals"] =
            json!({"five": to_json(&renewals.scoped), "all": to_json(&renewals.unscoped)});
        println!("{all:#}");
        return;
    }
    if let Some(report) = report {
        print_configuration(report);
    }
    print_renewals(renewals);
}

fn print_renewals(report: &renewal::Report) {
    println!(
        "\n{:<43} workloads  CPU s of servers  of clients  limit",
        format!("1,000 certificates renewed, {} services", report.services)
    );
    for (name, renewals) in [
        ("scoped to 5 services (Sidecar)", &report.scoped),
        ("unscoped", &report.unscoped),
    ] {
        let verdict = verdict_label(renewals.check().is_ok());
        let limit = format!("servers {} s: {verdict}", renewal::LIMIT.as_secs());
        println!(
            "{name:<43} {:>9} {:>17.2} {:>11.2}  {limit}",
            renewals.workloads,
            renewals.servers.as_secs_f64(),
            renewals.clients.as_secs_f64(),
        );
    }
}

fn print_configuration(report: &Report) {
    println!(
        "{} services with 10 endpoints each, {} servers (processes, fsync), {} proxies (processes in pod network \
         namespaces, xDS over TLS), sharing {} cores; {} requests served",
        report.services,
        report.servers,
        report.proxies,
        std::thread::available_parallelism().map_or(0, usize::from),
        report.served,
    );
    println!("\nproxy memory                                RSS MiB  PSS MiB  limit");

    let names = [
        "scoped to 5 services (Sidecar), calls 5",
        "unscoped, calls 5",
    ];
    for (index, memory) in report.memory.iter().enumerate() {
        let limit = if index == 0 {
            format!(
                "12 MB: {}",
                verdict_label(memory.resident_bytes <= MEMORY_LIMIT_BYTES)
            )
        } else {
            "-".into()
        };
        println!(
            "{:<42} {:>8.1} {:>8.1}  {limit}",
            names[index.min(1)],
            mib(memory.resident_bytes),
            mib(memory.proportional_bytes),
        );
    }

    println!(
        "{:<42} {:>8.1}        -  -",
        "scoped, maximum after all changes",
        mib(report.memory_after_bytes)
    );
    println!(
        "\nVirtualService write → seen by a request    p50 ms   p99 ms   max ms  write ms  last proxy ms  CPU ms \
         of servers  of proxies   of polls  changes  limit"
    );
    for (name, changes, limited) in [
        (
            "proxies scoped to 5 services (Sidecar)",
            &report.scoped,
            true,
        ),
        ("unscoped proxies", &report.unscoped, false),
    ] {
        let p99 = percentile(&changes.latencies, 99);
        let limit = if limited {
            format!("p99 100 ms: {}", verdict_label(p99 <= CHANGE_LIMIT))
        } else {
            "-".into()
        };
        println!(
            "{name:<43} {:>6.1} {:>8.1} {:>8.1} {:>9.1} {:>14.1} {:>18.1} {:>11.1} {:>10.1} {:>8}  {limit}",
            milliseconds(percentile(&changes.latencies, 50)),
            milliseconds(p99),
            milliseconds(percentile(&changes.latencies, 100)),
            milliseconds(percentile(&changes.write_latencies, 50)),
            milliseconds(percentile(&changes.slowest_latencies, 50)),
            milliseconds(changes.servers_cpu),
            milliseconds(changes.proxies_cpu),
            milliseconds(changes.polling_cpu),
            changes.slowest_latencies.len(),
        );
    }

    println!(
        "\nendpoint change, CPU of all servers          pushed to all (us)  ratio pushed to one (us)  ratio     \
         idle %"
    );
    for cost in &report.costs {
        let first = &report.costs[0];
        println!(
            "{:<43} {:>19.0} {:>6.2} {:>18.0} {:>6.2} {:>10.1}",
            format!("{} services", cost.services),
            cost.called_us,
            cost.called_us / first.called_us,
            cost.uncalled_us,
            cost.uncalled_us / first.uncalled_us,
            cost.idle * 100.0,
        );
    }
}

fn values(report: &Report) -> Value {
    let memory: Vec<Value> = report
        .memory
        .iter()
        .map(|memory| json!({"rss_bytes": memory.resident_bytes, "pss_bytes": memory.proportional_bytes}))
        .collect();
    let changes = |changes: &RouteChanges| {
        json!({
            "p50_ms": milliseconds(percentile(&changes.latencies, 50)),
            "p99_ms": milliseconds(percentile(&changes.latencies, 99)),
            "max_ms": milliseconds(percentile(&changes.latencies, 100)),
            "write_p50_ms": milliseconds(percentile(&changes.write_latencies, 50)),
            "last_proxy_p50_ms": milliseconds(percentile(&changes.slowest_latencies, 50)),
            "servers_cpu_ms": milliseconds(changes.servers_cpu),
            "proxies_cpu_ms": milliseconds(changes.proxies_cpu),
            "asking_cpu_ms": milliseconds(changes.polling_cpu),
            "changes": changes.slowest_latencies.len(),
        })
    };

    let costs: Vec<Value> = report
        .costs
        .iter()
        .map(|cost| {
            json!({
                "services": cost.services,
                "all_proxies_told_us": cost.called_us,
                "one_proxy_told_us": cost.uncalled_us,
                "idle_cores": cost.idle,
            })
        })
        .collect();
    json!({
        "services": report.services,
        "servers": report.servers,
        "proxies": report.proxies,
        "memory": {"five": memory.first(), "all": memory.get(1), "after_changes_rss_bytes": report.memory_after_bytes},
        "route_change": {"five": changes(&report.scoped), "all": changes(&report.unscoped)},
        "endpoint_change": costs,
        "requests_served": report.served,
    })
}
