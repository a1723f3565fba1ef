//! A shim's end, and what it means for its container.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio::io::unix::AsyncFd;
use tokio::process::Child;

use crate::cgroup::Cgroup;
use crate::error::ContainerError;
use crate::spec::ContainerSpec;
use crate::state::{
    EXIT_FILE, Exit, RunningState, SHIM_FILE, SHIM_LOG, STATE_FILE, read_json, write_json,
};

/// The exit code where nobody saw the program end.
pub(crate) const LOST_EXIT_CODE: i32 = 255;
/// A shim names itself within milliseconds, and tells only the agent that started it.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) enum ShimProcess {
    Child(Child),
    /// Of an earlier agent; `None` when it has ended already.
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
                // SAFETY: an `OwnedFd` keeps its descriptor open and the same.
                if let Ok(pidfd) = unsafe { AsyncFd::register(pidfd) } {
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

/// Whether an earlier agent got as far as starting a shim. One that is starting is waited for until it has named itself.
pub(crate) async fn shim_was_started(directory: &Path, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        // Before its traces are looked for: it leaves none once it has let go of the lock.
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

/// The exit a shim left, or, where it left none, the end of what it left.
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
        "the shim exited before the container; the container was killed",
        started_at,
    );
    if let Err(error) = write_json(&path, &exit, true) {
        tracing::warn!(container = spec.id, %error, "failed to record the exit of a lost container");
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
