//! Sends stop signals to containers.

use super::execute::Context;
use crate::host::container_id::container_id;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Container;
use std::time::Duration;
use trireme_container::{ContainerError, ContainerState, Runtime};

/// Time after its start within which a container is expected to install its signal handlers, even on a busy node.
const STARTUP_PERIOD: SignedDuration = SignedDuration::from_secs(10);
const HANDLER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Parses a signal name or number.
pub(crate) fn signal_number(name: &str) -> Option<i32> {
    use std::str::FromStr;
    if let Ok(number) = name.parse::<i32>() {
        return (1..=64).contains(&number).then_some(number);
    }
    let upper = name.to_ascii_uppercase();
    let full = if upper.starts_with("SIG") {
        upper
    } else {
        format!("SIG{upper}")
    };
    if let Some(offset) = full.strip_prefix("SIGRTMIN") {
        let offset: i32 = if offset.is_empty() {
            0
        } else {
            offset.strip_prefix('+')?.parse().ok()?
        };
        return Some(libc::SIGRTMIN() + offset);
    }
    nix::sys::signal::Signal::from_str(&full)
        .ok()
        .map(|signal| signal as i32)
}

/// Sends a signal to a container's init process. `SIGKILL` is sent to all processes in the container.
pub(crate) async fn send(
    context: &Context,
    spec: Option<&Container>,
    container: &str,
    attempt: u32,
    signal: &str,
) {
    let runtime = &context.manager.runtime;
    let id = container_id(&context.uid, container, attempt);
    if signal == "SIGKILL" {
        match runtime.kill(&id).await {
            // The container has already exited.
            Ok(_) | Err(ContainerError::NotFound { .. } | ContainerError::NotRunning { .. }) => {}
            Err(error) => tracing::warn!(id, %error, "failed to kill a container"),
        }
        return;
    }

    // Use the image's stop signal unless the container spec sets one.
    let spec_sets_signal = spec
        .and_then(|spec| spec.lifecycle.as_ref())
        .is_some_and(|lifecycle| lifecycle.stop_signal.is_some());
    let mut name = signal.to_owned();
    if !spec_sets_signal && let Some(image) = spec.and_then(|spec| spec.image.clone()) {
        let store = context.manager.images.store().clone();
        let found = tokio::task::spawn_blocking(move || store.get(&image)).await;
        if let Ok(Ok(Some(image))) = found
            && !image.config.stop_signal.is_empty()
        {
            name = image.config.stop_signal;
        }
    }

    let number = signal_number(&name).unwrap_or(libc::SIGTERM);
    match deliver(runtime, &id, number).await {
        Ok(()) | Err(ContainerError::NotRunning { .. } | ContainerError::NotFound { .. }) => {}
        Err(error) => {
            tracing::warn!(id, signal = name, %error, "failed to signal a container")
        }
    }
}

/// Signals a container's init process. The kernel discards a signal for which PID 1 has no handler, so a container that
/// has only just started would miss it and wait out its grace period. In that case, the signal is sent again once the
/// handler exists.
async fn deliver(runtime: &Runtime, id: &str, signal: i32) -> Result<(), ContainerError> {
    let state = runtime.status(id).ok().flatten().map(|status| status.state);
    let Some(ContainerState::Running {
        pid, started_at, ..
    }) = state
    else {
        return runtime.signal(id, signal);
    };
    let may_be_lost = in_signal_masks(pid, &["SigCgt", "SigBlk"], signal) == Some(false);
    runtime.signal(id, signal)?;
    while may_be_lost && Timestamp::now().duration_since(started_at).abs() < STARTUP_PERIOD {
        tokio::time::sleep(HANDLER_POLL_INTERVAL).await;
        match in_signal_masks(pid, &["SigCgt"], signal) {
            Some(true) => return runtime.signal(id, signal),
            Some(false) => {}
            None => break,
        }
    }
    Ok(())
}

/// Returns whether one of the named masks in `/proc/PID/status` contains the signal, or `None` if the process is gone.
fn in_signal_masks(pid: u32, masks: &[&str], signal: i32) -> Option<bool> {
    let bit = 1u64.checked_shl(u32::try_from(signal - 1).ok()?)?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let mut fields = status.lines().filter_map(|line| line.split_once(':'));
    Some(fields.any(|(name, value)| {
        masks.contains(&name)
            && u64::from_str_radix(value.trim(), 16).is_ok_and(|mask| mask & bit != 0)
    }))
}

#[cfg(test)]
mod tests {
    use super::signal_number;

    #[test]
    fn parses_docker_signal_names() {
        for (name, number) in [("SIGQUIT", 3), ("QUIT", 3), ("15", 15), ("sigterm", 15)] {
            assert_eq!(signal_number(name), Some(number), "{name}");
        }
        assert_eq!(signal_number("SIGRTMIN+3"), Some(libc::SIGRTMIN() + 3));
        assert_eq!(signal_number("SIGNONSENSE"), None);
        assert_eq!(signal_number("99"), None);
    }
}
