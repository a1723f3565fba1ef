//! DaemonSet updates: chooses the pods to delete and the nodes that get a new pod, within the limits of the update
//! strategy.

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::DaemonSetSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trireme_reconcile::Plan;

use super::placement::NodePlacement;
use crate::control::deployment::resolve_int_or_percent;
use crate::pod::{Pod, availability, finished_at, is_terminating, phase_of};
use crate::stored_time::remaining_wait;
use crate::view::View;

/// Delay before a failed pod is replaced, so that a pod that fails immediately does not cause a hot loop.
const FAILED_POD_BACKOFF: SignedDuration = SignedDuration::from_secs(10);

#[derive(Default)]
pub(super) struct Steps<'v> {
    /// The nodes on which to create a daemon pod.
    pub created: Vec<&'v str>,
    /// Pods to delete, each with a reason.
    pub deleted: Vec<(&'v Arc<Pod>, &'static str)>,
}

pub(super) fn steps<'v>(
    view: &View,
    spec: &DaemonSetSpec,
    placements: &[NodePlacement<'v>],
    plan: &mut Plan,
) -> Steps<'v> {
    let mut steps = Steps::default();
    let bounds = Bounds::of(spec, placements);
    let strategy = spec.update_strategy.as_ref();
    let is_rolling = strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete");
    // `maxSurge` allows two pods on a node, so a replacement need not wait for a terminating pod.
    let may_overlap = is_rolling && bounds.surge > 0;
    let occupies_node = |pod: &&Arc<Pod>| !(may_overlap && is_terminating(pod));

    let mut candidates = Vec::new();
    for placement in placements {
        if !placement.should_continue_running {
            let reason = "the node is no longer eligible for the DaemonSet";
            let pods = placement.pods.iter().filter(|pod| !is_terminating(pod));
            steps.deleted.extend(pods.map(|pod| (*pod, reason)));
        } else if !placement.pods.iter().any(occupies_node) {
            if placement.should_run {
                steps.created.push(placement.node);
            }
        } else if cleanup_node(view, placement, bounds.surge > 0, &mut steps, plan) {
            candidates.push(placement);
        }
    }

    if is_rolling {
        bounds.rolling_update(view, spec, &candidates, &mut steps);
    }
    steps
}

/// Plans the deletion of a node's terminated and duplicate pods. Returns true if the node has no such pods, in which
/// case the node can take part in a rolling update.
fn cleanup_node<'v>(
    view: &View,
    placement: &NodePlacement<'v>,
    may_surge: bool,
    steps: &mut Steps<'v>,
    plan: &mut Plan,
) -> bool {
    let before = steps.deleted.len();
    let mut in_backoff = false;
    let mut alive = Vec::new();
    for &pod in placement.pods.iter().filter(|pod| !is_terminating(pod)) {
        if !matches!(phase_of(pod), "Failed" | "Succeeded") {
            alive.push(pod);
            continue;
        }
        let since = finished_at(pod).unwrap_or(view.now());
        if let Some(remaining) = remaining_wait(since, FAILED_POD_BACKOFF, view.now()) {
            in_backoff = true;
            plan.requeue(remaining);
        } else {
            steps
                .deleted
                .push((pod, "the daemon pod terminated and must be replaced"));
        }
    }

    // During a surge update, a node may have one old and one new pod.
    let is_old = |pod: &&Arc<Pod>| placement.outdated.iter().any(|old| Arc::ptr_eq(old, pod));
    let surplus: Vec<&Arc<Pod>> = if may_surge {
        let (old, new): (Vec<_>, Vec<_>) = alive.iter().copied().partition(is_old);
        old.into_iter()
            .skip(1)
            .chain(new.into_iter().skip(1))
            .collect()
    } else {
        alive.iter().copied().skip(1).collect()
    };

    let reason = "the node has more than one daemon pod";
    steps
        .deleted
        .extend(surplus.into_iter().map(|pod| (pod, reason)));
    steps.deleted.len() == before && !in_backoff
}

struct Bounds {
    unavailable: usize,
    surge: usize,
}

impl Bounds {
    fn of(spec: &DaemonSetSpec, placements: &[NodePlacement<'_>]) -> Bounds {
        let desired = placements
            .iter()
            .filter(|placement| placement.should_run)
            .count();
        let desired = i32::try_from(desired).unwrap_or(i32::MAX);
        let rolling = spec.update_strategy.as_ref();
        let rolling = rolling.and_then(|strategy| strategy.rolling_update.as_ref());
        let amount = |value: Option<&IntOrString>| {
            usize::try_from(resolve_int_or_percent(value, desired, true)).unwrap_or(0)
        };
        let surge = amount(rolling.and_then(|rolling| rolling.max_surge.as_ref()));
        let unavailable = amount(rolling.and_then(|rolling| rolling.max_unavailable.as_ref()));
        Bounds {
            // Without surge, allow at least one unavailable pod, because a rolling update could never progress if
            // `maxSurge` and `maxUnavailable` were both 0.
            unavailable: if surge == 0 { unavailable.max(1) } else { 0 },
            surge,
        }
    }

    fn rolling_update<'v>(
        &self,
        view: &View,
        spec: &DaemonSetSpec,
        placements: &[&NodePlacement<'v>],
        steps: &mut Steps<'v>,
    ) {
        let min_ready_seconds = spec.min_ready_seconds.unwrap_or(0);
        let is_available = |pod: &Pod| availability(pod, min_ready_seconds, view.now()).is_ok();
        let alive = |pods: &[&'v Arc<Pod>]| pods.iter().copied().find(|pod| !is_terminating(pod));
        let reason = "the pod uses an outdated template";
        let mut in_progress = steps.created.len();
        let mut next = Vec::new();
        for placement in placements {
            match (alive(&placement.outdated), alive(&placement.updated)) {
                // The node has neither a live old pod nor a live new pod. Its update counts as in progress, because a
                // replacement is created once the terminating pod is gone.
                (None, None) => in_progress += 1,
                (None, Some(new)) => in_progress += usize::from(!is_available(new)),
                (Some(old), Some(new)) if is_available(new) => steps.deleted.push((old, reason)),
                (Some(_), Some(_)) => in_progress += 1,
                (Some(old), None) if is_available(old) => next.push((placement, old)),
                // The old pod is unavailable, so replacing it does not reduce availability.
                (Some(_), None) if self.surge > 0 => steps.created.push(placement.node),
                (Some(old), None) => {
                    in_progress += 1;
                    steps.deleted.push((old, reason));
                }
            }
        }

        if self.surge > 0 {
            let free = self.surge.saturating_sub(in_progress);
            steps
                .created
                .extend(next.iter().take(free).map(|(placement, _)| placement.node));
        } else {
            let free = self.unavailable.saturating_sub(in_progress);
            steps
                .deleted
                .extend(next.iter().take(free).map(|(_, old)| (*old, reason)));
        }
    }
}
