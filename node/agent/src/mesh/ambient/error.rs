//! Errors of ambient mesh enrollment.

use crate::context::token::TokenError;
use crate::error::FileError;
use tokio::task::JoinError;
use trireme_network::NetworkError;

/// A failed step of adding a pod to the ambient mesh or of removing it.
#[derive(Debug, thiserror::Error)]
pub(super) enum EnrollmentError {
    #[error("the pod's network namespace was removed")]
    NamespaceRemoved,
    #[error("the node has not received Service default/kubernetes yet")]
    ApiServiceUnknown,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Directory(FileError),
    #[error(transparent)]
    Interception(#[from] NetworkError),
    #[error(transparent)]
    Task(#[from] JoinError),
    /// The node proxy reported that it cannot serve the pod. Contains the proxy's message.
    #[error("{0}")]
    RejectedByProxy(String),
    /// The node proxy has stopped. Contains the cause and the location of its log.
    #[error("{0}")]
    ProxyStopped(String),
    #[error("the proxy is not responding")]
    ProxyNotResponding,
}

/// The error for a container that cannot start because the node proxy did not begin to serve its pod in time.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnrollmentTimeout {
    /// An enrollment attempt has failed. Contains the message of the pod's mesh condition.
    #[error("{0}")]
    AttemptFailed(String),
    #[error("the node proxy is not serving the pod yet")]
    Pending,
}
