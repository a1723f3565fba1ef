//! Host selection within one host list: round robin, least request or random, with weights and slow start.

use std::sync::Arc;

use rand_core::Rng;

use super::edf::Edf;
use super::slow_start;
use crate::config::{LbPolicy, LeastRequest, SlowStart};
use crate::time::Nanos;
use crate::upstream::Host;

/// A list of upstream hosts from which the load balancer picks one, together with its position in the plain or weighted
/// round robin.
#[derive(Clone, Debug, Default)]
pub(super) struct Source {
    pub hosts: Vec<Arc<Host>>,
    /// The weighted schedule. Only set if the weights differ or a host is in slow start.
    edf: Option<Edf>,
    rotation: u64,
}

/// A new weighted round-robin schedule skips a random number of selections, so that it starts at a random position.
/// This is the upper bound for that number. It is larger than any weighted round-robin cycle, and small enough that the
/// schedule's floating-point deadlines stay exact.
pub(super) const MAX_INITIAL_PICKS: u64 = 1 << 20;

impl Source {
    /// Creates the host selection state for the list `hosts`. Its round robin starts at position `rotation`.
    pub fn new(hosts: Vec<Arc<Host>>, policy: &LbPolicy, rotation: u64, now: Nanos) -> Source {
        let mut source = Source {
            edf: None,
            rotation,
            hosts,
        };
        let slow = slow_start(policy);
        let scheduled = matches!(
            policy,
            LbPolicy::RoundRobin { .. } | LbPolicy::LeastRequest(_)
        );
        if scheduled && source.hosts.len() > 1 && source.needs_schedule(slow, now) {
            let weights: Vec<f64> = source
                .hosts
                .iter()
                .map(|host| weight(host, policy, slow, now))
                .collect();
            let edf = Edf::with_picks(&weights, rotation % MAX_INITIAL_PICKS);
            source.edf = Some(edf);
        }
        source
    }

    fn needs_schedule(&self, slow: Option<&SlowStart>, now: Nanos) -> bool {
        let first = self.hosts[0].weight();
        self.hosts.iter().any(|host| {
            host.weight() != first || slow.is_some_and(|slow| now.since(host.created) < slow.window)
        })
    }

    /// Returns the current round-robin position, so that round robin can continue from it when the host list is
    /// rebuilt.
    pub fn rotation(&self) -> u64 {
        self.rotation
    }

    /// Selects the next host.
    pub fn choose(
        &mut self,
        policy: &LbPolicy,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> Option<&Arc<Host>> {
        if self.hosts.len() <= 1 {
            return self.hosts.first();
        }
        if let Some(edf) = &mut self.edf {
            let hosts = &self.hosts;
            let slow = slow_start(policy);
            let index = edf.next(|index| weight(&hosts[index as usize], policy, slow, now))?;
            return self.hosts.get(index as usize);
        }
        match policy {
            LbPolicy::LeastRequest(least) => self.least_request(least, rng),
            LbPolicy::Random => self.random_host(rng),
            _ => {
                let at = self.rotation % self.hosts.len() as u64;
                self.rotation = self.rotation.wrapping_add(1);
                self.hosts.get(usize::try_from(at).unwrap_or(0))
            }
        }
    }

    fn random_host(&self, rng: &mut dyn Rng) -> Option<&Arc<Host>> {
        let at = rng.next_u64() % self.hosts.len() as u64;
        self.hosts.get(usize::try_from(at).unwrap_or(0))
    }

    /// Returns the host with the fewest active requests among `choice_count` random picks (with replacement). The first
    /// pick wins ties.
    fn least_request(&self, least: &LeastRequest, rng: &mut dyn Rng) -> Option<&Arc<Host>> {
        if least.full_scan {
            let fewest = self.hosts.iter().map(|host| host.active()).min()?;
            let ties = self
                .hosts
                .iter()
                .filter(|host| host.active() == fewest)
                .count() as u64;
            let at = usize::try_from(rng.next_u64() % ties.max(1)).unwrap_or(0);
            return self
                .hosts
                .iter()
                .filter(|host| host.active() == fewest)
                .nth(at)
                .or_else(|| self.hosts.first());
        }
        let mut best = self.random_host(rng)?;
        for _ in 1..least.choice_count.max(1) {
            let other = self.random_host(rng)?;
            if other.active() < best.active() {
                best = other;
            }
        }
        Some(best)
    }
}

/// Returns a host's effective load balancing weight. With the least request policy, the weight decreases as the host's
/// active requests increase. The weight is also reduced while the host is in slow start.
#[allow(clippy::cast_precision_loss)]
fn weight(host: &Host, policy: &LbPolicy, slow: Option<&SlowStart>, now: Nanos) -> f64 {
    let base_weight = f64::from(host.weight());
    let base_weight = match policy {
        LbPolicy::LeastRequest(least) => {
            let busy = host.active().saturating_add(1) as f64;
            // Avoid `powf` for the common bias values 1 and 0, because a `powf` call costs more than the rest of host
            // selection.
            if least.active_request_bias == 1.0 {
                base_weight / busy
            } else if least.active_request_bias == 0.0 {
                base_weight
            } else {
                base_weight / busy.powf(least.active_request_bias)
            }
        }
        _ => base_weight,
    };
    match slow {
        Some(slow) if host.is_healthy() => {
            base_weight * slow_start_factor(slow, now.since(host.created))
        }
        _ => base_weight,
    }
}

/// Returns the fraction of its full weight that a host of the given age gets during slow start.
fn slow_start_factor(slow: &SlowStart, age: std::time::Duration) -> f64 {
    if age >= slow.window {
        return 1.0;
    }
    // Like Envoy, measure both durations in whole milliseconds, with a minimum of 1 ms.
    let age = age.as_millis().max(1);
    let window = slow.window.as_millis().max(1);
    #[allow(clippy::cast_precision_loss)]
    let time = age as f64 / window as f64;
    let factor = if slow.aggression == 1.0 || time == 1.0 {
        time
    } else {
        time.powf(1.0 / slow.aggression)
    };
    factor.max(slow.min_weight_percent / 100.0)
}
