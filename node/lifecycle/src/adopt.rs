//! Taking over after a restart of the agent: what was under way is not any more.

use crate::devices::DeviceState;
use crate::runtime::{
    DeletionState, Failure, ImageState, Instance, PodRuntime, SandboxState, StopStage, VolumeState,
};
use jiff::Timestamp;

/// Done again at once; and if the pod is to end first, what is there of it is taken away.
pub(crate) fn interrupted_volume_state() -> VolumeState {
    VolumeState::Failed(Failure {
        reason: "FailedMount".to_owned(),
        message: "volume setup was interrupted".to_owned(),
        at: Timestamp::MIN,
        failures: 1,
    })
}

impl PodRuntime {
    /// Forgets what a previous agent had begun and nobody will report on. Containers stay as they
    /// are: the agent reports `Started`, `Exited` or `StartFailed` for what it finds.
    ///
    /// `known` says whether the runtime knows an instance of a container, by name and attempt.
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
            SandboxState::Creating => self.sandbox = SandboxState::Absent,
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
                    // A hook whose end nobody saw runs again: hooks are promised at least once.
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
