//! Watches shim processes and determines the container's exit status when a shim exits.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio::process::Child;

use crate::async_descriptor::AsyncDescriptor;
use crate::cgroup::Cgroup;
use crate::error::ContainerError;
use crate::spec::ContainerSpec;
use crate::state::{
    EXIT_FILE, Exit, RunningState, SHIM_FILE, SHIM_LOG, STATE_FILE, read_json, write_json,
};

/// Exit code reported if the container's real exit status was lost.
pub(crate) const LOST_EXIT_CODE: i32 = 255;
/// Interval for polling a starting shim that was spawned before the node agent restarted. The shim writes `shim.json`
/// within milliseconds. It notifies only the agent process that spawned it, so the restarted agent has to poll for the
/// file.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) enum ShimProcess {
    Child(Child),
    /// A pidfd for a shim started by a previous agent, or `None` if it has already exited.
    Adopted(Option<OwnedFd>),
}

impl ShimProcess {
    pub async fn exited(mut self) {
        self.wait().await;
    }

    async fn wait(&mut self) {
        match self {
            ShimProcess::Child(child) => {
                let _ = child.wait().await;
            }
            ShimProcess::Adopted(None) => {}
            ShimProcess::Adopted(slot @ Some(_)) => {
                let Some(pidfd) = slot.take() else { return };
                if let Ok(pidfd) = AsyncDescriptor::register(pidfd) {
                    let _ = pidfd.readable().await;
                }
            }
        }
    }

    pub async fn kill(&mut self) {
        if let ShimProcess::Child(child) = self {
            let _ = child.start_kill();
        }
        self.wait().await;
    }
}

/// Returns true if a previous agent process started a shim in `directory`. If the shim is still starting, waits until
/// the shim has written its process identity to `shim.json`.
pub(crate) async fn shim_was_started(directory: &Path, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        // Check the shim's lock on its log file before checking its state files. A shim writes no files after it has
        // released that lock. If the lock is free, the state files are therefore final.
        let is_locked =
            File::open(directory.join(SHIM_LOG)).is_ok_and(|log| log.try_lock().is_err());
        let state_files = [SHIM_FILE, STATE_FILE, EXIT_FILE];
        if state_files.iter().any(|file| directory.join(file).exists()) {
            return true;
        }
        if !is_locked || Instant::now() >= deadline {
            return is_locked;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the exit status that the shim recorded. If the shim recorded none, kills the container's remaining processes
/// and records the exit status as lost.
pub(crate) fn read_exit(directory: &Path, spec: &ContainerSpec) -> Exit {
    let path = directory.join(EXIT_FILE);
    match read_json::<Exit>(&path) {
        Ok(Some(exit)) => return exit,
        Ok(None) => {}
        Err(e) => return lost_exit(&spec.id, &e.to_string(), None),
    }
    let started_at = read_json::<RunningState>(&directory.join(STATE_FILE))
        .ok()
        .flatten()
        .map(|s| s.started_at);
    Cgroup::new(spec.cgroup_path()).kill();
    let exit = lost_exit(
        &spec.id,
        "the container was killed because its shim exited while the container was running",
        started_at,
    );
    if let Err(error) = write_json(&path, &exit, true) {
        tracing::warn!(container = spec.id, %error, "failed to record the exit status of a container whose shim has exited");
    }
    exit
}

pub(crate) fn lost_exit(id: &str, cause: &str, started_at: Option<Timestamp>) -> Exit {
    Exit {
        exit_code: LOST_EXIT_CODE,
        signal: None,
        oom_killed: false,
        started_at,
        finished_at: Timestamp::now(),
        error: Some(ContainerError::shim(id, "watching the container", cause)),
    }
}
