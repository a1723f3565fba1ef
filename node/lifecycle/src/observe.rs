//! State transitions of `PodRuntime`: records started actions and applies reports.

use crate::action::{Action, EventRecord, HookKind, ProbeKind};
use crate::backoff::{self, BackOff};

use crate::report::{ImageOutcome, ProbeOutcome, Report, StartFailure};
use crate::runtime::{
    CONFIG_ERROR, ContainerRuntime, DeletionState, DeviceState, Exit, Failure, ImageState,
    Instance, PodRuntime, Probes, RUN_ERROR, SandboxState, StopReason, StopStage, Stopping,
    Termination, VolumeState,
};
use crate::time::seconds_between;
use crate::{adopt, csi, probes, spec, stop};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

fn failure(before: u32, reason: &str, message: String, at: Timestamp) -> Failure {
    Failure {
        reason: reason.to_owned(),
        message,
        at,
        failures: before.saturating_add(1),
    }
}

impl PodRuntime {
    /// Updates the pod's runtime state to record that the node agent has started `action`.
    pub fn begin(&mut self, action: &Action, now: Timestamp) {
        match action {
            Action::AllocateDevices => self.devices = DeviceState::Asked,
            Action::ReleaseDevices => self.devices = DeviceState::Absent,
            Action::PrepareVolumes => self.volumes = VolumeState::Preparing,
            Action::CreateSandbox => self.sandbox = SandboxState::Creating,
            Action::RemoveSandbox => self.sandbox = SandboxState::Removing,
            Action::RemoveVolumes => self.volumes = VolumeState::Removing,
            Action::DeleteObject => self.deletion = DeletionState::Asked,
            Action::RestartAll => {
                self.restarting = None;
                self.next_sandbox_attempt();
            }
            Action::EnsureImage {
                container, image, ..
            } => {
                let record = self.record(container);
                let before = record.asked_image.replace(image.clone());
                let is_same = before.is_none_or(|before| before == *image);
                let failures = match &record.image {
                    ImageState::Failed(failure) if is_same => failure.failures,
                    _ => 0,
                };
                record.image = ImageState::Pulling { failures };
            }
            Action::Start {
                container,
                attempt,
                image,
                ..
            } => {
                let record = self.record(container);
                record.replace = false;
                record.clear_old_resources();
                let previous_image = record.started_image.replace(image.clone());
                if previous_image.is_some_and(|previous| previous != *image) {
                    record.back_off = None;
                }
                if let Some(exit) = &record.last_exit {
                    record.back_off =
                        Some(BackOff::next(record.back_off.as_ref(), exit.finished_at));
                }
                record.back_off_told = false;
                if let ImageState::Ready { reference, id } = &record.image {
                    record.running_image = Some((reference.clone(), id.clone()));
                }
                record.instance = Instance::Starting { attempt: *attempt };
            }
            Action::Hook {
                container, kind, ..
            } => {
                if let Instance::Running {
                    post_start,
                    stopping,
                    ..
                } = &mut self.record(container).instance
                {
                    match kind {
                        HookKind::PostStart => *post_start = Some(false),
                        HookKind::PreStop => {
                            if let Some(stopping) = stopping {
                                stopping.stage = StopStage::Hook;
                            }
                        }
                    }
                }
            }
            Action::Probe {
                container, kind, ..
            } => {
                if let Instance::Running { probes, .. } = &mut self.record(container).instance {
                    let track = probes::track_mut(probes, *kind);
                    track.in_flight = true;
                    // While the probe is running, `next_at` holds its start time. When the probe finishes, the period
                    // is added to `next_at`, so the next run is due one period after this run started.
                    track.next_at = Some(now);
                }
            }
            Action::Stop {
                container,
                reason,
                grace_s,
                ..
            } => {
                let record = self.record(container);
                record.replace |= matches!(reason, StopReason::ImageChanged | StopReason::Resized);
                if let Instance::Running { stopping, .. } = &mut record.instance {
                    match stopping {
                        None => {
                            *stopping = Some(Stopping {
                                reason: *reason,
                                since: now,
                                grace_s: *grace_s,
                                stage: StopStage::Begun,
                            });
                        }
                        Some(stopping) => shorten_grace_period(stopping, *grace_s, now),
                    }
                }
            }
            Action::Signal {
                container,
                signal,
                grace_s,
                ..
            } => {
                if let Instance::Running {
                    stopping: Some(stopping),
                    ..
                } = &mut self.record(container).instance
                {
                    stopping.stage = if signal == stop::KILL {
                        StopStage::Killed { at: now }
                    } else {
                        StopStage::Signalled {
                            kill_at: backoff::after_s(
                                now,
                                i64::try_from(*grace_s).unwrap_or(i64::MAX / 1000),
                            ),
                        }
                    };
                }
            }
            Action::Terminate { grace_s, outcome } => {
                match &mut self.termination {
                    None => {
                        self.termination = Some(Termination {
                            since: now,
                            grace_s: *grace_s,
                        });
                    }
                    Some(termination) => {
                        let elapsed = seconds_between(termination.since, now);
                        termination.grace_s =
                            termination.grace_s.min(elapsed.saturating_add(*grace_s));
                    }
                }
                if self.outcome.is_none() {
                    self.outcome.clone_from(outcome);
                }
            }
            Action::Resize { .. } => {
                if let Some(resizing) = &mut self.resizing {
                    resizing.begun = true;
                }
            }
            Action::BackOffReported { container } => self.record(container).back_off_told = true,
            Action::Event(_) | Action::CleanUp => {}
        }
    }

    /// Updates the pod's runtime state from a `Report`, which is the result of an action or another change on the node.
    /// Returns the Kubernetes events to record for the pod.
    pub fn observe(&mut self, pod: &Pod, report: Report, now: Timestamp) -> Vec<EventRecord> {
        let mut events = Vec::new();
        match report {
            Report::DevicesAllocated(health) => {
                self.devices = DeviceState::Given;
                self.device_health = health;
            }
            Report::DeviceAllocationFailed(cause) => {
                let message = format!("Allocate failed due to {cause}, which is unexpected");
                events.extend(self.reject_allocation("UnexpectedAdmissionError", message));
            }
            Report::PlacementFailed(error) => {
                events.extend(self.reject_allocation(error.reason(), error.to_string()));
            }
            Report::DeviceHealth(health) => self.device_health = health,
            Report::VolumesReady => self.volumes = VolumeState::Ready,
            Report::VolumesFailed(problems) => {
                return self.fail_volume_setup("FailedMount", problems, now);
            }
            Report::ClaimsFailed(cause) => {
                let problem = format!("Failed to prepare dynamic resources: {cause}");
                return self.fail_volume_setup("FailedPrepareDynamicResources", vec![problem], now);
            }
            Report::AttachLimitExceeded(volume) => {
                if self.outcome.is_none() && self.termination.is_none() {
                    let (outcome, event) = csi::attach_limit_failure(&volume);
                    events.push(event);
                    self.outcome = Some(outcome);
                }
            }
            Report::VolumesLost => {
                if self.volumes == VolumeState::Ready {
                    self.volumes = adopt::interrupted_volume_state();
                }
            }
            Report::VolumesRemoved => {
                self.volumes = VolumeState::Absent;
                self.failed_mounts = 0;
            }
            Report::SandboxReady { ip, second_ip } => {
                self.ip = Some(ip.clone());
                self.second_ip = second_ip;
                self.sandbox = SandboxState::Ready { ip };
                self.failed_sandboxes = 0;
                self.next_sandbox_attempt();
            }
            Report::Evicted(outcome) => {
                if self.outcome.is_none() && self.termination.is_none() {
                    let message = outcome.message.clone();
                    events.push(EventRecord::warning("Evicted", message, None));
                    self.outcome = Some(outcome);
                }
            }
            Report::SandboxFailed(message) => {
                let title = format!("Failed to create pod sandbox: {message}");
                events.push(EventRecord::warning("FailedCreatePodSandBox", title, None));
                let before = self.failed_sandboxes;
                self.failed_sandboxes = before.saturating_add(1);
                self.sandbox =
                    SandboxState::Failed(failure(before, "FailedCreatePodSandBox", message, now));
            }
            Report::SandboxRemoved => self.sandbox = SandboxState::Absent,
            Report::SandboxLost => {
                if matches!(self.sandbox, SandboxState::Ready { .. }) {
                    self.sandbox = SandboxState::Absent;
                    // The sandbox may have been lost in a reboot, after which some of the pod's devices may be missing.
                    // Mark the device allocation as uncertain, so that the devices are allocated again.
                    if self.devices == DeviceState::Given {
                        self.devices = DeviceState::Doubtful;
                    }
                    events.push(EventRecord::normal(
                        "SandboxChanged",
                        "Pod sandbox changed, it will be killed and re-created.".to_owned(),
                        None,
                    ));
                }
            }
            Report::Image {
                container,
                image,
                outcome,
            } => self.observe_image(&container, &image, outcome, now, &mut events),
            Report::Started {
                container,
                attempt,
                id,
                at,
            } => self.observe_started(&container, attempt, id, at, &mut events),
            Report::RunsAs { container, user } => self.record(&container).user = Some(user),
            Report::StartFailed {
                container,
                attempt,
                failure,
            } => self.observe_start_failed(&container, attempt, failure, now, &mut events),
            Report::Exited {
                container,
                attempt,
                exit_code,
                signal,
                oom_killed,
                message,
                at,
            } => {
                self.restart_all_after(pod, &container, attempt, exit_code);
                let current_sandbox = self.sandbox_attempt;
                let record = self.record(&container);
                let (id, started_at, sandbox) = match &record.instance {
                    Instance::Running {
                        attempt: running,
                        id,
                        started_at,
                        sandbox,
                        ..
                    } if *running == attempt => (id.clone(), Some(*started_at), *sandbox),
                    // The container exited before the agent reported its start, so its container ID and start time are
                    // unknown.
                    Instance::Starting { attempt: starting } if *starting == attempt => {
                        (String::new(), None, current_sandbox)
                    }
                    _ => return events,
                };
                let reason = match (oom_killed, exit_code) {
                    (true, _) => "OOMKilled",
                    (false, 0) => "Completed",
                    (false, _) => "Error",
                };
                record.attempts = record.attempts.max(attempt.saturating_add(1));
                record.end(Exit {
                    attempt,
                    id,
                    exit_code,
                    signal,
                    reason: reason.to_owned(),
                    message,
                    started_at,
                    finished_at: at,
                    sandbox,
                });
            }
            Report::HookDone {
                container,
                attempt,
                kind,
                error,
            } => self.observe_hook(pod, &container, attempt, kind, error, now, &mut events),
            Report::Probe {
                container,
                attempt,
                kind,
                outcome,
            } => {
                let probe = spec::containers(pod)
                    .into_iter()
                    .find(|found| found.container.name == container)
                    .and_then(|found| probes::spec_of(&found.container, kind).cloned());
                let Instance::Running {
                    attempt: running,
                    probes,
                    stopping,
                    ..
                } = &mut self.record(&container).instance
                else {
                    return events;
                };
                let Some(probe) = probe else { return events };
                if *running != attempt {
                    return events;
                }
                let passed_before = probes::track(probes, kind).passing;
                let track = probes::track_mut(probes, kind);
                probes::observe(track, &probe, &outcome, now);
                if kind == ProbeKind::Startup && track.passing && !passed_before {
                    // Run the readiness probe as soon as the startup probe passes.
                    probes.readiness.next_at = None;
                }
                if stopping.is_none() || kind == ProbeKind::Readiness {
                    let event = match outcome {
                        ProbeOutcome::Success => None,
                        ProbeOutcome::Warning(output) => {
                            let message = format!("{} probe warning: {output}", kind.title());
                            events.push(EventRecord::warning(
                                "ProbeWarning",
                                message,
                                Some(&container),
                            ));
                            None
                        }
                        ProbeOutcome::Failure(output) => {
                            Some(format!("{} probe failed: {output}", kind.title()))
                        }
                        ProbeOutcome::Unknown(output) => Some(format!(
                            "{} probe errored and resulted in unknown state: {output}",
                            kind.title()
                        )),
                    };
                    if let Some(message) = event {
                        events.push(EventRecord::warning("Unhealthy", message, Some(&container)));
                    }
                }
            }
            Report::ResizeEvaluated {
                requested,
                generation,
                rejection,
            } => events
                .extend(self.observe_resize_admission(pod, *requested, generation, rejection, now)),
            Report::Resized(result) => events.extend(self.observe_resized(pod, *result, now)),
            Report::TryAgain => {
                if let VolumeState::Failed(failure) = &mut self.volumes {
                    failure.at = Timestamp::MIN;
                }
                for record in self.containers.values_mut() {
                    if let Some(failure) = &mut record.start_failure
                        && failure.reason == CONFIG_ERROR
                    {
                        failure.at = Timestamp::MIN;
                    }
                }
            }
            Report::Deleted => {
                self.gone = true;
                self.deletion = DeletionState::Asked;
            }
            Report::DeleteFailed => {
                if !self.gone {
                    self.deletion = DeletionState::Failed(now);
                }
            }
        }
        events
    }

    fn record(&mut self, container: &str) -> &mut ContainerRuntime {
        self.containers.entry(container.to_owned()).or_default()
    }

    /// Increments the pod's sandbox attempt number and marks every container as not yet started. Init containers and
    /// sidecars then run again, as they must in a new sandbox.
    fn next_sandbox_attempt(&mut self) {
        self.sandbox_attempt = self.sandbox_attempt.saturating_add(1);
        for record in self.containers.values_mut() {
            record.was_started = false;
        }
    }

    fn fail_volume_setup(
        &mut self,
        reason: &str,
        problems: Vec<String>,
        now: Timestamp,
    ) -> Vec<EventRecord> {
        let failure = failure(self.failed_mounts, reason, problems.join("; "), now);
        self.failed_mounts = failure.failures;
        self.volumes = VolumeState::Failed(failure);
        let event = |problem| EventRecord::warning(reason, problem, None);
        problems.into_iter().map(event).collect()
    }

    fn observe_image(
        &mut self,
        container: &str,
        image: &str,
        outcome: ImageOutcome,
        now: Timestamp,
        events: &mut Vec<EventRecord>,
    ) {
        let record = self.record(container);
        let ImageState::Pulling { failures } = record.image else {
            return;
        };
        let name = Some(container);
        match outcome {
            ImageOutcome::Pulling => {
                let message = format!("Pulling image \"{image}\"");
                events.push(EventRecord::normal("Pulling", message, name));
            }
            ImageOutcome::Present { reference, id } => {
                let message = format!("Container image \"{image}\" already present on machine");
                events.push(EventRecord::normal("Pulled", message, name));
                record.image = ImageState::Ready { reference, id };
            }
            ImageOutcome::Pulled {
                reference,
                id,
                took,
                size_bytes,
            } => {
                let message = format!(
                    "Successfully pulled image \"{image}\" in {took} ({took} including waiting). Image size: {size_bytes} bytes."
                );
                events.push(EventRecord::normal("Pulled", message, name));
                record.image = ImageState::Ready { reference, id };
            }
            ImageOutcome::Failed { reason, message } => {
                let event = match reason.as_str() {
                    "ErrImageNeverPull" => message.clone(),
                    "InvalidImageName" => {
                        format!("Failed to apply default image tag \"{image}\": {message}")
                    }
                    _ => format!("Failed to pull image \"{image}\": {message}"),
                };
                let event_reason = match reason.as_str() {
                    "ErrImageNeverPull" => "ErrImageNeverPull",
                    "InvalidImageName" => "InspectFailed",
                    _ => "Failed",
                };
                events.push(EventRecord::warning(event_reason, event, name));
                events.push(EventRecord::warning(
                    "Failed",
                    format!("Error: {reason}"),
                    name,
                ));
                record.back_off_told = false;
                record.image = ImageState::Failed(failure(failures, &reason, message, now));
            }
        }
    }

    fn observe_started(
        &mut self,
        container: &str,
        attempt: u32,
        id: String,
        at: Timestamp,
        events: &mut Vec<EventRecord>,
    ) {
        let sandbox = self.sandbox_attempt;
        let record = self.record(container);
        if record.instance != (Instance::Starting { attempt }) {
            return;
        }

        record.attempts = record.attempts.max(attempt.saturating_add(1));
        record.start_failure = None;
        record.instance = Instance::Running {
            attempt,
            id,
            started_at: at,
            sandbox,
            post_start: None,
            probes: Probes::default(),
            stopping: None,
        };

        let name = Some(container);
        events.push(EventRecord::normal(
            "Created",
            format!("Created container: {container}"),
            name,
        ));
        events.push(EventRecord::normal(
            "Started",
            format!("Started container {container}"),
            name,
        ));
    }

    fn observe_start_failed(
        &mut self,
        container: &str,
        attempt: u32,
        cause: StartFailure,
        now: Timestamp,
        events: &mut Vec<EventRecord>,
    ) {
        let sandbox = self.sandbox_attempt;
        let record = self.record(container);
        if record.instance != (Instance::Starting { attempt }) {
            return;
        }

        let before = record.start_failure.as_ref().map_or(0, |f| f.failures);
        record.instance = Instance::None;
        let (reason, message) = match cause {
            StartFailure::Config(message) => (CONFIG_ERROR, message),
            StartFailure::Create(message) => ("CreateContainerError", message),
            StartFailure::Run { id, message } => {
                record.attempts = record.attempts.max(attempt.saturating_add(1));
                record.end(Exit {
                    attempt,
                    id,
                    exit_code: 128,
                    signal: None,
                    reason: "StartError".to_owned(),
                    message: message.clone(),
                    started_at: None,
                    finished_at: now,
                    sandbox,
                });
                (RUN_ERROR, message)
            }
        };
        events.push(EventRecord::warning(
            "Failed",
            format!("Error: {message}"),
            Some(container),
        ));
        record.start_failure = Some(failure(before, reason, message, now));
    }

    fn observe_hook(
        &mut self,
        pod: &Pod,
        container: &str,
        attempt: u32,
        kind: HookKind,
        error: Option<String>,
        now: Timestamp,
        events: &mut Vec<EventRecord>,
    ) {
        let Instance::Running {
            attempt: running,
            post_start,
            stopping,
            ..
        } = &mut self.record(container).instance
        else {
            return;
        };
        if *running != attempt {
            return;
        }

        match kind {
            HookKind::PostStart => {
                *post_start = Some(true);
                if let Some(error) = error {
                    let message = format!("PostStartHook failed: {error}");
                    events.push(EventRecord::warning(
                        "FailedPostStartHook",
                        message,
                        Some(container),
                    ));
                    let message = format!("FailedPostStartHook: {error}");
                    events.push(EventRecord::normal("Killing", message, Some(container)));
                    if stopping.is_none() {
                        *stopping = Some(Stopping {
                            reason: StopReason::PostStart,
                            since: now,
                            grace_s: spec::grace_s(pod),
                            // The container is stopped because its postStart hook failed. Skip its preStop hook by
                            // marking that hook as done.
                            stage: StopStage::HookDone,
                        });
                    }
                }
            }
            HookKind::PreStop => {
                if let Some(error) = error {
                    let message = format!("PreStopHook failed: {error}");
                    events.push(EventRecord::warning(
                        "FailedPreStopHook",
                        message,
                        Some(container),
                    ));
                }
                if let Some(stopping) = stopping
                    && stopping.stage == StopStage::Hook
                {
                    stopping.stage = StopStage::HookDone;
                }
            }
        }
    }
}

impl ContainerRuntime {
    fn end(&mut self, exit: Exit) {
        self.previous_exit = self.last_exit.take();
        self.last_exit = Some(exit);
        self.instance = Instance::None;
        self.image = ImageState::Unknown;
        self.back_off_told = false;
    }
}

/// Shortens the grace period of a container that is already stopping, so that it ends at most `grace_s` seconds from
/// now.
fn shorten_grace_period(stopping: &mut Stopping, grace_s: u64, now: Timestamp) {
    let elapsed = seconds_between(stopping.since, now);
    stopping.grace_s = stopping.grace_s.min(elapsed.saturating_add(grace_s));
    if let StopStage::Signalled { kill_at } = &mut stopping.stage {
        let new_deadline = backoff::after_s(now, i64::try_from(grace_s).unwrap_or(i64::MAX / 1000));
        *kill_at = (*kill_at).min(new_deadline);
    }
}
