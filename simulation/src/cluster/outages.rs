//! The power losses and partitions that are in effect in the simulated cluster. They may overlap.

use std::collections::BTreeMap;

/// The reason for an outage, which also identifies it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The scenario's fault with this number.
    Fault(usize),
    /// A controller workload has taken this node away.
    Workload(&'static str),
    /// The check that the proxies keep serving without the servers.
    ServerCheck,
}

/// The effect of an outage on its hosts.
#[derive(Clone, Copy, PartialEq)]
pub enum Effect {
    /// The hosts stop, and lose their unsynced writes.
    PowerLoss,
    /// The hosts keep running, but are cut off from all others.
    Partition,
}

#[derive(Clone, PartialEq)]
struct Outage {
    effect: Effect,
    hosts: Vec<String>,
}

/// A set of outages.
#[derive(Clone, Default, PartialEq)]
pub struct Outages {
    by_cause: BTreeMap<Cause, Outage>,
}

impl Outages {
    /// Starts an outage. It replaces any outage with the same cause.
    pub fn start(&mut self, cause: Cause, effect: Effect, hosts: Vec<String>) {
        self.by_cause.insert(cause, Outage { effect, hosts });
    }

    /// Ends the outage with this cause, if there is one.
    pub fn end(&mut self, cause: Cause) {
        self.by_cause.remove(&cause);
    }

    /// Returns true if an outage that no controller workload has caused is in effect.
    pub fn has_injected_fault(&self) -> bool {
        self.by_cause
            .keys()
            .any(|cause| !matches!(cause, Cause::Workload(_)))
    }

    /// Returns true if a host has no power.
    pub fn is_powered_off(&self, host: &str) -> bool {
        self.affects(host, Effect::PowerLoss)
    }

    /// Returns true if the link between two hosts is cut.
    pub fn separates(&self, host: &str, other: &str) -> bool {
        self.affects(host, Effect::Partition) || self.affects(other, Effect::Partition)
    }

    fn affects(&self, host: &str, effect: Effect) -> bool {
        self.by_cause.values().any(|outage| {
            outage.effect == effect && outage.hosts.iter().any(|affected| affected == host)
        })
    }
}
