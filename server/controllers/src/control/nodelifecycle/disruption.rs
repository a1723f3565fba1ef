//! How much of the cluster is unwell: the protection against emptying healthy nodes because we
//! ourselves were cut off. The rules and numbers are those of Kubernetes' node lifecycle controller.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Node;

use super::{NODE_MONITOR_GRACE_PERIOD, heartbeat_age, no_execute_taint, ready_status};
use crate::view::View;

/// A node heard within this is alive for certain. Half the limit, so that nodes that fall silent
/// together are seen to have done so before the first of them is judged.
const RECENT_HEARTBEAT: SignedDuration =
    SignedDuration::from_secs(NODE_MONITOR_GRACE_PERIOD.as_secs() / 2);
/// A zone with more unwell nodes than this, and a larger share than the next, is disrupted …
const MAX_UNHEALTHY_NODES: usize = 2;
const UNHEALTHY_PERCENT: usize = 55;
/// … and evicts nothing, unless it is larger than this: then the share lost is a real loss.
const SMALL_ZONE_NODES: usize = 50;
/// The nodes of a zone are emptied one after the other, so that those that come back in time keep their pods.
const EVICTION_INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// The same in a large zone that is disrupted.
const SECONDARY_EVICTION_INTERVAL: SignedDuration = SignedDuration::from_secs(100);
/// A node at the end of a long queue looks again after this many turns: those before it may have come back.
const MAX_QUEUE_INTERVALS: i32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Disruption {
    /// Not one node is known to be well.
    pub full_disruption: bool,
    /// Most of a small zone is gone.
    zone_disrupted: bool,
    /// When it may be this node's turn to be emptied; zero if it is.
    pub eviction_delay: SignedDuration,
}

fn zone_of(node: &Node) -> (Option<&String>, Option<&String>) {
    let label = |name: &str| node.metadata.labels.as_ref().and_then(|it| it.get(name));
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
    /// Zones do not matter then.
    const FULL: Disruption = Disruption {
        full_disruption: true,
        ..Disruption::NONE
    };

    pub fn of(view: &View, node: &Node) -> Disruption {
        // Every node asks every second then, and need not walk over all others for the answer.
        let has_heartbeat = |at| view.now().duration_since(at) < RECENT_HEARTBEAT;
        if !view.heartbeats.latest().is_some_and(has_heartbeat) {
            return Disruption::FULL;
        }
        let zone = zone_of(node);
        let (mut has_heartbeat, mut healthy_in_zone, mut in_zone) = (false, 0usize, 0usize);
        let (mut last_eviction, mut ahead) = (None, 0);
        for other in view.nodes() {
            let age = heartbeat_age(view, other);
            has_heartbeat |= age < RECENT_HEARTBEAT && ready_status(other) == Some("True");
            if zone_of(other) == zone {
                in_zone += 1;
                let healthy =
                    age < NODE_MONITOR_GRACE_PERIOD && ready_status(other) == Some("True");
                healthy_in_zone += usize::from(healthy);
                if let Some(taint) = no_execute_taint(other) {
                    let added = taint.time_added.as_ref().map(|at| at.0);
                    // Another leader's clock may have been ahead.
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
