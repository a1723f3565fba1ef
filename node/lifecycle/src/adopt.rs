//! Recovers a pod's runtime state after an agent restart, by resetting the actions that were in progress.

use crate::runtime::{
    DeletionState, DeviceState, Failure, ImageState, Instance, PodRuntime, SandboxState, StopStage,
    VolumeState,
};
use jiff::Timestamp;

/// Returns the state of an interrupted setup: a failure whose backoff has already expired. The setup is retried
/// immediately, and if the pod terminates before that, whatever the setup has created is removed.
fn interrupted(reason: &str, what: &str) -> Failure {
    Failure {
        reason: reason.to_owned(),
        message: format!("{what} setup was interrupted"),
        at: Timestamp::MIN,
        failures: 1,
    }
}

pub(crate) fn interrupted_volume_state() -> VolumeState {
    VolumeState::Failed(interrupted("FailedMount", "volume"))
}

impl PodRuntime {
    /// Resets the actions that the previous agent process started, because their results will never be reported.
    /// Container states are left unchanged: the agent updates them separately, by reporting `Started`, `Exited` or
    /// `StartFailed` for each container that it finds in the container runtime.
    ///
    /// `exists` returns true if the container runtime has the container with the given name and attempt.
    pub fn adopt(&mut self, exists: impl Fn(&str, u32) -> bool) {
        if self.devices == DeviceState::Asked {
            self.devices = DeviceState::Doubtful;
        }
        if self.volumes == VolumeState::Preparing {
            self.volumes = interrupted_volume_state();
        } else if self.volumes == VolumeState::Removing {
            self.volumes = VolumeState::Ready;
        }

        match &self.sandbox {
            SandboxState::Creating => {
                self.sandbox =
                    SandboxState::Failed(interrupted("FailedCreatePodSandBox", "sandbox"))
            }
            SandboxState::Removing => {
                let ip = self.ip.clone().unwrap_or_default();
                self.sandbox = SandboxState::Ready { ip };
            }
            _ => {}
        }

        if self.deletion == DeletionState::Asked && !self.gone {
            self.deletion = DeletionState::NotAsked;
        }
        if let Some(resizing) = &mut self.resizing {
            resizing.begun = false;
        }

        for (name, record) in &mut self.containers {
            if let ImageState::Pulling { .. } = record.image {
                record.image = ImageState::Unknown;
            }
            match &mut record.instance {
                Instance::Starting { attempt } if !exists(name, *attempt) => {
                    record.instance = Instance::None;
                }
                Instance::Running {
                    post_start,
                    probes,
                    stopping,
                    ..
                } => {
                    // Mark a postStart hook that was still running at the agent restart as not started, so that it runs
                    // again. Kubernetes delivers hooks at least once.
                    if *post_start == Some(false) {
                        *post_start = None;
                    }
                    for track in [
                        &mut probes.startup,
                        &mut probes.liveness,
                        &mut probes.readiness,
                    ] {
                        track.in_flight = false;
                    }
                    if let Some(stopping) = stopping
                        && stopping.stage == StopStage::Hook
                    {
                        stopping.stage = StopStage::Begun;
                    }
                }
                _ => {}
            }
        }
    }
}
