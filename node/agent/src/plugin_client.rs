//! gRPC client helpers for CSI and DRA drivers, including the kubelet plugin registration API.

use crate::error::FileError;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use trireme_proto::registration::registration_client::RegistrationClient;
use trireme_proto::registration::{InfoRequest, PluginInfo, RegistrationStatus};

/// Timeout for calls that only query or register a driver.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A failure to reach a CSI or DRA driver, or a failed call to it. Call errors have the format of gRPC-Go.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PluginError {
    #[error("{} is not a valid socket path", .0.display())]
    InvalidSocketPath(PathBuf),
    #[error(transparent)]
    SocketDirectory(FileError),
    #[error("{}: {cause}", path.display())]
    InvalidEndpoint {
        path: PathBuf,
        cause: tonic::transport::Error,
    },
    #[error("{call}: rpc error: code = {:?} desc = {}", status.code(), status.message())]
    Status { call: &'static str, status: Status },
    #[error(
        "{call}: rpc error: code = DeadlineExceeded desc = no response within {} s",
        limit.as_secs()
    )]
    Timeout { call: &'static str, limit: Duration },
}

/// A gRPC channel to a Unix socket. It connects through the file descriptor of the socket's directory, because the real
/// path may exceed the length limit of a Unix socket address.
pub(crate) struct Socket {
    pub channel: Channel,
    /// Keeps the directory open, because the channel's address refers to its file descriptor.
    _directory: File,
}

impl Socket {
    pub fn at(path: &Path) -> Result<Socket, PluginError> {
        let invalid_path = || PluginError::InvalidSocketPath(path.to_owned());
        let parent = path.parent().ok_or_else(invalid_path)?;
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .ok_or_else(invalid_path)?;

        let directory = File::open(parent)
            .map_err(|cause| PluginError::SocketDirectory(FileError::new(path, cause)))?;
        let address = format!("unix:/proc/self/fd/{}/{name}", directory.as_raw_fd());
        let endpoint =
            Endpoint::from_shared(address).map_err(|cause| PluginError::InvalidEndpoint {
                path: path.to_owned(),
                cause,
            })?;
        Ok(Socket {
            channel: endpoint.connect_lazy(),
            _directory: directory,
        })
    }
}

/// Awaits a gRPC call with a timeout. Errors are formatted as the kubelet formats them.
pub(crate) async fn call_with_timeout<T>(
    call: &'static str,
    limit: Duration,
    pending: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, PluginError> {
    match tokio::time::timeout(limit, pending).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(PluginError::Status { call, status }),
        Err(_) => Err(PluginError::Timeout { call, limit }),
    }
}

/// Calls `GetInfo` on a socket in the plugin registration directory.
pub(super) async fn get_info(path: &Path) -> Result<PluginInfo, PluginError> {
    let socket = Socket::at(path)?;
    let mut plugin = RegistrationClient::new(socket.channel.clone());
    call_with_timeout("GetInfo", QUERY_TIMEOUT, plugin.get_info(InfoRequest {})).await
}

/// Calls `NotifyRegistrationStatus` to report whether registration succeeded.
pub(super) async fn notify_registration_status(
    path: &Path,
    failure: Option<String>,
) -> Result<(), PluginError> {
    let socket = Socket::at(path)?;
    let mut plugin = RegistrationClient::new(socket.channel.clone());
    let status = RegistrationStatus {
        plugin_registered: failure.is_none(),
        error: failure.unwrap_or_default(),
    };
    let pending = plugin.notify_registration_status(status);
    call_with_timeout("NotifyRegistrationStatus", QUERY_TIMEOUT, pending)
        .await
        .map(drop)
}
