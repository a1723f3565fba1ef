//! The record of a proxy simulation: its trace, and the traffic history for the checkers.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard};

use trireme_check::configuration::Version;
use trireme_check::traffic::{Arrival, Outage, Request, RequestOutcome, Traffic, UpstreamOutage};

use crate::determinism;
use crate::sim::RETRANSMIT_TIMEOUT;

use super::topology::{proxy_name, upstream_name};

/// A shared handle to the trace and traffic history of a proxy simulation. All simulated hosts write through it.
#[derive(Clone, Default)]
pub struct Record(Arc<Mutex<Recorded>>);

#[derive(Default)]
pub struct Recorded {
    /// The record of the control plane servers' activity. It also stores the trace lines and property violations of all
    /// other simulated hosts.
    pub servers: crate::record::Record,
    pub traffic: Traffic,
    /// Every route configuration version that has been written during the simulation.
    pub versions: Vec<Version>,
    /// Maximum transit time of a message without faults.
    pub transit_ms: u64,
    /// Start and end time of the latest injected message delay, by proxy and upstream. The end time is `u64::MAX` while
    /// the delay is active.
    holds: BTreeMap<(u64, usize), (u64, u64)>,
    pub faults: u64,
    /// Number of requests that their clients cancelled.
    pub cancelled: u64,
}

pub fn now_ms() -> u64 {
    determinism::elapsed_ns() / 1_000_000
}

impl Record {
    pub fn lock(&self) -> MutexGuard<'_, Recorded> {
        self.0
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub fn servers(&self) -> crate::record::Record {
        self.lock().servers.clone()
    }

    pub fn note(&self, host: impl Display, message: impl Display) {
        self.lock().note(host, message);
    }

    pub fn fault(&self, message: impl Display) {
        let mut recorded = self.lock();
        recorded.faults += 1;
        recorded.note("fault", message);
    }

    pub fn violation(&self, message: impl Display) {
        self.servers().violation(message);
    }

    pub fn version(&self, version: Version) {
        let mut recorded = self.lock();
        let message = format!("version {} of {}", version.number, version.route);
        recorded.note("objects", message);
        recorded.versions.push(version);
    }

    /// Records the start of a proxy outage. The sampler records the end of the outage when the proxy is ready again.
    pub fn outage(&self, proxy: u64) {
        self.lock().traffic.outages.push(Outage {
            proxy,
            from_ms: now_ms(),
            to_ms: u64::MAX,
        });
    }

    /// Records that an upstream is down, or unreachable from one proxy.
    pub fn upstream_failed(&self, upstream: usize, proxy: Option<u64>) {
        self.lock().traffic.upstream_outages.push(UpstreamOutage {
            host: upstream_name(upstream),
            proxy,
            from_ms: now_ms(),
            to_ms: u64::MAX,
        });
    }

    pub fn upstream_recovered(&self, upstream: usize, proxy: Option<u64>) {
        let host = upstream_name(upstream);
        for it in &mut self.lock().traffic.upstream_outages {
            if it.host == host && it.proxy == proxy && it.to_ms == u64::MAX {
                it.to_ms = now_ms();
            }
        }
    }

    /// Records that messages between a proxy and an upstream are delayed from now on. This replaces any earlier delay
    /// of the link.
    pub fn delayed(&self, proxy: u64, upstream: usize) {
        self.lock()
            .holds
            .insert((proxy, upstream), (now_ms(), u64::MAX));
    }

    pub fn released(&self, proxy: u64, upstream: usize) {
        if let Some((_, until_ms)) = self.lock().holds.get_mut(&(proxy, upstream)) {
            // Extend the delay by one retransmission timeout, because a segment that was lost just before the link was
            // repaired arrives only when it is retransmitted.
            *until_ms = now_ms() + RETRANSMIT_TIMEOUT.as_millis() as u64;
        }
    }

    /// Returns the maximum time that a message may have spent on the link between `proxy` and `upstream` if it arrives
    /// now. This includes any injected delay.
    pub fn transit_ms(&self, proxy: u64, upstream: usize) -> u64 {
        let recorded = self.lock();
        let usual_ms = recorded.transit_ms;
        match recorded.holds.get(&(proxy, upstream)) {
            Some((from_ms, until_ms)) if until_ms.saturating_add(usual_ms) >= now_ms() => {
                now_ms() - from_ms + usual_ms
            }
            _ => usual_ms,
        }
    }

    /// Records a request's arrival at an upstream, and returns its index for later updates.
    pub fn arrived(&self, arrival: Arrival) -> usize {
        let mut recorded = self.lock();
        let line = format!(
            "request {} attempt {} of proxy-{} for {} by version {:?}",
            arrival.request,
            arrival.attempt,
            arrival.proxy,
            arrival.cluster,
            arrival.configuration.unwrap_or_default()
        );
        recorded.note(&arrival.host, line);
        recorded.traffic.arrivals.push(arrival);
        recorded.traffic.arrivals.len() - 1
    }

    pub fn mark_truncated(&self, index: usize) {
        let mut recorded = self.lock();
        if let Some(arrival) = recorded.traffic.arrivals.get_mut(index) {
            arrival.truncated = true;
        }
    }

    pub fn ended(&self, request: Request) {
        let mut recorded = self.lock();
        let message = match &request.outcome {
            RequestOutcome::Responded { status, body } => format!("{status} {body}"),
            other => format!("{other:?}"),
        };
        let line = format!(
            "request {} after {} ms: {message}",
            request.id,
            request.ended_ms - request.began_ms
        );
        recorded.note(
            format_args!("client of {}", proxy_name(request.proxy)),
            line,
        );
        recorded.traffic.requests.push(request);
    }
}

impl Recorded {
    pub fn note(&mut self, host: impl Display, message: impl Display) {
        self.servers.note(&host.to_string(), message);
    }
}
