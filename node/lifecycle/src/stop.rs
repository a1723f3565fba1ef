//! Graceful container shutdown: the preStop hook, the stop signal and `SIGKILL`.

use k8s_openapi::api::core::v1::LifecycleHandler;

use crate::action::{Action, HookKind};
use crate::backoff;
use crate::plan_builder::PlanBuilder;
use crate::runtime::{StopStage, Stopping};
use crate::spec::SpecContainer;

/// The signal that ends a grace period.
pub(crate) const KILL: &str = "SIGKILL";
/// Minimum grace period after a preStop hook, even if the hook used the pod's whole grace period, as in the kubelet.
const MIN_GRACE_AFTER_HOOK_S: u64 = 2;
/// Interval for resending `SIGKILL` to a container that still exists. Only a process that is blocked in the kernel
/// survives `SIGKILL` for this long.
const KILL_RETRY_INTERVAL_S: i64 = 10;

pub(crate) fn pre_stop_hook(found: &SpecContainer) -> Option<&LifecycleHandler> {
    found.container.lifecycle.as_ref()?.pre_stop.as_ref()
}

/// Adds the action for the next step in stopping a container. The steps are the preStop hook, the stop signal and
/// finally `SIGKILL`.
pub(crate) fn advance(
    found: &SpecContainer,
    attempt: u32,
    stopping: &Stopping,
    builder: &mut PlanBuilder,
) {
    let container = &found.container;
    let deadline = backoff::after_s(
        stopping.since,
        i64::try_from(stopping.grace_s).unwrap_or(i64::MAX / 1000),
    );

    // Round the remaining grace period up to whole seconds. Rounding down could end the grace period up to a second
    // early.
    let left_ms = deadline.duration_since(builder.now).as_millis();
    let left_s = u64::try_from((left_ms + 999) / 1000).unwrap_or(0);
    let lifecycle = container.lifecycle.as_ref();
    let signal = |builder: &mut PlanBuilder, grace_s: u64| {
        let name = lifecycle
            .and_then(|l| l.stop_signal.clone())
            .unwrap_or_else(|| "SIGTERM".to_owned());
        builder.push(Action::Signal {
            container: container.name.clone(),
            attempt,
            signal: if grace_s == 0 { KILL.to_owned() } else { name },
            grace_s,
        });
    };
    match &stopping.stage {
        StopStage::Begun => match pre_stop_hook(found) {
            Some(hook) if left_s > 0 => builder.push(Action::Hook {
                container: container.name.clone(),
                attempt,
                kind: HookKind::PreStop,
                handler: Box::new(hook.clone()),
                timeout_s: Some(left_s),
            }),
            _ => signal(builder, left_s),
        },
        StopStage::Hook => {
            if builder.due(deadline) {
                signal(builder, MIN_GRACE_AFTER_HOOK_S);
            }
        }
        StopStage::HookDone => {
            let grace_s = if stopping.grace_s == 0 {
                0
            } else {
                left_s.max(MIN_GRACE_AFTER_HOOK_S)
            };
            signal(builder, grace_s);
        }
        StopStage::Signalled { kill_at } => {
            if builder.due(*kill_at) {
                signal(builder, 0);
            }
        }
        StopStage::Killed { at } => {
            if builder.due(backoff::after_s(*at, KILL_RETRY_INTERVAL_S)) {
                signal(builder, 0);
            }
        }
    }
}
