//! Which pods of a DaemonSet go and which nodes get one, within the bounds of its update strategy.

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::DaemonSetSpec;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::super::deployment::resolve;
use super::place::Place;
use crate::intent::Plan;
use crate::pod::{availability, ended, is_terminating, phase_of};
use crate::view::View;

/// So long a failed pod stays before another takes its place: one that fails at once shall not keep the cluster busy.
const FAILED_FOR: SignedDuration = SignedDuration::from_secs(10);

#[derive(Default)]
pub(super) struct Steps<'v> {
    /// Nodes that get a pod.
    pub created: Vec<&'v str>,
    /// Pods that go, and why.
    pub deleted: Vec<(&'v Arc<Pod>, &'static str)>,
}

pub(super) fn steps<'v>(
    view: &View,
    spec: &DaemonSetSpec,
    places: &[Place<'v>],
    plan: &mut Plan,
) -> Steps<'v> {
    let mut steps = Steps::default();
    let bounds = Bounds::of(spec, places);
    let mut candidates = Vec::new();
    for place in places {
        if !place.stays {
            let why = "the node is not for it any more";
            let pods = place.pods.iter().filter(|pod| !is_terminating(pod));
            steps.deleted.extend(pods.map(|pod| (*pod, why)));
        } else if place.pods.is_empty() {
            if place.runs {
                steps.created.push(place.node);
            }
        } else if tidy(view, place, bounds.surge > 0, &mut steps, plan) {
            candidates.push(place);
        }
    }
    let on_delete = spec
        .update_strategy
        .as_ref()
        .and_then(|it| it.type_.as_deref());
    if on_delete != Some("OnDelete") {
        bounds.roll(view, spec, &candidates, &mut steps);
    }
    steps
}

/// Takes away what failed and what is one too many. Whether the place is as it should be, but for its template.
fn tidy<'v>(
    view: &View,
    place: &Place<'v>,
    may_surge: bool,
    steps: &mut Steps<'v>,
    plan: &mut Plan,
) -> bool {
    let before = steps.deleted.len();
    let mut waits = false;
    let mut alive = Vec::new();
    for &pod in place.pods.iter().filter(|pod| !is_terminating(pod)) {
        if !matches!(phase_of(pod), "Failed" | "Succeeded") {
            alive.push(pod);
            continue;
        }
        let since = ended(pod).unwrap_or(view.now());
        let left = (since + FAILED_FOR).duration_since(view.now());
        if left.is_positive() {
            waits = true;
            plan.requeue(left);
        } else {
            steps.deleted.push((pod, "it has ended, and should run"));
        }
    }
    // While one is replaced with surge there is one of either template.
    let is_old = |pod: &&Arc<Pod>| place.outdated.iter().any(|old| Arc::ptr_eq(old, pod));
    let surplus: Vec<&Arc<Pod>> = if may_surge {
        let (old, new): (Vec<_>, Vec<_>) = alive.iter().copied().partition(is_old);
        old.into_iter()
            .skip(1)
            .chain(new.into_iter().skip(1))
            .collect()
    } else {
        alive.iter().copied().skip(1).collect()
    };
    let why = "the node has more than one";
    steps
        .deleted
        .extend(surplus.into_iter().map(|pod| (pod, why)));
    steps.deleted.len() == before && !waits
}

struct Bounds {
    unavailable: usize,
    surge: usize,
}

impl Bounds {
    fn of(spec: &DaemonSetSpec, places: &[Place<'_>]) -> Bounds {
        let wanted = places.iter().filter(|place| place.runs).count();
        let wanted = i32::try_from(wanted).unwrap_or(i32::MAX);
        let rolling = spec.update_strategy.as_ref();
        let rolling = rolling.and_then(|it| it.rolling_update.as_ref());
        let amount = |value: Option<&IntOrString>| {
            usize::try_from(resolve(value, wanted, true)).unwrap_or(0)
        };
        let surge = amount(rolling.and_then(|it| it.max_surge.as_ref()));
        let unavailable = amount(rolling.and_then(|it| it.max_unavailable.as_ref()));
        Bounds {
            // Were both nothing, nothing would ever change.
            unavailable: if surge == 0 { unavailable.max(1) } else { 0 },
            surge,
        }
    }

    fn roll<'v>(
        &self,
        view: &View,
        spec: &DaemonSetSpec,
        places: &[&Place<'v>],
        steps: &mut Steps<'v>,
    ) {
        let patience = spec.min_ready_seconds.unwrap_or(0);
        let serves = |pod: &Pod| availability(pod, patience, view.now()).is_ok();
        let alive = |pods: &[&'v Arc<Pod>]| pods.iter().copied().find(|pod| !is_terminating(pod));
        let why = "its template is not the newest";
        let mut busy = steps.created.len();
        let mut next = Vec::new();
        for place in places {
            match (alive(&place.outdated), alive(&place.updated)) {
                // On its way out, with another to come.
                (None, None) => busy += 1,
                (None, Some(new)) => busy += usize::from(!serves(new)),
                (Some(old), Some(new)) if serves(new) => steps.deleted.push((old, why)),
                (Some(_), Some(_)) => busy += 1,
                (Some(old), None) if serves(old) => next.push((place, old)),
                // It serves nobody: nothing is lost by replacing it.
                (Some(_), None) if self.surge > 0 => steps.created.push(place.node),
                (Some(old), None) => {
                    busy += 1;
                    steps.deleted.push((old, why));
                }
            }
        }
        if self.surge > 0 {
            let free = self.surge.saturating_sub(busy);
            steps
                .created
                .extend(next.iter().take(free).map(|(place, _)| place.node));
        } else {
            let free = self.unavailable.saturating_sub(busy);
            steps
                .deleted
                .extend(next.iter().take(free).map(|(_, old)| (*old, why)));
        }
    }
}
