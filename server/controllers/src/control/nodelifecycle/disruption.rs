//! How much of the cluster is unwell: the protection against emptying healthy nodes because we
//! ourselves were cut off. The rules and numbers are those of Kubernetes' node lifecycle controller.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Node;

use super::{SILENCE_LIMIT, evicting_taint, ready_status, silent_for};
use crate::view::View;

/// A node heard within this is alive for certain. Half the limit, so that nodes that fall silent
/// together are seen to have done so before the first of them is judged.
const HEARD_WITHIN: SignedDuration = SignedDuration::from_secs(SILENCE_LIMIT.as_secs() / 2);
/// A zone with more unwell nodes than this, and a larger share than the next, is disrupted …
const FEW_NODES: usize = 2;
const UNHEALTHY_PERCENT: usize = 55;
/// … and evicts nothing, unless it is larger than this: then the share lost is a real loss.
const SMALL_ZONE_NODES: usize = 50;
/// The nodes of a zone are emptied one after the other, so that those that come back in time keep their pods.
const INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// The same in a large zone that is disrupted.
const DISRUPTED_INTERVAL: SignedDuration = SignedDuration::from_secs(100);
/// A node at the end of a long queue looks again after this many turns: those before it may have come back.
const TURNS_MAX: i32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Disruption {
    /// Not one node is known to be well.
    pub nobody_heard: bool,
    /// Most of a small zone is gone.
    zone_disrupted: bool,
    /// When it may be this node's turn to be emptied; zero if it is.
    pub turn_in: SignedDuration,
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
        nobody_heard: false,
        turn_in: SignedDuration::ZERO,
        zone_disrupted: false,
    };
    /// Zones do not matter then.
    const SILENCE: Disruption = Disruption {
        nobody_heard: true,
        ..Disruption::NONE
    };

    pub fn of(view: &View, node: &Node) -> Disruption {
        // Every node asks every second then, and need not walk over all others for the answer.
        let heard = |at| view.now().duration_since(at) < HEARD_WITHIN;
        if !view.silence.latest().is_some_and(heard) {
            return Disruption::SILENCE;
        }
        let zone = zone_of(node);
        let (mut heard, mut well_in_zone, mut in_zone) = (false, 0usize, 0usize);
        let (mut last_turn, mut ahead) = (None, 0);
        for other in view.nodes() {
            let silence = silent_for(view, other);
            heard |= silence < HEARD_WITHIN && ready_status(other) == Some("True");
            if zone_of(other) == zone {
                in_zone += 1;
                let well = silence < SILENCE_LIMIT && ready_status(other) == Some("True");
                well_in_zone += usize::from(well);
                if let Some(taint) = evicting_taint(other) {
                    let added = taint.time_added.as_ref().map(|at| at.0);
                    // Another leader's clock may have been ahead.
                    last_turn = last_turn.max(added.filter(|at| *at <= view.now()));
                } else if !well && ready_status(other).is_some() {
                    ahead += i32::from(other.metadata.name < node.metadata.name);
                }
            }
        }
        let unwell = in_zone - well_in_zone;
        let disrupted =
            well_in_zone > 0 && unwell > FEW_NODES && unwell * 100 >= in_zone * UNHEALTHY_PERCENT;
        let interval = if disrupted {
            DISRUPTED_INTERVAL
        } else {
            INTERVAL
        };
        let passed = last_turn.map_or(interval, |at| view.now().duration_since(at).min(interval));
        Disruption {
            nobody_heard: !heard,
            zone_disrupted: disrupted && in_zone <= SMALL_ZONE_NODES,
            turn_in: interval - passed + INTERVAL * ahead.min(TURNS_MAX),
        }
    }

    pub fn may_evict(&self) -> bool {
        !self.nobody_heard && !self.zone_disrupted
    }
}
