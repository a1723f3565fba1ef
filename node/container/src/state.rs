//! Persistent container state.
//!
//! A container's state directory holds `spec.json` (the spec), `state.json` (the shim and init processes, once running)
//! and `exit.json` (once exited). Each file is replaced atomically by rename.

use std::fs;
use std::path::Path;

use jiff::Timestamp;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::error::ContainerError;
use crate::process::ProcessIdentity;
use crate::spec::ContainerSpec;

pub(crate) const SPEC_FILE: &str = "spec.json";
pub(crate) const STATE_FILE: &str = "state.json";
pub(crate) const EXIT_FILE: &str = "exit.json";
pub(crate) const SHIM_FILE: &str = "shim.json";
/// The file that receives the shim's stderr. The file stays locked for as long as the shim has it open.
pub(crate) const SHIM_LOG: &str = "shim.log";
pub(crate) const ATTACH_SOCKET: &str = "attach.sock";

/// Exit status of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The process's exit code, or 128 plus the signal number.
    pub exit_code: i32,
    pub signal: Option<i32>,
    /// True if the kernel OOM-killed a process of the container.
    pub oom_killed: bool,
    pub started_at: Option<Timestamp>,
    pub finished_at: Timestamp,
    /// Set if the container's entrypoint never ran (for example `StartError`), or if the container's shim process
    /// disappeared without recording an exit status.
    #[serde(default)]
    pub error: Option<ContainerError>,
}

/// State that the shim writes once the container's entrypoint is running.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RunningState {
    pub shim: ProcessIdentity,
    pub init: ProcessIdentity,
    pub started_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq)]
pub enum ContainerState {
    /// The shim is setting up the container, and the entrypoint has not started.
    Creating,
    Running {
        pid: u32,
        started_at: Timestamp,
    },
    Exited(Exit),
}

/// A container's spec and state, as read from its state directory.
#[derive(Debug, Clone, PartialEq)]
pub struct ContainerStatus {
    pub id: String,
    pub spec: ContainerSpec,
    pub state: ContainerState,
}

impl PartialEq for ContainerError {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl Eq for ContainerError {}

/// Atomically replaces `path` with `value` as JSON. If `durable` is true, also syncs it to disk.
pub(crate) fn write_json<T: Serialize>(
    path: &Path,
    value: &T,
    durable: bool,
) -> Result<(), ContainerError> {
    let bytes = serde_json::to_vec(value).map_err(|e| ContainerError::io("encode", path, e))?;
    let written = match durable {
        true => trireme_atomic_file::replace(path, &bytes),
        false => trireme_atomic_file::replace_unsynced(path, &bytes),
    };
    written.map_err(|e| ContainerError::io("write", path, e))
}

/// Reads a JSON state file. Returns `None` if it is missing or corrupt, for example empty after a power loss. A corrupt
/// file is renamed to `*.broken`, and its state is treated as lost.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ContainerError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(ContainerError::io("read", path, e)),
    };
    match serde_json::from_slice(&bytes) {
        Ok(record) => Ok(Some(record)),
        Err(error) => {
            let aside = path.with_extension("broken");
            tracing::error!(path = %path.display(), %error, aside = %aside.display(), "the state file is corrupt; renaming it with the extension .broken");
            match fs::rename(path, &aside) {
                Ok(()) => Ok(None),
                Err(e) => Err(ContainerError::io("rename corrupt state file", path, e)),
            }
        }
    }
}
