//! Priority load distribution and panic mode, computed from host health. The arithmetic matches Envoy's, including its
//! integer truncation.

use crate::config::CommonLb;
use crate::planted;
use crate::upstream::{HostSet, PriorityHosts};

/// The percentage of traffic that each priority receives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PriorityLoads {
    /// Percentage for the healthy hosts of each priority.
    pub healthy: Vec<u32>,
    /// Percentage for the degraded hosts of each priority.
    pub degraded: Vec<u32>,
}

impl PriorityLoads {
    /// Uses the value `random` to pick a priority level in proportion to the levels' traffic percentages. The returned
    /// flag is true if the pick is the level's degraded hosts instead of its healthy ones.
    #[must_use]
    pub fn choose(&self, random: u64) -> Option<(usize, bool)> {
        let part = random % 100 + 1;
        let mut sum = 0u64;
        for (loads, degraded) in [(&self.healthy, false), (&self.degraded, true)] {
            for (priority, load) in loads.iter().enumerate() {
                sum += u64::from(*load);
                if part <= sum {
                    return Some((priority, degraded));
                }
            }
        }
        None
    }

    /// Returns the priority whose healthy hosts receive all traffic, or `None` if the traffic is split.
    #[must_use]
    pub fn sole_priority(&self) -> Option<usize> {
        self.healthy.iter().position(|load| *load == 100)
    }
}

/// A snapshot of an upstream cluster's priority levels: how available each level is, and what percentage of traffic it
/// receives.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PriorityHealth {
    /// For each priority level, the percentage of its hosts that are healthy, multiplied by the overprovisioning factor
    /// and capped at 100. With `weighted_priority_health`, hosts count by their weight.
    pub health: Vec<u32>,
    /// For each priority level, the percentage of its hosts that are degraded, multiplied by the overprovisioning
    /// factor and capped at 100. With `weighted_priority_health`, hosts count by their weight.
    pub degraded: Vec<u32>,
    /// The percentage of traffic that each priority level receives, derived from `health` and `degraded`.
    pub loads: PriorityLoads,
    /// For each priority, true if the priority is in panic mode. In panic mode, a priority uses all of its hosts
    /// because too few of them are healthy.
    pub panic: Vec<bool>,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    healthy: u64,
    degraded: u64,
    total: u64,
}

fn count(priority: &PriorityHosts, by_weight: bool) -> Counts {
    let mut counts = Counts::default();
    for host in &priority.hosts {
        let weight = if by_weight {
            u64::from(host.weight())
        } else {
            1
        };
        counts.total += weight;
        if host.is_healthy() {
            counts.healthy += weight;
        } else if host.is_degraded() {
            counts.degraded += weight;
        }
    }
    counts
}

impl PriorityHealth {
    /// Computes the snapshot from the current health of `members`.
    #[must_use]
    pub fn new(members: &HostSet, common: &CommonLb) -> PriorityHealth {
        let factor = u64::from(members.overprovisioning_factor);
        let availability = |part: u64, total: u64| -> u32 {
            let percent = (factor * part).checked_div(total).unwrap_or(0);
            u32::try_from(percent.min(100)).unwrap_or(100)
        };
        let mut snapshot = PriorityHealth::default();
        for priority in &members.priorities {
            let counts = count(priority, members.weighted_priority_health);
            snapshot
                .health
                .push(availability(counts.healthy, counts.total));
            snapshot
                .degraded
                .push(availability(counts.degraded, counts.total));
        }
        let total = total_availability(&snapshot.health, &snapshot.degraded);
        snapshot.loads = loads(&snapshot.health, &snapshot.degraded, total);
        let threshold = common.panic_threshold.percent.clamp(0.0, 100.0).trunc();
        snapshot.panic = vec![false; members.priorities.len()];
        if threshold > 0.0 && total == 0 {
            snapshot.total_panic(members);
        } else if total != 100 {
            // Check for panic mode only if the combined availability of all priorities is below 100%.
            for (priority, panics) in members.priorities.iter().zip(&mut snapshot.panic) {
                *panics = is_panicking(priority, threshold);
            }
        }
        snapshot
    }

    /// Handles the case in which no host is available: every priority uses all its hosts and receives load in
    /// proportion to its host count.
    fn total_panic(&mut self, members: &HostSet) {
        self.panic.fill(true);
        let hosts: u64 = members.len() as u64;
        self.loads.degraded = vec![0; members.priorities.len()];
        self.loads.healthy = vec![0; members.priorities.len()];
        if hosts == 0 {
            self.loads.healthy[0] = 100;
            return;
        }
        let mut remaining = 100u64;
        let mut first = None;
        for (index, priority) in members.priorities.iter().enumerate() {
            let amount = priority.hosts.len() as u64;
            if amount > 0 {
                first.get_or_insert(index);
            }
            let load = 100 * amount / hosts;
            remaining -= load;
            self.loads.healthy[index] = u32::try_from(load).unwrap_or(100);
        }
        if let Some(first) = first {
            self.loads.healthy[first] += u32::try_from(remaining).unwrap_or(0);
        }
    }

    /// Returns the traffic percentages of the priority levels for a retry that must avoid the levels for which
    /// `excluded` returns true. Returns the regular percentages if no other level has available hosts.
    #[must_use]
    pub fn loads_without(&self, excluded: impl Fn(usize) -> bool) -> PriorityLoads {
        let keep = |values: &[u32]| -> Vec<u32> {
            values
                .iter()
                .enumerate()
                .map(|(index, value)| if excluded(index) { 0 } else { *value })
                .collect()
        };
        let health = keep(&self.health);
        let degraded = keep(&self.degraded);
        let total = total_availability(&health, &degraded);
        if total == 0 {
            return self.loads.clone();
        }
        loads(&health, &degraded, total)
    }
}

#[allow(clippy::cast_precision_loss)]
fn is_panicking(priority: &PriorityHosts, threshold: f64) -> bool {
    let mut counts = count(priority, false);
    if planted::is_enabled(planted::Bug::PanicMiscount) {
        counts.healthy = counts.healthy.saturating_sub(1);
    }
    let percent = |part: u64| {
        if counts.total == 0 {
            0.0
        } else {
            100.0 * part as f64 / counts.total as f64
        }
    };
    percent(counts.healthy) + percent(counts.degraded) < threshold
}

fn total_availability(health: &[u32], degraded: &[u32]) -> u32 {
    health.iter().chain(degraded).sum::<u32>().min(100)
}

fn loads(health: &[u32], degraded: &[u32], total: u32) -> PriorityLoads {
    if total == 0 {
        return PriorityLoads {
            healthy: vec![0; health.len()],
            degraded: vec![0; degraded.len()],
        };
    }

    let mut remaining = 100;
    let mut distribute = |availability: &[u32]| -> Vec<u32> {
        availability
            .iter()
            .map(|amount| {
                let load = (amount * 100 / total).min(remaining);
                remaining -= load;
                load
            })
            .collect()
    };
    let mut healthy = distribute(health);
    let mut degraded_loads = distribute(degraded);

    // Integer division can leave some percentage points unassigned. Give them to the first priority that has available
    // hosts.
    if remaining > 0 {
        if let Some(first) = health.iter().position(|amount| *amount > 0) {
            healthy[first] += remaining;
        } else if let Some(first) = degraded.iter().position(|amount| *amount > 0) {
            degraded_loads[first] += remaining;
        }
    }

    PriorityLoads {
        healthy,
        degraded: degraded_loads,
    }
}
