//! Computes the pod phase by the kubelet's rules.

use crate::probes;
use crate::runtime::{ContainerRuntime, Instance, PodRuntime};
use crate::spec::{self, ContainerClass, SpecContainer};
use k8s_openapi::api::core::v1::Pod;

/// Returns true if an init container has completed in the current sandbox.
pub(crate) fn init_done(record: &ContainerRuntime, runtime: &PodRuntime) -> bool {
    !record.alive()
        && record
            .last_exit
            .as_ref()
            .is_some_and(|exit| exit.exit_code == 0 && exit.sandbox == runtime.sandbox_attempt)
}

/// Returns true if the container has exited and will not be restarted.
fn is_done(pod: &Pod, found: &SpecContainer, record: &ContainerRuntime) -> bool {
    !record.alive()
        && !record.replace
        && record
            .last_exit
            .as_ref()
            .is_some_and(|exit| !spec::should_restart(pod, found, exit.exit_code))
}

/// Returns true if an init container failed and will not be restarted.
fn init_failed(pod: &Pod, containers: &[SpecContainer], runtime: &PodRuntime) -> bool {
    containers
        .iter()
        .filter(|found| found.class == ContainerClass::Init)
        .any(|found| {
            let record = runtime.container(&found.container.name);
            let failed = record.last_exit.as_ref().is_some_and(|e| e.exit_code != 0);
            failed && is_done(pod, found, &record)
        })
}

/// Returns true if the pod has finished: an init container failed permanently, or all app containers exited and will
/// not be restarted.
pub(crate) fn finished(pod: &Pod, containers: &[SpecContainer], runtime: &PodRuntime) -> bool {
    if init_failed(pod, containers, runtime) {
        return true;
    }
    let mut any = false;
    for found in containers.iter().filter(|c| c.class == ContainerClass::App) {
        if !is_done(pod, found, &runtime.container(&found.container.name)) {
            return false;
        }
        any = true;
    }
    any
}

/// Returns the pod's phase.
pub(crate) fn phase(pod: &Pod, containers: &[SpecContainer], runtime: &PodRuntime) -> &'static str {
    let has_terminated = runtime.termination.is_some() && !runtime.any_alive();
    if let Some(outcome) = &runtime.outcome
        && !runtime.any_alive()
    {
        return if outcome.phase == "Succeeded" {
            "Succeeded"
        } else {
            "Failed"
        };
    }

    if !runtime.any_alive() && init_failed(pod, containers, runtime) {
        return "Failed";
    }
    let mut initializing = false;
    let mut running = 0;
    let mut waiting = 0;
    let mut stopped = 0;
    let mut succeeded = 0;
    for found in containers {
        let record = runtime.container(&found.container.name);
        match found.class {
            ContainerClass::Init => {
                // When computing the pod phase, an init container that succeeded before the pod sandbox was recreated
                // still counts as complete, unless it is running again.
                let done = record.last_exit.as_ref().is_some_and(|e| e.exit_code == 0);
                initializing |= record.alive() || !done;
            }
            ContainerClass::Sidecar => {
                initializing |= !probes::has_started(found, &record) && !record.was_started;
            }
            ContainerClass::Ephemeral => {}
            ContainerClass::App => match (&record.instance, &record.last_exit) {
                (Instance::Running { .. }, _) => running += 1,
                (_, Some(exit)) => {
                    stopped += 1;
                    if exit.exit_code == 0 {
                        succeeded += 1;
                    }
                }
                (_, None) => waiting += 1,
            },
        }
    }

    let all_succeeded = waiting == 0 && running == 0 && stopped > 0 && stopped == succeeded;
    if has_terminated {
        return if all_succeeded { "Succeeded" } else { "Failed" };
    }

    // Once an app container has run, a sidecar restart does not return the pod to `Pending`.
    let has_run = running + stopped > 0;
    if initializing && !has_run || waiting > 0 {
        return "Pending";
    }
    if running > 0 {
        return "Running";
    }
    if finished(pod, containers, runtime) && !runtime.any_alive() {
        return if all_succeeded { "Succeeded" } else { "Failed" };
    }
    if stopped > 0 { "Running" } else { "Pending" }
}
