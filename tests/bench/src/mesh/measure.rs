//! Mesh measurements: proxy memory, configuration propagation latency, and server CPU per change.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tokio::task::JoinSet;

use super::TIMEOUT;
use super::objects::{Objects, Slice};
use super::pods::Member;
use super::traffic::Caller;
use crate::control_plane::ControlPlane;
use crate::process;

/// Interval at which each proxy is polled for a change, and so the largest measurement error. With faster polling, 100
/// proxies would spend more CPU on responses than on the change.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Pause between changes, so that servers and proxies are idle for each one.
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
    pub async fn of(member: &mut Member) -> anyhow::Result<Memory> {
        for caller in &mut member.callers {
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
            resident_bytes: member.process.resident_bytes()?,
            proportional_bytes: member.process.proportional_bytes()?,
        })
    }
}

/// Route propagation latencies, from just before the write until a request through the proxy sees the change.
pub struct RouteChanges {
    /// Sorted latencies for every proxy and change.
    pub each: Vec<Duration>,
    /// Sorted latencies of the slowest proxy for each change.
    pub last: Vec<Duration>,
    /// Sorted times until the write was acknowledged.
    pub write: Vec<Duration>,
    /// CPU time per change of all servers. The next fields cover all proxies (including poll responses) and the polling
    /// client.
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
            percentile(&self.each, 50),
            percentile(&self.each, 99),
            percentile(&self.each, 100),
            percentile(&self.write, 50),
            percentile(&self.write, 99),
            percentile(&self.last, 50),
            self.last.len(),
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

/// Changes the route `count` times, each time polling every proxy until it applies the change.
pub async fn route_changes(
    plane: &ControlPlane,
    objects: &mut Objects,
    members: &mut [Member],
    count: u64,
) -> anyhow::Result<RouteChanges> {
    let mut results = RouteChanges {
        each: Vec::new(),
        last: Vec::new(),
        write: Vec::new(),
        servers_cpu: Duration::ZERO,
        proxies_cpu: Duration::ZERO,
        polling_cpu: Duration::ZERO,
    };
    let mut spent = CpuTimes::default();
    // The first change is an uncounted warm-up that flushes earlier work.
    for number in 0..=count {
        if number == 1 {
            spent = CpuTimes::of(plane, members)?;
        }
        let generation = objects.next_generation();
        let begin = Instant::now();
        objects.change_route(generation).await?;
        let written = begin.elapsed();
        // Polling starts after the write returns, so no latency is reported as lower than the write's.
        let mut polls = JoinSet::new();
        let callers: Vec<Caller> = members
            .iter_mut()
            .map(|member| member.callers.remove(0))
            .collect();
        let spread = POLL_INTERVAL / u32::try_from(callers.len().max(1))?;
        for (at, caller) in callers.into_iter().enumerate() {
            let first = begin + written + spread * u32::try_from(at)?;
            polls.spawn(poll_until_applied(at, caller, generation, begin, first));
        }
        let mut times = Vec::new();
        while let Some(done) = polls.join_next().await {
            let (at, caller, time) = done??;
            members[at].callers.insert(0, caller);
            times.push(time);
        }
        if number > 0 {
            results.write.push(written);
            results.last.extend(times.iter().max());
            results.each.append(&mut times);
        }
        tokio::time::sleep(CHANGE_PAUSE).await;
    }
    let changes = u32::try_from(count.max(1))?;
    let now = CpuTimes::of(plane, members)?;
    results.servers_cpu = (now.servers - spent.servers) / changes;
    results.proxies_cpu = (now.proxies - spent.proxies) / changes;
    results.polling_cpu = (now.ours - spent.ours) / changes;
    for times in [&mut results.each, &mut results.last, &mut results.write] {
        times.sort();
    }
    Ok(results)
}

/// Cumulative CPU times.
#[derive(Default)]
struct CpuTimes {
    servers: Duration,
    proxies: Duration,
    ours: Duration,
}

impl CpuTimes {
    fn of(plane: &ControlPlane, members: &[Member]) -> anyhow::Result<CpuTimes> {
        let proxies = members.iter().map(|member| member.process.cpu_nanos());
        Ok(CpuTimes {
            servers: Duration::from_nanos(plane.cpu_nanos()?),
            proxies: Duration::from_nanos(proxies.sum::<anyhow::Result<u64>>()?),
            ours: Duration::from_nanos(process::own_cpu_nanos()?),
        })
    }
}

async fn poll_until_applied(
    at: usize,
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
            return Ok((at, caller, time));
        }
        if time > TIMEOUT {
            bail!(
                "timed out: proxy {at} still serves generation {:?}",
                response.generation
            );
        }
        next = (next + POLL_INTERVAL).max(Instant::now());
    }
}

/// Total server CPU time for one endpoint change, excluding idle usage.
pub struct EndpointCost {
    pub services: usize,
    /// Cost for a Service that every proxy's workload calls.
    pub called_us: f64,
    /// Cost for a Service that only the one unscoped proxy receives.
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
    pub async fn of(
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
            let (begin, spent) = (Instant::now(), plane.cpu_nanos()?);
            let mut ticks = tokio::time::interval(ENDPOINT_PAUSE);
            for _ in 0..changes {
                ticks.tick().await;
                objects.change_endpoint(slice).await?;
            }
            // Wait for the last change to be pushed.
            tokio::time::sleep(ENDPOINT_PAUSE * 8).await;
            #[allow(clippy::cast_precision_loss)]
            let spent = (plane.cpu_nanos()? - spent) as f64;
            let rest = idle_nanos * begin.elapsed().as_secs_f64();
            *to = (spent - rest) / 1e3 / f64::from(changes);
        }
        Ok(cost)
    }
}
