//! [`BuildExecutor`]: the interface between the builder and the container runtime that runs its `RUN` commands.

use std::path::PathBuf;

use futures_util::future::BoxFuture;

use crate::dockerfile::{RunDevice, RunNetwork};
use crate::user::ResolvedUser;

/// A `RUN` command to execute in an image's rootfs.
#[derive(Debug, Clone)]
pub struct RunRequest {
    /// Layer directories, base layer first.
    pub layers: Vec<PathBuf>,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    pub cwd: PathBuf,
    pub user: ResolvedUser,
    /// The mounts, parent directories first.
    pub mounts: Vec<RunMount>,
    pub network: RunNetwork,
    pub privileged: bool,
    pub devices: Vec<RunDevice>,
}

#[derive(Debug, Clone)]
pub struct RunMount {
    pub source: RunMountSource,
    /// Absolute path in the container.
    pub target: PathBuf,
    pub read_only: bool,
}

#[derive(Debug, Clone)]
pub enum RunMountSource {
    /// A file or directory on the host, which exists until the command has exited.
    Bind(PathBuf),
    Tmpfs {
        size_bytes: Option<u64>,
    },
}

/// The result of a `RUN` command.
#[derive(Debug, Clone)]
pub struct RunResult {
    pub exit_code: i32,
    /// The OverlayFS upper directory with the files that the `RUN` command changed. The directory is valid until the
    /// next `RUN` command starts.
    pub changes: PathBuf,
    /// Mount points that the container runtime created for the `RUN` command, relative to the rootfs. They are excluded
    /// from the new layer.
    pub mounted: Vec<PathBuf>,
}

/// A build progress event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress<'a> {
    StepStarted {
        step: usize,
        steps: usize,
        instruction: &'a str,
    },
    Pulling {
        image: &'a str,
    },
    StepFinished {
        /// True if the result came from the build cache.
        cached: bool,
    },
    Warning(&'a str),
}

/// The container for a `RUN` instruction could not be started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RunError(pub String);

/// Runs a build's `RUN` commands and receives its progress events.
pub trait BuildExecutor: Send + Sync {
    /// Runs a command to completion. An error means that it could not be started.
    fn run(&self, request: RunRequest) -> BoxFuture<'_, Result<RunResult, RunError>>;
    fn on_progress(&self, progress: Progress<'_>);
}
