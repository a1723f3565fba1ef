//! The record of a proxy simulation: its trace, and the traffic history for the checkers.

use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard};

use trireme_check::configuration::Version;
use trireme_check::traffic::{Arrival, Outage, Request, RequestOutcome, Traffic, UpstreamOutage};
use trireme_sync::lock;

use crate::determinism;
use crate::outcome::Outcome;
use crate::sim::RETRANSMIT_TIMEOUT;

use super::topology::{proxy_name, upstream_name};

/// A shared handle to the trace and traffic history of a proxy simulation. All simulated hosts write through it.
#[derive(Clone, Default)]
pub struct Record {
    /// The record of the control plane servers' activity. It also stores the trace lines and property violations of all
    /// other simulated hosts.
    pub servers: crate::record::Record,
    inner: Arc<Mutex<Recorded>>,
}

#[derive(Default)]
pub struct Recorded {
    pub traffic: Traffic,
    /// Every route configuration version that has been written during the simulation.
    pub versions: Vec<Version>,
    /// Maximum transit time of a message without faults.
    pub transit_ms: u64,
    /// Number of requests that their clients cancelled.
    pub cancelled: u64,
}

pub fn now_ms() -> u64 {
    determinism::elapsed_ms()
}

impl Record {
    pub fn recorded(&self) -> MutexGuard<'_, Recorded> {
        lock(&self.inner)
    }

    pub fn note(&self, host: impl AsRef<str>, message: impl Display) {
        self.servers.note(host.as_ref(), message);
    }

    pub fn fault(&self, message: impl Display) {
        self.servers.fault(message);
    }

    pub fn violation(&self, message: impl Display) {
        self.servers.violation(message);
    }

    pub fn violations(&self, messages: impl IntoIterator<Item = impl Display>) {
        for message in messages {
            self.violation(message);
        }
    }

    /// Takes the trace and the violations of a finished simulation.
    pub fn outcome(&self, counts: Vec<(&'static str, u64)>) -> Outcome {
        Outcome::new(std::mem::take(&mut *self.servers.recorded()), counts)
    }

    pub fn version(&self, version: Version) {
        let message = format!("version {} of {}", version.number, version.route);
        self.note("objects", message);
        self.recorded().versions.push(version);
    }

    /// Records the start of a proxy outage. The sampler records the end of the outage when the proxy is ready again.
    pub fn outage(&self, proxy: u64) {
        self.recorded().traffic.outages.push(Outage {
            proxy,
            from_ms: now_ms(),
            to_ms: u64::MAX,
        });
    }

    /// Records that an upstream is down, or unreachable from one proxy.
    pub fn upstream_failed(&self, upstream: usize, proxy: Option<u64>) {
        self.recorded()
            .traffic
            .upstream_outages
            .push(UpstreamOutage {
                host: upstream_name(upstream),
                proxy,
                from_ms: now_ms(),
                to_ms: u64::MAX,
            });
    }

    pub fn upstream_recovered(&self, upstream: usize, proxy: Option<u64>) {
        let host = upstream_name(upstream);
        for outage in &mut self.recorded().traffic.upstream_outages {
            if outage.host == host && outage.proxy == proxy && outage.to_ms == u64::MAX {
                outage.to_ms = now_ms();
            }
        }
    }

    /// Returns the maximum time that a message may have spent on the link between `proxy` and `upstream` if it arrives
    /// now. This includes any injected delay.
    pub fn transit_ms(&self, proxy: u64, upstream: usize) -> u64 {
        let recorded = self.recorded();
        let usual_ms = recorded.transit_ms;
        let host = upstream_name(upstream);
        let mut outages = recorded.traffic.upstream_outages.iter();
        let latest = outages.rfind(|outage| outage.host == host && outage.proxy == Some(proxy));
        // A segment that was lost just before the link was repaired arrives only when it is retransmitted.
        let linger_ms = RETRANSMIT_TIMEOUT.as_millis() as u64 + usual_ms;
        match latest {
            Some(outage) if outage.to_ms.saturating_add(linger_ms) >= now_ms() => {
                now_ms() - outage.from_ms + usual_ms
            }
            _ => usual_ms,
        }
    }

    /// Records a request's arrival at an upstream, and returns its index for later updates.
    pub fn arrived(&self, arrival: Arrival) -> usize {
        let mut recorded = self.recorded();
        let line = format!(
            "request {} attempt {} of proxy-{} for {} by version {:?}",
            arrival.request,
            arrival.attempt,
            arrival.proxy,
            arrival.cluster,
            arrival.configuration.unwrap_or_default()
        );
        self.note(&arrival.host, line);
        recorded.traffic.arrivals.push(arrival);
        recorded.traffic.arrivals.len() - 1
    }

    pub fn mark_truncated(&self, index: usize) {
        self.recorded().traffic.arrivals[index].truncated = true;
    }

    pub fn cancelled(&self, proxy: u64, request: u64) {
        self.note(
            client_name(proxy),
            format_args!("request {request} cancelled"),
        );
        self.recorded().cancelled += 1;
    }

    pub fn ended(&self, request: Request) {
        let message = match &request.outcome {
            RequestOutcome::Responded { status, body } => format!("{status} {body}"),
            other => format!("{other:?}"),
        };
        let line = format!(
            "request {} after {} ms: {message}",
            request.id,
            request.ended_ms - request.began_ms
        );
        self.note(client_name(request.proxy), line);
        self.recorded().traffic.requests.push(request);
    }
}

fn client_name(proxy: u64) -> String {
    format!("client of {}", proxy_name(proxy))
}
