//! Checker for outlier detection: a failing host is ejected and returns on time, and no other host is ejected.
//!
//! The checker replays the requests of one cluster through a model of Envoy's outlier detector. After every request and
//! every periodic outlier check (sweep), the proxy must have ejected exactly the hosts that the model has, for the same
//! reasons. The model leaves the proxy a choice only where Envoy does: within the jitter of an ejection time, and among
//! outliers that compete for the last slot under `max_ejection_percent`.
//!
//! The history must be sequential: no request overlaps another request or a sweep. The cluster must use round robin
//! load balancing without panic mode. [`crate::traffic`] checks weaker properties of concurrent histories.

use std::collections::{BTreeMap, BTreeSet};

/// Maximum time by which a sweep may run late because of timer granularity.
pub const MAX_SWEEP_DELAY_MS: u64 = 3;
/// Number of full round robin rounds within which a host that is not ejected must receive a request.
const MAX_SKIPPED_ROUNDS: usize = 2;
/// Success rates, in percent, that differ by less than this value are equal up to floating-point rounding.
const RATE_TOLERANCE: f64 = 1e-6;

/// One of Envoy's reasons for ejecting a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    Consecutive5xx,
    ConsecutiveGatewayFailure,
    ConsecutiveLocalOriginFailure,
    SuccessRate,
    LocalOriginSuccessRate,
    FailurePercentage,
    LocalOriginFailurePercentage,
}

impl Reason {
    pub const ALL: [Reason; 7] = [
        Reason::Consecutive5xx,
        Reason::ConsecutiveGatewayFailure,
        Reason::ConsecutiveLocalOriginFailure,
        Reason::SuccessRate,
        Reason::LocalOriginSuccessRate,
        Reason::FailurePercentage,
        Reason::LocalOriginFailurePercentage,
    ];

    /// Returns the reason's name in Envoy's statistics, where it follows `ejections_enforced_`.
    pub fn name(self) -> &'static str {
        match self {
            Reason::Consecutive5xx => "consecutive_5xx",
            Reason::ConsecutiveGatewayFailure => "consecutive_gateway_failure",
            Reason::ConsecutiveLocalOriginFailure => "consecutive_local_origin_failure",
            Reason::SuccessRate => "success_rate",
            Reason::LocalOriginSuccessRate => "local_origin_success_rate",
            Reason::FailurePercentage => "failure_percentage",
            Reason::LocalOriginFailurePercentage => "local_origin_failure_percentage",
        }
    }
}

/// The amount of traffic that success rate or failure percentage detection needs in one interval.
#[derive(Clone, Copy, Debug)]
pub struct MinimumTraffic {
    /// Number of hosts that must each have received `requests` requests.
    pub hosts: u32,
    pub requests: u32,
}

/// The outlier detection settings of a cluster. The fields correspond to those of Envoy's `OutlierDetection`.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Number of hosts in the cluster.
    pub hosts: usize,
    /// The reasons whose enforcement percentage is 100. It is 0 for all other reasons.
    pub enforced: BTreeSet<Reason>,
    pub split_local_origin_errors: bool,
    pub consecutive_5xx: u32,
    pub consecutive_gateway_failure: u32,
    pub consecutive_local_origin_failure: u32,
    pub success_rate_traffic: MinimumTraffic,
    /// Number of standard deviations, in thousandths, by which an outlier's success rate is below the mean.
    pub success_rate_stdev_factor: u32,
    pub failure_percentage_traffic: MinimumTraffic,
    pub failure_percentage_threshold: u32,
    pub interval_ms: u64,
    pub base_ejection_ms: u64,
    pub max_ejection_ms: u64,
    pub max_jitter_ms: u64,
    pub max_ejection_percent: u32,
    pub always_eject_one_host: bool,
}

/// How an upstream host handled a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostResult {
    Status(u16),
    /// The host refused the connection.
    Refused,
    /// The host received the request and then reset the connection or stream.
    Reset,
    /// The host received the request and did not respond before the route timeout.
    TimedOut,
}

/// An event that can change which hosts are ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Request { host: usize, result: HostResult },
    Sweep,
}

/// An event, and the state of the proxy after it. Times count from the creation of the cluster.
#[derive(Clone, Debug)]
pub struct Step {
    pub event: Event,
    /// The time at which the request was sent or the sweep was due.
    pub from_ms: u64,
    /// The time at which the state of the proxy was read.
    pub to_ms: u64,
    pub ejected: BTreeSet<usize>,
    /// The proxy's count of all ejections so far, by reason. Reasons without an ejection are omitted.
    pub ejections: BTreeMap<Reason, u64>,
}

/// A difference between the behaviour of a proxy and Envoy's rules for outlier detection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("failing host {host} was not ejected for {} at {at_ms} ms", reason.name())]
    NotEjected {
        host: usize,
        reason: Reason,
        at_ms: u64,
    },
    #[error("host {host} was ejected without cause at {at_ms} ms")]
    EjectedWithoutCause { host: usize, at_ms: u64 },
    #[error("host {host} returned early at {at_ms} ms, before the first sweep after {due_ms} ms")]
    ReturnedEarly {
        host: usize,
        at_ms: u64,
        due_ms: u64,
    },
    #[error("host {host} is overdue at {at_ms} ms: its ejection expired by {due_ms} ms")]
    Overdue {
        host: usize,
        at_ms: u64,
        due_ms: u64,
    },
    #[error("ejected host {host} received a request at {at_ms} ms")]
    RequestToEjectedHost { host: usize, at_ms: u64 },
    #[error("host {host} is not ejected, but load balancing skips it at {at_ms} ms")]
    Skipped { host: usize, at_ms: u64 },
    #[error("the ejection counters name the wrong reasons at {at_ms} ms")]
    WrongReason { at_ms: u64 },
    #[error("the sweep after the one at {previous_ms} ms is not one interval later")]
    SweepOffSchedule { previous_ms: u64 },
}

/// An ejection in the model. It expires at an unknown time from `earliest_ms` to `latest_ms`.
#[derive(Clone, Copy)]
struct Ejection {
    reason: Reason,
    earliest_ms: u64,
    latest_ms: u64,
}

/// The results of one host since the last sweep.
#[derive(Clone, Copy, Default)]
struct Tally {
    total: u32,
    failures: u32,
}

impl Tally {
    fn add(&mut self, failed: bool) {
        self.total += 1;
        self.failures += u32::from(failed);
    }

    fn success_percent(self) -> f64 {
        f64::from(self.total - self.failures) * 100.0 / f64::from(self.total)
    }
}

#[derive(Clone, Default)]
struct Host {
    ejection: Option<Ejection>,
    /// The factor by which the base ejection time was multiplied, less one for each sweep that found the host healthy.
    multiplier: u64,
    consecutive_failures: BTreeMap<Reason, u32>,
    external: Tally,
    local: Tally,
    /// Number of requests that went to other hosts since this host's last request or the last ejection or return.
    skipped: usize,
}

struct Model<'a> {
    settings: &'a Settings,
    hosts: Vec<Host>,
    last_sweep_ms: u64,
    ejections: BTreeMap<Reason, u64>,
    returns: BTreeMap<Reason, u64>,
}

/// Checks the history of one cluster, and returns the first violation. If there is none, returns the number of hosts
/// that were ejected and later returned, by reason, so that the caller can require that a reason was exercised.
pub fn check(settings: &Settings, steps: &[Step]) -> Result<BTreeMap<Reason, u64>, Violation> {
    let mut model = Model {
        settings,
        hosts: vec![Host::default(); settings.hosts],
        last_sweep_ms: 0,
        ejections: BTreeMap::new(),
        returns: BTreeMap::new(),
    };
    for step in steps {
        let ejected_before = model.ejected();
        match step.event {
            Event::Request { host, result } => model.request(host, result, step)?,
            Event::Sweep => model.sweep(step)?,
        }
        model.compare(step)?;
        if step.ejected != ejected_before {
            // The load balancer may restart its round at any host when the set of ejected hosts changes.
            model.hosts.iter_mut().for_each(|host| host.skipped = 0);
        }
    }
    Ok(model.returns)
}

impl Model<'_> {
    fn ejected(&self) -> BTreeSet<usize> {
        let hosts = 0..self.hosts.len();
        hosts
            .filter(|host| self.hosts[*host].ejection.is_some())
            .collect()
    }

    /// Compares the proxy's state after `step` with the model's.
    fn compare(&self, step: &Step) -> Result<(), Violation> {
        let at_ms = step.to_ms;
        for (host, state) in self.hosts.iter().enumerate() {
            match (state.ejection, step.ejected.contains(&host)) {
                (None, true) => return Err(Violation::EjectedWithoutCause { host, at_ms }),
                (Some(ejection), false) => {
                    let due_ms = ejection.earliest_ms;
                    return Err(Violation::ReturnedEarly {
                        host,
                        at_ms,
                        due_ms,
                    });
                }
                _ => {}
            }
        }
        if step.ejections != self.ejections {
            return Err(Violation::WrongReason { at_ms });
        }
        Ok(())
    }

    fn request(&mut self, host: usize, result: HostResult, step: &Step) -> Result<(), Violation> {
        self.check_load_balancing(host, step.from_ms)?;
        let split = self.settings.split_local_origin_errors;
        if split && result != HostResult::Refused {
            // Envoy counts an established connection as a local origin success, even if the request fails later.
            self.local_result(host, false, step)?;
        }
        match result {
            HostResult::Status(status) => self.external_result(host, status, step),
            _ if split => self.local_result(host, true, step),
            HostResult::Refused | HostResult::Reset => self.external_result(host, 503, step),
            HostResult::TimedOut => self.external_result(host, 504, step),
        }
    }

    /// Checks that load balancing uses all hosts that are not ejected, and only those.
    fn check_load_balancing(&mut self, chosen: usize, at_ms: u64) -> Result<(), Violation> {
        let max_skipped = MAX_SKIPPED_ROUNDS * self.hosts.len();
        for (host, state) in self.hosts.iter_mut().enumerate() {
            match (host == chosen, state.ejection.is_some()) {
                (true, true) => return Err(Violation::RequestToEjectedHost { host, at_ms }),
                (false, false) => state.skipped += 1,
                _ => state.skipped = 0,
            }
            if state.skipped > max_skipped {
                return Err(Violation::Skipped { host, at_ms });
            }
        }
        Ok(())
    }

    fn external_result(&mut self, host: usize, status: u16, step: &Step) -> Result<(), Violation> {
        let failed = status >= 500;
        let gateway_failed = matches!(status, 502..=504);
        self.hosts[host].external.add(failed);
        let reason = Reason::ConsecutiveGatewayFailure;
        let threshold = self.settings.consecutive_gateway_failure;
        self.count_consecutive(host, reason, threshold, gateway_failed, step)?;
        let threshold = self.settings.consecutive_5xx;
        self.count_consecutive(host, Reason::Consecutive5xx, threshold, failed, step)
    }

    fn local_result(&mut self, host: usize, failed: bool, step: &Step) -> Result<(), Violation> {
        self.hosts[host].local.add(failed);
        let reason = Reason::ConsecutiveLocalOriginFailure;
        let threshold = self.settings.consecutive_local_origin_failure;
        self.count_consecutive(host, reason, threshold, failed, step)
    }

    fn count_consecutive(
        &mut self,
        host: usize,
        reason: Reason,
        threshold: u32,
        failed: bool,
        step: &Step,
    ) -> Result<(), Violation> {
        let failures = &mut self.hosts[host].consecutive_failures;
        let count = failures.entry(reason).or_default();
        *count = if failed { *count + 1 } else { 0 };
        if !failed || *count != threshold {
            return Ok(());
        }
        *count = 0;
        self.eject(host, reason, step)
    }

    /// Ejects an outlier in the model if the settings allow it, and then requires that the proxy has ejected it too.
    fn eject(&mut self, host: usize, reason: Reason, step: &Step) -> Result<(), Violation> {
        let settings = self.settings;
        let ejected = self.ejected();
        let within_limit = 100 * (ejected.len() + 1)
            <= settings.max_ejection_percent as usize * settings.hosts
            || (settings.always_eject_one_host && ejected.is_empty());
        if !within_limit || !settings.enforced.contains(&reason) || ejected.contains(&host) {
            return Ok(());
        }

        if !step.ejected.contains(&host) {
            let at_ms = step.to_ms;
            return Err(Violation::NotEjected {
                host,
                reason,
                at_ms,
            });
        }

        let base_ms = settings.base_ejection_ms;
        let max_ms = settings.max_ejection_ms;
        let state = &mut self.hosts[host];
        if state.multiplier * base_ms < max_ms + base_ms {
            state.multiplier += 1;
        }

        let duration_ms = (state.multiplier * base_ms).min(max_ms);
        state.ejection = Some(Ejection {
            reason,
            earliest_ms: step.from_ms + duration_ms,
            latest_ms: step.to_ms + duration_ms + settings.max_jitter_ms,
        });
        *self.ejections.entry(reason).or_default() += 1;
        Ok(())
    }

    fn sweep(&mut self, step: &Step) -> Result<(), Violation> {
        let previous_ms = std::mem::replace(&mut self.last_sweep_ms, step.from_ms);
        let due_ms = previous_ms + self.settings.interval_ms;
        if !(due_ms..=due_ms + MAX_SWEEP_DELAY_MS).contains(&step.from_ms) {
            return Err(Violation::SweepOffSchedule { previous_ms });
        }
        let ejected_before = self.ejected();
        for host in &ejected_before {
            self.return_if_expired(*host, step)?;
        }
        let reasons = [Reason::SuccessRate, Reason::FailurePercentage];
        self.eject_outliers(|host| host.external, reasons, step)?;
        let reasons = [
            Reason::LocalOriginSuccessRate,
            Reason::LocalOriginFailurePercentage,
        ];
        self.eject_outliers(|host| host.local, reasons, step)?;
        for (host, state) in self.hosts.iter_mut().enumerate() {
            (state.external, state.local) = Default::default();
            if state.ejection.is_none() && !ejected_before.contains(&host) {
                state.multiplier = state.multiplier.saturating_sub(1);
            }
        }
        Ok(())
    }

    /// Ends a host's ejection in the model if the proxy has ended it on time. An ejection is assumed to last longer
    /// than one interval, so that a sweep cannot return a host and eject it again.
    fn return_if_expired(&mut self, host: usize, step: &Step) -> Result<(), Violation> {
        let state = &mut self.hosts[host];
        let Some(ejection) = state.ejection else {
            return Ok(());
        };
        let returned = !step.ejected.contains(&host);
        if !returned && step.from_ms > ejection.latest_ms {
            return Err(Violation::Overdue {
                host,
                at_ms: step.to_ms,
                due_ms: ejection.latest_ms,
            });
        }
        if returned && step.to_ms >= ejection.earliest_ms {
            state.ejection = None;
            state.consecutive_failures.clear();
            *self.returns.entry(ejection.reason).or_default() += 1;
        }
        Ok(())
    }

    /// Ejects hosts by success rate and then by failure percentage, based on the results that `tally` selects.
    fn eject_outliers(
        &mut self,
        tally: fn(&Host) -> Tally,
        [success_rate, failure_percentage]: [Reason; 2],
        step: &Step,
    ) -> Result<(), Violation> {
        let settings = self.settings;
        let by_rate = self.candidates(tally, settings.success_rate_traffic, step);
        let by_percentage = self.candidates(tally, settings.failure_percentage_traffic, step);
        let rates = || by_rate.iter().map(|(_, tally)| tally.success_percent());
        let count = by_rate.len() as f64;
        let mean = rates().sum::<f64>() / count;
        let stdev = (rates().map(|rate| (rate - mean).powi(2)).sum::<f64>() / count).sqrt();
        let threshold = mean - stdev * f64::from(settings.success_rate_stdev_factor) / 1000.0;
        for (host, tally) in &by_rate {
            let margin = threshold - tally.success_percent();
            let is_tie = margin.abs() <= RATE_TOLERANCE && tally.failures > 0;
            let proxy_ejected = step.ejected.contains(host)
                && step.ejections.get(&success_rate) > self.ejections.get(&success_rate);
            if margin > RATE_TOLERANCE || (is_tie && proxy_ejected) {
                self.eject(*host, success_rate, step)?;
            }
        }
        for (host, tally) in by_percentage {
            if 100 * tally.failures >= settings.failure_percentage_threshold * tally.total {
                self.eject(host, failure_percentage, step)?;
            }
        }
        Ok(())
    }

    /// Returns the hosts that are not ejected and had enough requests, or no host if there are too few of them. Envoy
    /// examines hosts in no particular order, so those that the proxy ejected in `step` come first.
    fn candidates(
        &self,
        tally: fn(&Host) -> Tally,
        minimum: MinimumTraffic,
        step: &Step,
    ) -> Vec<(usize, Tally)> {
        let hosts = self.hosts.iter().enumerate();
        let mut candidates: Vec<_> = hosts
            .filter(|(_, state)| state.ejection.is_none())
            .map(|(host, state)| (host, tally(state)))
            .filter(|(_, tally)| tally.total >= minimum.requests.max(1))
            .collect();
        if candidates.len() < minimum.hosts as usize {
            candidates.clear();
        }
        candidates.sort_by_key(|(host, _)| !step.ejected.contains(host));
        candidates
    }
}

#[cfg(test)]
#[path = "ejection_tests.rs"]
mod tests;
