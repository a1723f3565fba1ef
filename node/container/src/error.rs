//! Container runtime errors.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The error type of this crate. The `Display` text is suitable for pod status messages and events.
#[derive(Debug, Clone, thiserror::Error, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ContainerError {
    /// The entrypoint could not be executed: it is missing, not executable or in the wrong format. Reported as
    /// `StartError` with exit code 128.
    #[error("{message}")]
    Start { message: String },
    /// Setting up a mount, namespace, user or limit failed. Reported as `ContainerCannotRun` or `CreateContainerError`.
    #[error("{message}")]
    Create { message: String },
    /// The container spec is invalid. `field` is the offending field.
    #[error("{field}: {message}")]
    InvalidSpec { field: String, message: String },
    #[error("container {id} does not exist")]
    NotFound { id: String },
    #[error("container {id} already exists")]
    Exists { id: String },
    #[error("container {id} is not running")]
    NotRunning { id: String },
    /// The shim exited or timed out without replying.
    #[error("container {id}: the shim failed while {operation}: {cause}")]
    Shim {
        id: String,
        operation: String,
        cause: String,
    },
    #[error("failed to {operation} {path}: {cause}", path = path.display())]
    Io {
        operation: String,
        path: PathBuf,
        cause: String,
    },
    #[error("cgroup {path}: failed to {operation}: {cause}")]
    Cgroup {
        path: String,
        operation: String,
        cause: String,
    },
    /// The caller's timeout expired.
    #[error("{operation} timed out after {timeout_ms} ms")]
    Timeout { operation: String, timeout_ms: u64 },
}

impl ContainerError {
    pub(crate) fn io(
        operation: impl Into<String>,
        path: impl AsRef<Path>,
        cause: impl std::fmt::Display,
    ) -> Self {
        ContainerError::Io {
            operation: operation.into(),
            path: path.as_ref().to_path_buf(),
            cause: cause.to_string(),
        }
    }

    pub(crate) fn create(message: impl Into<String>) -> Self {
        ContainerError::Create {
            message: message.into(),
        }
    }

    pub(crate) fn shim(
        id: impl Into<String>,
        operation: impl Into<String>,
        cause: impl std::fmt::Display,
    ) -> Self {
        ContainerError::Shim {
            id: id.into(),
            operation: operation.into(),
            cause: cause.to_string(),
        }
    }

    /// Returns the Kubernetes container status reason for this error.
    pub fn reason(&self) -> &'static str {
        match self {
            ContainerError::Start { .. } => "StartError",
            ContainerError::Create { .. } => "ContainerCannotRun",
            ContainerError::InvalidSpec { .. } => "CreateContainerConfigError",
            _ => "CreateContainerError",
        }
    }
}

/// Formats an OS error in lower case without its errno, for example `no such file or directory`.
pub(crate) fn os_message(error: &std::io::Error) -> String {
    let text = error.to_string();
    match text.find(" (os error") {
        Some(end) => text[..end].to_lowercase(),
        None => text,
    }
}
