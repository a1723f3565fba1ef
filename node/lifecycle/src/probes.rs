//! Probe scheduling and thresholds: the logic of the kubelet's prober, without I/O.

use crate::action::{Action, ProbeKind};
use crate::backoff::after_s;
use crate::plan_builder::PlanBuilder;
use crate::report::ProbeOutcome;
use crate::runtime::{ContainerRuntime, Instance, ProbeTrack, Probes};
use crate::spec::SpecContainer;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Probe};

/// Returns the spec of one of a container's probes.
pub(crate) fn spec_of(container: &Container, kind: ProbeKind) -> Option<&Probe> {
    match kind {
        ProbeKind::Startup => container.startup_probe.as_ref(),
        ProbeKind::Liveness => container.liveness_probe.as_ref(),
        ProbeKind::Readiness => container.readiness_probe.as_ref(),
    }
}

/// Returns the runtime state of the container's startup, liveness or readiness probe, which includes its recent results
/// and next run time.
pub(crate) fn track(probes: &Probes, kind: ProbeKind) -> &ProbeTrack {
    match kind {
        ProbeKind::Startup => &probes.startup,
        ProbeKind::Liveness => &probes.liveness,
        ProbeKind::Readiness => &probes.readiness,
    }
}

/// Returns the mutable state of one of a container's probes.
pub(crate) fn track_mut(probes: &mut Probes, kind: ProbeKind) -> &mut ProbeTrack {
    match kind {
        ProbeKind::Startup => &mut probes.startup,
        ProbeKind::Liveness => &mut probes.liveness,
        ProbeKind::Readiness => &mut probes.readiness,
    }
}

fn at_least_one(value: Option<i32>, default: u32) -> u32 {
    value
        .and_then(|v| u32::try_from(v).ok())
        .filter(|v| *v > 0)
        .unwrap_or(default)
}

/// Returns the probe's period in seconds.
fn period_s(probe: &Probe) -> i64 {
    i64::from(at_least_one(probe.period_seconds, 10))
}

/// Returns the number of consecutive failures after which the probe has failed.
pub(crate) fn failure_threshold(probe: &Probe) -> u32 {
    at_least_one(probe.failure_threshold, 3)
}

/// Returns when the probe is next due for a container started at `started_at`, or `None` while the probe is running.
pub(crate) fn due(track: &ProbeTrack, probe: &Probe, started_at: Timestamp) -> Option<Timestamp> {
    if track.in_flight {
        return None;
    }
    let delay = i64::from(probe.initial_delay_seconds.unwrap_or(0).max(0));
    let first = after_s(started_at, delay);
    Some(track.next_at.map_or(first, |next| next.max(first)))
}

/// Updates a probe's state (`track`) with the result of one run. This counts consecutive successes and failures, and
/// schedules the next run.
pub(crate) fn observe(
    track: &mut ProbeTrack,
    probe: &Probe,
    outcome: &ProbeOutcome,
    now: Timestamp,
) {
    let started = track.next_at.unwrap_or(now);
    track.in_flight = false;
    track.next_at = Some(after_s(started, period_s(probe)).max(now));
    match outcome {
        ProbeOutcome::Success | ProbeOutcome::Warning(_) => {
            track.failures = 0;
            track.successes = track.successes.saturating_add(1);
            if track.successes >= at_least_one(probe.success_threshold, 1) {
                track.passing = true;
            }
        }
        ProbeOutcome::Failure(_) => {
            track.successes = 0;
            track.failures = track.failures.saturating_add(1);
            if track.failures >= failure_threshold(probe) {
                track.passing = false;
            }
        }
        ProbeOutcome::Unknown(_) => {}
    }
}

/// Returns true if the probe has reached its failure threshold.
pub(crate) fn failed(track: &ProbeTrack, probe: &Probe) -> bool {
    track.failures >= failure_threshold(probe)
}

/// Returns true if the container counts as started: its postStart hook has finished and its startup probe has passed.
pub(crate) fn started(container: &Container, post_start: Option<bool>, probes: &Probes) -> bool {
    let has_hook = container
        .lifecycle
        .as_ref()
        .is_some_and(|lifecycle| lifecycle.post_start.is_some());
    let hook_done = !has_hook || post_start == Some(true);
    hook_done && (container.startup_probe.is_none() || probes.startup.passing)
}

/// Returns the value of the `started` field in the container's status. For a sidecar, `true` also means that the next
/// init container may start.
pub(crate) fn has_started(found: &SpecContainer, record: &ContainerRuntime) -> bool {
    match &record.instance {
        Instance::Running {
            post_start, probes, ..
        } => started(&found.container, *post_start, probes),
        _ => false,
    }
}

/// Adds a `Probe` action for each of a running container's probes that is listed in `kinds` and is due to run.
pub(crate) fn plan(
    found: &SpecContainer,
    record: &ContainerRuntime,
    kinds: &[ProbeKind],
    builder: &mut PlanBuilder,
) {
    let Instance::Running {
        attempt,
        started_at,
        post_start,
        probes,
        ..
    } = &record.instance
    else {
        return;
    };

    let container = &found.container;
    let is_started = started(container, *post_start, probes);
    for kind in kinds {
        let Some(probe) = spec_of(container, *kind) else {
            continue;
        };
        let enabled = match kind {
            ProbeKind::Startup => !probes.startup.passing,
            ProbeKind::Liveness | ProbeKind::Readiness => is_started,
        };
        if !enabled {
            continue;
        }
        if let Some(at) = due(track(probes, *kind), probe, *started_at)
            && builder.due(at)
        {
            builder.push(Action::Probe {
                container: container.name.clone(),
                attempt: *attempt,
                kind: *kind,
            });
        }
    }
}
