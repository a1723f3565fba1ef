//! Load balancing: selects the upstream host for a request as Envoy does, across priority levels, localities and
//! subsets.
//!
//! One input is the upstream cluster's hosts with their health, which comes from the control plane and from outlier
//! detection. The other is per request: its hash, its subset labels and the hosts that earlier attempts used. The
//! algorithms follow Envoy's `load_balancing_policies`, ketama for ring hash, and Google's Maglev paper.
//!
//! A load balancer's state is rebuilt only when the health of its hosts changes. Selecting a host acquires one lock.
//! The ring hash policy also performs a binary search; the other policies need no search.

mod balancer;
mod edf;
mod maglev;
mod priority_load;
mod ring;
mod source;
mod subsets;

use std::net::SocketAddr;
use std::sync::Arc;

pub use balancer::Balancer;
pub use edf::Edf;
pub use maglev::MaglevTable;
pub use priority_load::{PriorityHealth, PriorityLoads};
pub use ring::Ring;
pub use subsets::Subsets;

use crate::config::{LbPolicy, SlowStart};
use crate::upstream::Host;

/// The per-request inputs of host selection, like Envoy's `LoadBalancerContext`.
#[derive(Clone, Copy, Debug, Default)]
pub struct LbContext<'a> {
    /// The request's hash. If it is `None`, hash-based policies use a random value.
    pub hash: Option<u64>,
    /// For subset load balancing, the metadata labels that the selected upstream host must have. They are sorted by
    /// key.
    pub labels: &'a [(Arc<str>, Arc<str>)],
    /// The connection's original destination.
    pub destination: Option<SocketAddr>,
    /// Hosts that earlier attempts of this request used.
    pub tried: &'a [Arc<Host>],
    /// Whether to avoid the hosts in `tried` (the `previous_hosts` retry predicate).
    pub avoid_tried: bool,
    /// Whether to avoid canary hosts, whose `canary` label is `true`.
    pub omit_canary: bool,
    /// How many times the load balancer may select again when the selected host is one to avoid, such as a host that an
    /// earlier attempt of the request used.
    pub max_reselections: u32,
    /// If set, a retry avoids the priority levels of the hosts that earlier attempts used, as with Envoy's
    /// `previous_priorities`. The value is the number of attempts between updates of the set of avoided levels.
    pub avoid_priorities_every: Option<u32>,
}

impl LbContext<'_> {
    /// Returns true if this request should not be sent to `host`, because an earlier attempt used it or because it is a
    /// canary. These checks are Envoy's retry host predicates, and each applies only if it is enabled.
    #[must_use]
    pub fn avoids(&self, host: &Arc<Host>) -> bool {
        // Compare hosts by address instead of by pointer, because a host that was removed and added again is still the
        // same endpoint.
        let is_same = |other: &Arc<Host>| other.address == host.address;
        let tried = self.avoid_tried
            && !crate::planted::is_enabled(crate::planted::Bug::RetrySameHost)
            && self.tried.iter().any(is_same);
        tried || (self.omit_canary && host.labels.get("canary") == Some("true"))
    }
}

/// Returns the slow start configuration of a policy.
pub(crate) fn slow_start(policy: &LbPolicy) -> Option<&SlowStart> {
    match policy {
        LbPolicy::RoundRobin { slow_start } => slow_start.as_ref(),
        LbPolicy::LeastRequest(least) => least.slow_start.as_ref(),
        _ => None,
    }
}

/// Returns true if the policy uses slow start, and therefore depends on the age of hosts.
#[must_use]
pub fn has_slow_start(policy: &LbPolicy) -> bool {
    slow_start(policy).is_some()
}
