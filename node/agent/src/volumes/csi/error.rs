//! Errors of CSI driver registration and of CSI volume operations.

use crate::context::token::TokenError;
use crate::error::FileError;
use crate::plugin_client::PluginError;
use std::io;
use std::path::PathBuf;
use tonic::Code;

/// A failure to register a CSI driver, or to mount or unmount one of its volumes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CsiError {
    #[error(
        "driver {name:?} supports CSI versions [{}], but this node requires version 1",
        versions.join(", ")
    )]
    UnsupportedVersions { name: String, versions: Vec<String> },
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    DriverNotRegistered(String),
    #[error(transparent)]
    Driver(#[from] PluginError),
    #[error("failed to read CSIDriver {name:?}: {cause}")]
    ReadDriverObject { name: String, cause: ReadError },
    #[error("failed to get secret {namespace}/{name} for the volume: {cause}")]
    ReadSecret {
        namespace: String,
        name: String,
        cause: trireme_client::Error,
    },
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("failed to read VolumeAttachment {name}: {cause}")]
    ReadAttachment { name: String, cause: ReadError },
    #[error(
        "waiting for the controller of driver {driver} to attach the volume to this node (VolumeAttachment \
         {attachment})"
    )]
    NotAttached { driver: String, attachment: String },
    #[error("VolumeAttachment {0}: the volume is being detached from this node")]
    Detaching(String),
    #[error("the agent is shutting down")]
    ShuttingDown,
    #[error("the pod is terminating")]
    PodTerminating,
    #[error("applyFSGroup failed: {0}")]
    FsGroup(io::Error),
    #[error("{} is still mounted", .0.display())]
    StillMounted(PathBuf),
    #[error(transparent)]
    MountPoint(#[from] io::Error),
    #[error(transparent)]
    Record(#[from] FileError),
}

/// A failure to get an object from the API server or to decode it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Api(trireme_client::Error),
    #[error(transparent)]
    Decode(serde_json::Error),
}

/// Returns the gRPC code of a call that the driver has finished with an error. Returns `None` if the operation may still
/// be in progress.
pub(super) fn final_code(error: &PluginError) -> Option<Code> {
    let PluginError::Status { status, .. } = error else {
        return None;
    };
    match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Unavailable
        | Code::ResourceExhausted
        | Code::Aborted => None,
        code => Some(code),
    }
}

/// Returns true if the driver rejected a call, so that there is nothing to undo. `Internal` and `Unknown` can also mean
/// partial work or a broken connection, and `AlreadyExists` means that an earlier call took effect.
pub(super) fn is_rejection(error: &PluginError) -> bool {
    final_code(error)
        .is_some_and(|code| !matches!(code, Code::Internal | Code::Unknown | Code::AlreadyExists))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncertain_outcomes_are_not_rejections() {
        let error = |code| PluginError::Status {
            call: "NodeStageVolume",
            status: tonic::Status::new(code, "failed"),
        };
        assert!(is_rejection(&error(Code::InvalidArgument)));
        for code in [
            Code::DeadlineExceeded,
            Code::Aborted,
            Code::Internal,
            Code::Unknown,
        ] {
            assert!(!is_rejection(&error(code)));
        }
    }
}
