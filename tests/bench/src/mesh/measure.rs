//! Mesh measurements: proxy memory, configuration propagation latency, and server CPU per change.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tokio::task::JoinSet;

use super::TIMEOUT;
use super::objects::{Objects, Slice};
use super::pods::SidecarProxy;
use super::traffic::Caller;
use crate::control_plane::ControlPlane;
use crate::process;

/// Interval at which each proxy is polled to see whether it has applied a change. The interval is also the largest
/// measurement error. With faster polling, 100 proxies would spend more CPU on answering polls than on applying the
/// change.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Pause between route changes, so that the servers and proxies are idle when each change starts.
const CHANGE_PAUSE: Duration = Duration::from_millis(50);
/// Pause between endpoint changes, long enough that they are pushed separately.
const ENDPOINT_PAUSE: Duration = Duration::from_millis(25);
/// Number of requests to each Service before memory is read.
const CALLS: usize = 200;

/// Memory usage of one proxy.
pub struct Memory {
    pub resident_bytes: u64,
    pub proportional_bytes: u64,
}

impl Memory {
    /// Calls every Service that the workload uses, then reads the proxy's memory usage.
    pub async fn measure(sidecar: &mut SidecarProxy) -> anyhow::Result<Memory> {
        for caller in &mut sidecar.callers {
            for _ in 0..CALLS {
                let response = caller.call().await?;
                ensure!(
                    response.status == 200,
                    "unexpected status {}",
                    response.status
                );
            }
        }
        Ok(Memory {
            resident_bytes: sidecar.process.resident_bytes()?,
            proportional_bytes: sidecar.process.proportional_bytes()?,
        })
    }
}

/// Route propagation latencies, from just before the write until a request through the proxy sees the change.
pub struct RouteChanges {
    /// The time that each route change took to reach each proxy, in ascending order.
    pub latencies: Vec<Duration>,
    /// For each route change, the time until the slowest proxy had applied it. The values are in ascending order.
    pub slowest_latencies: Vec<Duration>,
    /// For each route change, the time until the API server acknowledged the write. The values are in ascending order.
    pub write_latencies: Vec<Duration>,
    /// CPU time per route change. `servers_cpu` is the sum over all servers. `proxies_cpu` is the sum over all proxies,
    /// including the time spent answering polls. `polling_cpu` is the time used by the polling client.
    pub servers_cpu: Duration,
    pub proxies_cpu: Duration,
    pub polling_cpu: Duration,
}

impl fmt::Display for RouteChanges {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "route propagation: p50 {:.1?}, p99 {:.1?}, max {:.1?} (write: p50 {:.1?}, p99 {:.1?}; slowest proxy: \
             p50 {:.1?}; {} changes; CPU: servers {:.1?}, proxies {:.1?}, polling {:.1?})",
            percentile(&self.latencies, 50),
            percentile(&self.latencies, 99),
            percentile(&self.latencies, 100),
            percentile(&self.write_latencies, 50),
            percentile(&self.write_latencies, 99),
            percentile(&self.slowest_latencies, 50),
            self.slowest_latencies.len(),
            self.servers_cpu,
            self.proxies_cpu,
            self.polling_cpu,
        )
    }
}

/// Returns the nearest-rank percentile of sorted values. `percent` ranges from 0 to 100.
pub fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}

/// Changes the benchmark's VirtualService `count` times. After each change, polls every proxy until the proxy has
/// applied the change, and measures the latency.
pub async fn route_changes(
    plane: &ControlPlane,
    objects: &mut Objects,
    sidecars: &mut [SidecarProxy],
    count: u64,
) -> anyhow::Result<RouteChanges> {
    let mut results = RouteChanges {
        latencies: Vec::new(),
        slowest_latencies: Vec::new(),
        write_latencies: Vec::new(),
        servers_cpu: Duration::ZERO,
        proxies_cpu: Duration::ZERO,
        polling_cpu: Duration::ZERO,
    };
    let mut spent = CpuTimes::default();

    // The first route change is a warm-up and is not counted. Once the proxies have applied that change, the servers
    // and proxies have also finished all earlier work.
    for number in 0..=count {
        if number == 1 {
            spent = CpuTimes::read(plane, sidecars)?;
        }
        let generation = objects.next_generation();
        let begin = Instant::now();
        objects.change_route(generation).await?;

        let written = begin.elapsed();
        // Polling starts only after the write returns, so a reported propagation latency is never lower than the
        // latency of the write.
        let mut polls = JoinSet::new();
        let callers: Vec<Caller> = sidecars
            .iter_mut()
            .map(|sidecar| sidecar.callers.remove(0))
            .collect();
        let spread = POLL_INTERVAL / u32::try_from(callers.len().max(1))?;
        for (index, caller) in callers.into_iter().enumerate() {
            let first = begin + written + spread * u32::try_from(index)?;
            polls.spawn(poll_until_applied(index, caller, generation, begin, first));
        }

        let mut times = Vec::new();
        while let Some(done) = polls.join_next().await {
            let (index, caller, time) = done??;
            sidecars[index].callers.insert(0, caller);
            times.push(time);
        }

        if number > 0 {
            results.write_latencies.push(written);
            results.slowest_latencies.extend(times.iter().max());
            results.latencies.append(&mut times);
        }
        tokio::time::sleep(CHANGE_PAUSE).await;
    }

    let changes = u32::try_from(count.max(1))?;
    let now = CpuTimes::read(plane, sidecars)?;
    results.servers_cpu = (now.servers - spent.servers) / changes;
    results.proxies_cpu = (now.proxies - spent.proxies) / changes;
    results.polling_cpu = (now.benchmark - spent.benchmark) / changes;
    for times in [
        &mut results.latencies,
        &mut results.slowest_latencies,
        &mut results.write_latencies,
    ] {
        times.sort();
    }
    Ok(results)
}

/// The CPU time used so far by the servers, the proxies and the benchmark process.
#[derive(Default)]
struct CpuTimes {
    servers: Duration,
    proxies: Duration,
    benchmark: Duration,
}

impl CpuTimes {
    fn read(plane: &ControlPlane, sidecars: &[SidecarProxy]) -> anyhow::Result<CpuTimes> {
        let proxies = sidecars.iter().map(|sidecar| sidecar.process.cpu_nanos());
        Ok(CpuTimes {
            servers: Duration::from_nanos(plane.cpu_nanos()?),
            proxies: Duration::from_nanos(proxies.sum::<anyhow::Result<u64>>()?),
            benchmark: Duration::from_nanos(process::own_cpu_nanos()?),
        })
    }
}

async fn poll_until_applied(
    index: usize,
    mut caller: Caller,
    generation: u64,
    begin: Instant,
    first: Instant,
) -> anyhow::Result<(usize, Caller, Duration)> {
    let mut next = first;
    loop {
        tokio::time::sleep_until(next.into()).await;
        let response = caller
            .call()
            .await
            .context("failed to send a request through the proxy")?;
        let time = begin.elapsed();
        ensure!(
            response.status == 200,
            "unexpected status {}",
            response.status
        );
        if response.generation == Some(generation) {
            return Ok((index, caller, time));
        }
        if time > TIMEOUT {
            bail!(
                "timed out: proxy {index} still serves generation {:?}",
                response.generation
            );
        }
        next = (next + POLL_INTERVAL).max(Instant::now());
    }
}

/// Total server CPU time for one endpoint change, excluding idle usage.
pub struct EndpointCost {
    pub services: usize,
    /// Server CPU time, in microseconds, for an endpoint change of a Service that every proxy's workload calls.
    pub called_us: f64,
    /// Server CPU time, in microseconds, for an endpoint change of a Service that no workload calls. Only one proxy
    /// receives this change: the proxy whose configuration no Sidecar resource restricts.
    pub uncalled_us: f64,
    /// Idle CPU usage, as a fraction of a core.
    pub idle: f64,
}

impl fmt::Display for EndpointCost {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "at {} services, an endpoint change costs the servers {:.0} us when pushed to all proxies and {:.0} us \
             when pushed to one; idle usage is {:.1} % of a core",
            self.services,
            self.called_us,
            self.uncalled_us,
            self.idle * 100.0
        )
    }
}

impl EndpointCost {
    pub async fn measure(
        plane: &ControlPlane,
        objects: &mut Objects,
        changes: u32,
        idle_nanos: f64,
    ) -> anyhow::Result<EndpointCost> {
        let mut cost = EndpointCost {
            services: objects.count(),
            called_us: 0.0,
            uncalled_us: 0.0,
            idle: idle_nanos / 1e9,
        };
        for (slice, to) in [
            (Slice::Called, &mut cost.called_us),
            (Slice::Uncalled, &mut cost.uncalled_us),
        ] {
            let begin = Instant::now();
            let spent = plane.cpu_nanos()?;
            let mut ticks = tokio::time::interval(ENDPOINT_PAUSE);
            for _ in 0..changes {
                ticks.tick().await;
                objects.change_endpoint(slice).await?;
            }
            // Wait for the last change to be pushed.
            tokio::time::sleep(ENDPOINT_PAUSE * 8).await;
            #[allow(clippy::cast_precision_loss)]
            let spent = (plane.cpu_nanos()? - spent) as f64;
            let idle_cpu = idle_nanos * begin.elapsed().as_secs_f64();
            *to = (spent - idle_cpu) / 1e3 / f64::from(changes);
        }
        Ok(cost)
    }
}
