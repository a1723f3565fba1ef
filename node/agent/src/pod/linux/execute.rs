//! Executes the actions that were planned for a pod, such as preparing volumes or starting a container. Each action
//! runs in its own task and reports its result to the pod's worker.

use super::sandbox::{create_sandbox, remove_sandbox};
use super::{LinuxPod, resize, signal, start};
use crate::context::downward_api::DownwardValues;
use crate::context::mailbox::{PodMessage, Sandboxed};
use crate::context::metrics;
use crate::devices::{DeviceError, dra};
use crate::host::checkpoint::PodDirectory;
use crate::host::container_id::container_id;
use crate::host::pod_logs;
use crate::mesh::{ambient, intercept};
use crate::pod::PodManager;
use crate::pod::backend::PodState;
use crate::pod::probe::{self, Target};
use crate::volumes;
use k8s_openapi::api::core::v1::{Pod, Volume};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use trireme_node_lifecycle::devices::DeviceHealth;
use trireme_node_lifecycle::{
    Action, EventRecord, HookKind, ProbeKind, Report, StartFailure, manifest,
};

/// Delay before retrying a failed sandbox removal.
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a static pod tries again to get exclusive resources. It also delays the removal of such a pod.
const PLACEMENT_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the downward API values that are not in the Pod object.
pub(crate) fn downward_values(manager: &PodManager, state: &PodState) -> DownwardValues {
    DownwardValues {
        node_name: manager.context.config.name.clone(),
        host_ip: manager.context.config.internal_ip.to_string(),
        second_host_ip: manager.network.addresses().second.map(|ip| ip.to_string()),
        pod_ip: state.runtime.ip.clone().unwrap_or_default(),
        second_pod_ip: state.runtime.second_ip.clone(),
        node_cpu_milli: manager.context.node_cpu_milli(),
        node_memory_bytes: manager.context.node_memory_bytes(),
        node_storage_bytes: manager.context.node_storage_bytes(),
    }
}

/// A copy of the pod worker's state, for a task that runs one action such as a container start.
#[derive(Clone)]
pub(crate) struct Context {
    pub manager: Arc<PodManager>,
    /// A copy of the pod in which the requested resources are replaced by those that the node has allocated. They
    /// differ while a resize is pending.
    pub pod: Arc<Pod>,
    pub uid: String,
    pub directory: PodDirectory,
    pub sender: mpsc::Sender<PodMessage>,
    pub downward_values: DownwardValues,
    pub sandbox: Option<Sandboxed>,
    has_http_fault: bool,
}

impl Context {
    pub fn of(backend: &LinuxPod, state: &PodState) -> Context {
        Context {
            manager: backend.manager.clone(),
            pod: state.allocated_pod.clone(),
            uid: state.uid.clone(),
            directory: backend.directory.clone(),
            sender: state.sender.clone(),
            downward_values: downward_values(&backend.manager, state),
            sandbox: backend.sandbox.clone(),
            has_http_fault: backend.http_fault.is_open(trireme_client::now()),
        }
    }

    /// Returns true if a sidecar, the node proxy or an HTTPChaos intercepts the pod's inbound traffic.
    fn is_intercepted(&self) -> bool {
        intercept::is_intercepted(&self.pod)
            || self.manager.ambient.is_enrolled(&self.uid)
            || self.has_http_fault
    }

    pub async fn report(&self, report: Report) {
        // Sending fails only if the worker has exited at agent shutdown.
        let _ = self.sender.send(PodMessage::report(report)).await;
    }
}

/// Starts one of the actions that were planned for the pod, such as allocating devices or preparing volumes.
pub(crate) fn start_action(backend: &mut LinuxPod, state: &mut PodState, action: Action) {
    let context = Context::of(backend, state);
    match action {
        Action::AllocateDevices => {
            state.tasks.spawn(async move {
                let devices = &context.manager.device_manager.devices;
                match allocate(&context).await {
                    Ok(health) => {
                        context.manager.update_cpusets().await;
                        context
                            .report(Report::DevicesAllocated(health.clone()))
                            .await;
                        // Report any change in device health that the device plugin has sent since the devices were
                        // allocated.
                        let current_health = devices.health(&context.uid);
                        if current_health != health {
                            context.report(Report::DeviceHealth(current_health)).await;
                        }
                    }
                    Err(DeviceError::Placement(error)) => {
                        context.report(Report::PlacementFailed(error)).await
                    }
                    Err(error) => {
                        context
                            .report(Report::DeviceAllocationFailed(error.to_string()))
                            .await
                    }
                }
            });
        }
        Action::ReleaseDevices => {
            let devices = &context.manager.device_manager.devices;
            devices.release(&context.uid, &context.directory);
            state
                .tasks
                .spawn(async move { context.manager.update_cpusets().await });
        }
        Action::PrepareVolumes => {
            state.tasks.spawn(async move {
                context.report(prepare_volumes(&context).await).await;
            });
        }
        Action::RemoveVolumes => {
            state.tasks.spawn(async move {
                let pod = Some(&*context.pod);
                context.manager.mounts.release(&context.directory.volumes());
                volumes::tear_down(&context.manager.volumes, pod, &context.directory).await;
                context.report(Report::VolumesRemoved).await;
            });
        }
        Action::CreateSandbox => {
            state.tasks.spawn(async move {
                let creation = create_sandbox(&context.manager, &context.pod, &context.directory);
                match metrics::time("run_podsandbox", creation).await {
                    Ok(sandboxed) => {
                        let _ = context
                            .sender
                            .send(PodMessage::Sandboxed(Box::new(sandboxed)))
                            .await;
                    }
                    Err(error) => {
                        context
                            .report(Report::SandboxFailed(error.to_string()))
                            .await
                    }
                }
            });
        }
        Action::RemoveSandbox => {
            let removals = std::mem::take(&mut backend.removals);
            state.tasks.spawn(async move {
                for removal in removals {
                    let _ = removal.await;
                }
                while let Err(error) =
                    remove_sandbox(&context.manager, &context.pod, &context.uid).await
                {
                    tracing::warn!(
                        uid = context.uid,
                        error = error.to_string(),
                        "failed to remove a pod sandbox; retrying"
                    );
                    tokio::time::sleep(REMOVE_RETRY_INTERVAL).await;
                }
                context.report(Report::SandboxRemoved).await;
            });
        }
        Action::EnsureImage {
            container,
            image,
            policy,
        } => {
            let Some(spec) = state.container(&container) else {
                return;
            };
            state.tasks.spawn(async move {
                let outcome = start::ensure_image(&context, &spec, &image, &policy).await;
                context
                    .report(Report::Image {
                        container,
                        image,
                        outcome,
                    })
                    .await;
            });
        }
        Action::Start {
            container, attempt, ..
        } => {
            let Some(spec) = state.container(&container) else {
                return;
            };
            backend.directory.prune(&container, attempt);
            pod_logs::publish(&backend.directory, &state.pod, &container, attempt);
            state.tasks.spawn(async move {
                let intercepted = ambient::wait_until_intercepted(
                    &context.manager.ambient,
                    &context.pod,
                    &context.uid,
                    attempt,
                );
                match intercepted.await.map_err(StartFailure::create) {
                    Ok(()) => start::start(&context, &spec, attempt).await,
                    Err(failure) => {
                        context
                            .report(Report::StartFailed {
                                container,
                                attempt,
                                failure,
                            })
                            .await
                    }
                }
            });
        }
        Action::Hook {
            container,
            attempt,
            kind,
            handler,
            timeout_s,
        } => {
            let Some(spec) = state.container(&container) else {
                return;
            };
            state.tasks.spawn(async move {
                let id = container_id(&context.uid, &container, attempt);
                let target = Target {
                    runtime: &context.manager.runtime,
                    id: &id,
                    ip: &context.downward_values.pod_ip,
                    container: &spec,
                    intercepted: context.is_intercepted(),
                };
                let timeout = timeout_s.map(Duration::from_secs);
                let result = probe::hook(&target, &handler, timeout).await;
                let error = result.err().map(|error| error.to_string());
                let hook_name = match kind {
                    HookKind::PostStart => "postStart",
                    HookKind::PreStop => "preStop",
                };
                if let Some(error) = &error {
                    tracing::debug!(id, hook = hook_name, error, "lifecycle hook failed");
                }
                context
                    .report(Report::HookDone {
                        container,
                        attempt,
                        kind,
                        error,
                    })
                    .await;
            });
        }
        Action::Probe {
            container,
            attempt,
            kind,
        } => {
            let Some(spec) = state.container(&container) else {
                return;
            };
            state.tasks.spawn(async move {
                let probe_spec = match kind {
                    ProbeKind::Startup => spec.startup_probe.clone(),
                    ProbeKind::Liveness => spec.liveness_probe.clone(),
                    ProbeKind::Readiness => spec.readiness_probe.clone(),
                };
                let Some(probe_spec) = probe_spec else { return };
                let id = container_id(&context.uid, &container, attempt);
                let target = Target {
                    runtime: &context.manager.runtime,
                    id: &id,
                    ip: &context.downward_values.pod_ip,
                    container: &spec,
                    intercepted: context.is_intercepted(),
                };
                let outcome = probe::probe(&target, &probe_spec).await;
                context
                    .report(Report::Probe {
                        container,
                        attempt,
                        kind,
                        outcome,
                    })
                    .await;
            });
        }
        Action::Signal {
            container,
            attempt,
            signal: name,
            ..
        } => {
            let spec = state.container(&container);
            state.tasks.spawn(async move {
                signal::send(&context, spec.as_ref(), &container, attempt, &name).await;
            });
        }
        Action::Resize { containers, last } => {
            state.tasks.spawn(async move {
                let result = resize::apply_resize(context.clone(), containers, last).await;
                context.report(Report::Resized(Box::new(result))).await;
            });
        }
        // Nothing needs to be started for these actions. They either only update the pod's recorded runtime state, or
        // the pod worker handles them itself.
        Action::Stop { .. }
        | Action::Terminate { .. }
        | Action::BackOffReported { .. }
        | Action::Event(_)
        | Action::RestartAll
        | Action::DeleteObject
        | Action::CleanUp => {}
    }
}

/// Allocates the pod's devices, CPUs and memory. A static pod waits for room, because no controller would replace it.
async fn allocate(context: &Context) -> Result<DeviceHealth, DeviceError> {
    let manager = &context.manager;
    let is_ending = || {
        manager
            .pods
            .get(&context.uid)
            .is_none_or(|handle| handle.snapshot.borrow().runtime.termination.is_some())
    };
    loop {
        match manager
            .device_manager
            .devices
            .allocate(&context.pod, &context.directory)
            .await
        {
            Err(DeviceError::Placement(error))
                if manifest::is_static(&context.pod) && !is_ending() =>
            {
                let event =
                    EventRecord::warning(error.reason(), format!("{error}; retrying"), None);
                manager.context.events.pod(&context.pod, event);
                tokio::time::sleep(PLACEMENT_RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

async fn prepare_volumes(context: &Context) -> Report {
    if let Err(error) = dra::prepare(&context.manager.dra, &context.pod, &context.directory).await {
        return Report::ClaimsFailed(error.to_string());
    }
    let used: Vec<_> = volumes::usage::used(&context.pod).collect();
    match set_up_volumes(context, &used).await {
        Ok(()) => Report::VolumesReady,
        Err(problems) => Report::VolumesFailed(problems),
    }
}

/// Sets up the selected volumes. Returns one error message per failed volume.
pub(super) async fn set_up_volumes(
    context: &Context,
    selected: &[&Volume],
) -> Result<(), Vec<String>> {
    let sources = volumes::payload::Sources {
        pod: &context.pod,
        references: &context.manager.references,
        tokens: &context.manager.tokens,
        downward_values: &context.downward_values,
    };
    volumes::prepare(
        &context.manager.volumes,
        &context.directory,
        &sources,
        selected,
    )
    .await?;
    context
        .manager
        .mounts
        .protect_now(context.directory.volumes());
    volumes::csi::expand::watch_claims(&context.manager.volumes, &context.pod);
    Ok(())
}
