//! Zone disruption detection and eviction rate limiting. Both mechanisms protect the pods on healthy nodes from
//! eviction when the control plane itself is partitioned from those nodes. The rules and thresholds are those of the
//! Kubernetes node lifecycle controller.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Node;

use super::{grace_period, heartbeat_age, no_execute_taint, ready_status};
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
const MAX_QUEUE_INTERVALS: i32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Disruption {
    /// True if no node is known to be healthy.
    pub full_disruption: bool,
    /// True if most nodes of a small zone are unhealthy.
    zone_disrupted: bool,
    /// Time until the rate limit may allow evicting this node's pods, or zero if the eviction is already allowed.
    pub eviction_delay: SignedDuration,
}

fn zone_of(node: &Node) -> (Option<&String>, Option<&String>) {
    let label = |name: &str| {
        node.metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(name))
    };
    (
        label("topology.kubernetes.io/region"),
        label("topology.kubernetes.io/zone"),
    )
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

    pub fn of(view: &View, node: &Node) -> Disruption {
        // Fast path for the case in which no node has a recent heartbeat. Every node is then reconciled each second, so
        // avoid scanning all other nodes each time.
        if view.heartbeats.are_all_silent(view.now()) {
            return Disruption::FULL;
        }

        let zone = zone_of(node);
        let mut has_heartbeat = false;
        let mut healthy_in_zone = 0usize;
        let mut in_zone = 0usize;
        let mut last_eviction = None;
        let mut ahead = 0;

        // Nodes can have different grace periods. Only a heartbeat from well after this node's last one shows that the
        // control plane was not cut off at that time.
        let own_age = heartbeat_age(view, node);
        let own_period = grace_period(view, node);
        let is_later = |age| own_age < own_period || age < own_age - own_period / 2;
        for other in view.nodes() {
            let age = heartbeat_age(view, other);
            let grace_period = grace_period(view, other);
            // With half of the grace period, a silence of all nodes is detected before any of them is unreachable.
            has_heartbeat |=
                age < grace_period / 2 && is_later(age) && ready_status(other) == Some("True");
            if zone_of(other) == zone {
                in_zone += 1;
                let healthy = age < grace_period && ready_status(other) == Some("True");
                healthy_in_zone += usize::from(healthy);
                if let Some(taint) = no_execute_taint(other) {
                    let added = taint.time_added.as_ref().map(|at| at.0);
                    // Find the time of the latest eviction in the zone from the `NoExecute` taints. Ignore timestamps
                    // in the future, because a previous leader's clock may have been ahead.
                    last_eviction = last_eviction.max(added.filter(|at| *at <= view.now()));
                } else if !healthy && ready_status(other).is_some() {
                    ahead += i32::from(other.metadata.name < node.metadata.name);
                }
            }
        }

        let unhealthy = in_zone - healthy_in_zone;
        let disrupted = healthy_in_zone > 0
            && unhealthy > MAX_UNHEALTHY_NODES
            && unhealthy * 100 >= in_zone * UNHEALTHY_PERCENT;
        let interval = if disrupted {
            SECONDARY_EVICTION_INTERVAL
        } else {
            EVICTION_INTERVAL
        };

        let passed =
            last_eviction.map_or(interval, |at| view.now().duration_since(at).min(interval));
        Disruption {
            full_disruption: !has_heartbeat,
            zone_disrupted: disrupted && in_zone <= SMALL_ZONE_NODES,
            eviction_delay: interval - passed + EVICTION_INTERVAL * ahead.min(MAX_QUEUE_INTERVALS),
        }
    }

    pub fn may_evict(&self) -> bool {
        !self.full_disruption && !self.zone_disrupted
    }
}
