//! Zone disruption detection and eviction rate limiting. Both mechanisms protect the pods on healthy nodes from
//! eviction when the control plane itself is partitioned from those nodes. The rules and thresholds are those of the
//! Kubernetes node lifecycle controller.

use jiff::SignedDuration;

use crate::node::Zone;
use crate::view::View;

/// A zone is partially disrupted if more than this many of its nodes are unhealthy, and those nodes make up at least
/// `UNHEALTHY_PERCENT` percent of the zone.
const MAX_UNHEALTHY_NODES: usize = 2;
const UNHEALTHY_PERCENT: usize = 55;
/// Maximum number of nodes in a small zone. When most nodes of a zone are unhealthy, pod evictions stop if the zone is
/// small, and continue at a reduced rate otherwise.
const SMALL_ZONE_NODES: usize = 50;
/// Minimum time between the start of pod evictions on two unhealthy nodes in the same zone. A node that recovers while
/// it waits for its turn keeps its pods.
const EVICTION_INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// Minimum time between the start of pod evictions on two unhealthy nodes in a large zone in which most nodes are
/// unhealthy.
const SECONDARY_EVICTION_INTERVAL: SignedDuration = SignedDuration::from_secs(100);
/// Maximum number of eviction intervals before an unhealthy node that waits for its pods to be evicted is checked
/// again. Its turn may come earlier than computed, because the nodes ahead of it may recover.
const MAX_QUEUE_INTERVALS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Disruption {
    /// True if no node is known to be healthy.
    pub full_disruption: bool,
    /// True if most nodes of a small zone are unhealthy.
    zone_disrupted: bool,
    /// Time until the rate limit may allow evicting this node's pods, or zero if the eviction is already allowed.
    pub eviction_delay: SignedDuration,
}

impl Disruption {
    pub const NONE: Disruption = Disruption {
        full_disruption: false,
        eviction_delay: SignedDuration::ZERO,
        zone_disrupted: false,
    };
    /// A full disruption, in which no node in the cluster sends heartbeats. The health of individual zones is
    /// irrelevant in this state.
    const FULL: Disruption = Disruption {
        full_disruption: true,
        ..Disruption::NONE
    };

    /// Returns the disruption that applies to an unhealthy node in this zone.
    pub fn of(view: &View, node: &str, zone: &Zone) -> Disruption {
        if view.heartbeats.are_all_silent(view.now()) {
            return Disruption::FULL;
        }
        let health = view.node_health();
        let Some(zone) = health.zones.get(zone) else {
            return Disruption::NONE;
        };

        // Nodes can have different grace periods. Only a heartbeat from well after this node's last one shows that the
        // control plane was not cut off at that time.
        let own_age = view.heartbeat_age(node);
        let own_period = view.heartbeats.grace_period(node);
        let is_later = |age| own_age < own_period || age < own_age - own_period / 2;
        let has_heartbeat = health.newest_heartbeat_age.is_some_and(is_later);

        let unhealthy = zone.nodes - zone.healthy_nodes;
        let disrupted = zone.healthy_nodes > 0
            && unhealthy > MAX_UNHEALTHY_NODES
            && unhealthy * 100 >= zone.nodes * UNHEALTHY_PERCENT;
        let interval = if disrupted {
            SECONDARY_EVICTION_INTERVAL
        } else {
            EVICTION_INTERVAL
        };

        let since_eviction = zone.last_eviction.map(|at| view.now().duration_since(at));
        let passed = since_eviction.map_or(interval, |passed| passed.min(interval));
        let queue = zone.awaiting_eviction.iter().take(MAX_QUEUE_INTERVALS);
        let ahead = queue.filter(|other| other.as_str() < node).count();
        Disruption {
            full_disruption: !has_heartbeat,
            zone_disrupted: disrupted && zone.nodes <= SMALL_ZONE_NODES,
            eviction_delay: interval - passed + EVICTION_INTERVAL * ahead as i32,
        }
    }

    pub fn may_evict(&self) -> bool {
        !self.full_disruption && !self.zone_disrupted
    }
}
