//! Calling a driver at its socket.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use trireme_proto::registration::registration_client::RegistrationClient;
use trireme_proto::registration::{InfoRequest, PluginInfo, RegistrationStatus};

/// How long a driver gets to say who it is.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A socket, by way of its directory: its own path may be longer than an address holds.
pub(crate) struct Socket {
    pub channel: Channel,
    /// What the address names, as long as it is open.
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

/// Waits for an answer. What goes wrong is told as the kubelet tells it.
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

/// Who listens at a socket of the registrations' directory.
pub(super) async fn get_info(path: &Path) -> Result<PluginInfo, String> {
    let socket = Socket::at(path)?;
    let mut plugin = RegistrationClient::new(socket.channel.clone());
    call_with_timeout("GetInfo", QUERY_TIMEOUT, plugin.get_info(InfoRequest {})).await
}

/// Tells it whether the node took it.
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
