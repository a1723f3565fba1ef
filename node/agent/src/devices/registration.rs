//! Device plugin registration: serves `kubelet.sock` and watches the devices of each registered plugin.

use super::plugin::{DevicePluginError, Plugin, Timeouts};
use super::{DeviceManager, TooManyResources};
use crate::context::mailbox::PodMessage;
use crate::grpc_socket::{self, Handler, convert_response};
use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::Full;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Component, Path};
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::codegen::Service;
use tonic::{Request, Response, Status};
use trireme_node_lifecycle::Report;
use trireme_node_lifecycle::devices::is_extended;
use trireme_proto::deviceplugin::registration_server::{Registration, RegistrationServer};
use trireme_proto::deviceplugin::{Empty, RegisterRequest};
use trireme_sync::lock;

/// The device plugin directory, relative to the kubelet directory.
pub(crate) const DIRECTORY: &str = "device-plugins";
/// The registration socket. Plugins create their own sockets in the same directory.
pub(super) const SOCKET: &str = "kubelet.sock";
/// The supported device plugin API version.
const VERSION: &str = "v1beta1";
/// Limit on concurrent connections to the device plugin registration socket. Each plugin makes only one call, but some
/// plugins keep their connection open afterwards, which occupies a blocking thread.
const MAX_CONNECTIONS: usize = 256;

/// The reason that a device plugin could not be registered.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error(transparent)]
    Invalid(#[from] InvalidRequest),
    #[error(transparent)]
    Plugin(#[from] DevicePluginError),
    #[error(transparent)]
    TooManyResources(#[from] TooManyResources),
}

/// The invalid field of a `RegisterRequest`, with its value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum InvalidRequest {
    #[error(
        "requested API version {0:?} is not supported by kubelet. Supported version is [{VERSION:?}]"
    )]
    Version(String),
    #[error("the ResourceName {0:?} is invalid")]
    ResourceName(String),
    #[error(
        "the endpoint {0:?} must be a relative path inside the directory that contains {SOCKET}"
    )]
    Endpoint(String),
}

/// State shared by all registration calls.
struct Registrar {
    manager: Arc<DeviceManager>,
    directory: File,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

/// Returns a short path, through `/proc/self/fd`, to a socket in the plugin directory. Socket paths are limited to 108
/// bytes, and the directory's real path may be longer than that.
fn short_socket_path(directory: &File, name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", directory.as_raw_fd())
}

/// Creates the directory `path`, removes its sockets, and listens on `kubelet.sock` in it.
pub(super) fn listen(path: &Path) -> io::Result<(File, UnixListener)> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o750).create(path)?;
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        // Remove the existing sockets. Each plugin watches its own socket and registers again when the socket is
        // removed.
        if entry.file_type()?.is_socket() {
            std::fs::remove_file(entry.path())?;
        }
    }
    let directory = File::open(path)?;
    let listener = std::os::unix::net::UnixListener::bind(short_socket_path(&directory, SOCKET))?;
    listener.set_nonblocking(true)?;
    Ok((directory, UnixListener::from_std(listener)?))
}

/// Accepts registrations and watches the registered plugins until `shutdown`.
pub(crate) async fn serve(manager: Arc<DeviceManager>, shutdown: CancellationToken) {
    let path = manager.context.config.data.join(DIRECTORY);
    while !shutdown.is_cancelled() {
        let (directory, listener) = match listen(&path) {
            Ok(listening) => listening,
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "failed to listen on the registration socket; device plugins cannot register");
                return;
            }
        };
        let stop = shutdown.child_token();
        *lock(&manager.registration) = Some(stop.clone());
        serve_socket(manager.clone(), directory, listener, stop).await;
    }
}

impl DeviceManager {
    /// Creates the registration socket again if it has been deleted, and then returns true. The plugins register again, as
    /// after a restart of the agent.
    pub fn restore_registration_socket(&self) -> bool {
        let socket = self.context.config.data.join(DIRECTORY).join(SOCKET);
        let server = lock(&self.registration).take_if(|_| !socket.exists());
        server.inspect(CancellationToken::cancel).is_some()
    }
}

async fn serve_socket(
    manager: Arc<DeviceManager>,
    directory: File,
    listener: UnixListener,
    shutdown: CancellationToken,
) {
    let registrar = Arc::new(Registrar {
        manager,
        directory,
        tasks: TaskTracker::new(),
        shutdown: shutdown.clone(),
    });

    let service = RegistrationServer::new(RegistrationService(registrar.clone()));
    let handler: Handler = Arc::new(move |request: http::Request<Bytes>| {
        let call = service.clone().call(request.map(Full::new));
        call.map(|Ok(response)| Ok(convert_response(response)))
            .boxed_local()
    });
    grpc_socket::accept_connections(&handler, listener, MAX_CONNECTIONS, shutdown).await;

    registrar.tasks.close();
    registrar.tasks.wait().await;
}

struct RegistrationService(Arc<Registrar>);

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let request = request.into_inner();
        let resource = request.resource_name.clone();
        match connect_plugin(self.0.clone(), request).await {
            Ok(()) => {
                tracing::info!(resource, "device plugin registered");
                Ok(Response::new(Empty {}))
            }
            Err(error) => {
                let cause = error.to_string();
                tracing::warn!(resource, cause, "failed to register a device plugin");
                // The kubelet returns every registration error with the code `UNKNOWN`.
                Err(Status::unknown(cause))
            }
        }
    }
}

async fn connect_plugin(
    registrar: Arc<Registrar>,
    request: RegisterRequest,
) -> Result<(), RegistrationError> {
    let resource = request.resource_name;
    let endpoint = request.endpoint;
    validate_registration(&request.version, &resource, &endpoint)?;
    let socket = short_socket_path(&registrar.directory, &endpoint);
    let plugin = Plugin::connect(&resource, &socket, Timeouts::DEFAULT).await?;
    let number = registrar
        .manager
        .devices
        .register(&resource, plugin.clone())?;
    let watcher = registrar.clone();
    registrar.tasks.spawn(async move {
        let shutdown = watcher.shutdown.clone();
        tokio::select! {
            () = watch_devices(&watcher.manager, &resource, &plugin, number) => {}
            () = shutdown.cancelled() => {}
        }
    });
    Ok(())
}

/// Validates a registration request. Version and resource name errors use the kubelet's messages.
fn validate_registration(
    version: &str,
    resource: &str,
    endpoint: &str,
) -> Result<(), InvalidRequest> {
    if version != VERSION {
        return Err(InvalidRequest::Version(version.to_owned()));
    }
    if !is_extended(resource) {
        return Err(InvalidRequest::ResourceName(resource.to_owned()));
    }
    let mut parts = Path::new(endpoint).components();
    let is_inside = !endpoint.is_empty() && parts.all(|part| matches!(part, Component::Normal(_)));
    match is_inside {
        true => Ok(()),
        false => Err(InvalidRequest::Endpoint(endpoint.to_owned())),
    }
}

/// Applies each device list that a plugin sends, until the plugin disconnects or a newer registration replaces it.
async fn watch_devices(manager: &DeviceManager, resource: &str, plugin: &Plugin, number: u64) {
    let reason = match plugin.list_and_watch().await {
        Ok(mut stream) => loop {
            match stream.next().await {
                Ok(devices) => {
                    if !manager.devices.update_devices(resource, number, devices) {
                        return;
                    }
                    notify_change(manager, resource).await;
                }
                Err(cause) => break cause,
            }
        },
        Err(cause) => cause,
    };
    if manager
        .devices
        .disconnect(resource, number, trireme_client::now())
    {
        tracing::warn!(
            resource,
            reason = reason.to_string(),
            "device plugin disconnected"
        );
        notify_change(manager, resource).await;
    }
}

/// Sends the current device health to the pods that use the resource, and requests a node status update.
async fn notify_change(manager: &DeviceManager, resource: &str) {
    for (uid, health) in manager.devices.holders(resource) {
        let Some(handle) = manager.pods.get(&uid) else {
            continue;
        };
        let is_unchanged = handle.snapshot.borrow().runtime.device_health == health;
        if !is_unchanged {
            // Sending fails only if the pod worker has just exited.
            let report = Report::DeviceHealth(health);
            let _ = handle.mailbox.send(PodMessage::report(report)).await;
        }
    }
    manager.context.node_changed.notify_one();
}

/// Removes the resources whose plugins did not register again. Call this after the node status has reported zero
/// capacity for these resources to the API server.
pub(crate) async fn remove_expired(manager: &DeviceManager, resources: &[String]) {
    if resources.is_empty() {
        return;
    }
    manager.devices.remove_resources(resources);
    for resource in resources {
        notify_change(manager, resource).await;
    }
}

#[cfg(test)]
mod tests {
    use super::validate_registration;

    #[test]
    fn rejects_invalid_registrations_with_kubelet_messages() {
        assert_eq!(
            validate_registration("v1beta1", "example.com/x", "x.sock"),
            Ok(())
        );
        assert_eq!(
            validate_registration("v1alpha1", "example.com/x", "x.sock")
                .unwrap_err()
                .to_string(),
            "requested API version \"v1alpha1\" is not supported by kubelet. Supported version is [\"v1beta1\"]"
        );
        assert_eq!(
            validate_registration("v1beta1", "cpu", "x.sock")
                .unwrap_err()
                .to_string(),
            "the ResourceName \"cpu\" is invalid"
        );
        for outside in ["", "/run/x.sock", "../x.sock"] {
            assert!(validate_registration("v1beta1", "example.com/x", outside).is_err());
        }
    }
}
