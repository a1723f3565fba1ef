//! gRPC client helpers for CSI and DRA drivers, including the kubelet plugin registration API.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use trireme_proto::registration::registration_client::RegistrationClient;
use trireme_proto::registration::{InfoRequest, PluginInfo, RegistrationStatus};

/// Timeout for calls that only query or register a driver.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A gRPC channel to a Unix socket. It connects through the file descriptor of the socket's directory, because the real
/// path may exceed the length limit of a Unix socket address.
pub(crate) struct Socket {
    pub channel: Channel,
    /// Keeps the directory open, because the channel's address refers to its file descriptor.
    _directory: File,
}

impl Socket {
    pub fn at(path: &Path) -> Result<Socket, String> {
        let name = path.file_name().and_then(|name| name.to_str());
        let (Some(parent), Some(name)) = (path.parent(), name) else {
            return Err(format!("{} is not a valid socket path", path.display()));
        };
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
        let directory = File::open(parent).map_err(|error| failed(&error))?;
        let address = format!("unix:/proc/self/fd/{}/{name}", directory.as_raw_fd());
        let endpoint = Endpoint::from_shared(address).map_err(|error| failed(&error))?;
        Ok(Socket {
            channel: endpoint.connect_lazy(),
            _directory: directory,
        })
    }
}

/// Awaits a gRPC call with a timeout. Errors are formatted as the kubelet formats them.
pub(crate) async fn call_with_timeout<T>(
    call: &str,
    limit: Duration,
    pending: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    let (code, message) = match tokio::time::timeout(limit, pending).await {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) => (format!("{:?}", status.code()), status.message().to_owned()),
        Err(_) => {
            let message = format!("no response within {} s", limit.as_secs());
            ("DeadlineExceeded".to_owned(), message)
        }
    };
    Err(format!("{call}: rpc error: code = {code} desc = {message}"))
}

/// Calls `GetInfo` on a socket in the plugin registration directory.
pub(super) async fn get_info(path: &Path) -> Result<PluginInfo, String> {
    let socket = Socket::at(path)?;
    let mut plugin = RegistrationClient::new(socket.channel.clone());
    call_with_timeout("GetInfo", QUERY_TIMEOUT, plugin.get_info(InfoRequest {})).await
}

/// Calls `NotifyRegistrationStatus` to report whether registration succeeded.
pub(super) async fn notify_registration_status(
    path: &Path,
    outcome: Result<(), &str>,
) -> Result<(), String> {
    let socket = Socket::at(path)?;
    let mut plugin = RegistrationClient::new(socket.channel.clone());
    let status = RegistrationStatus {
        plugin_registered: outcome.is_ok(),
        error: outcome.err().unwrap_or_default().to_owned(),
    };
    let pending = plugin.notify_registration_status(status);
    call_with_timeout("NotifyRegistrationStatus", QUERY_TIMEOUT, pending)
        .await
        .map(drop)
}
