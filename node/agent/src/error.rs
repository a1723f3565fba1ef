//! Fatal errors of the node agent, and the file error that its components share.

use std::path::{Path, PathBuf};

/// A failed operation on a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}", path.display())]
pub(crate) struct FileError {
    path: PathBuf,
    cause: std::io::Error,
}

impl FileError {
    pub fn new(path: &Path, cause: std::io::Error) -> Self {
        FileError {
            path: path.to_owned(),
            cause,
        }
    }
}

/// An error that stops the agent.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The configuration is invalid.
    #[error("node {name}: {detail}")]
    Config {
        /// The node's name.
        name: String,
        /// The problem and how to fix it.
        detail: String,
    },
    /// Setting up the agent's directories or sockets failed.
    #[error("{operation}: {source}")]
    Io {
        /// The operation that failed.
        operation: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A certificate or key is unusable.
    #[error("TLS: {0}")]
    Tls(String),
    /// Creating the API client failed.
    #[error(transparent)]
    Client(#[from] trireme_client::Error),
    /// The container runtime cannot be opened.
    #[error(transparent)]
    Container(#[from] trireme_container::ContainerError),
    /// The image store cannot be opened.
    #[error(transparent)]
    Image(#[from] trireme_image::ImageError),
    /// Setting up pod networking failed.
    #[error(transparent)]
    Network(#[from] trireme_network::NetworkError),
}

impl AgentError {
    pub(crate) fn io(operation: impl Into<String>, source: std::io::Error) -> Self {
        AgentError::Io {
            operation: operation.into(),
            source,
        }
    }
}
