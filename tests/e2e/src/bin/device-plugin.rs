//! Device plugin for tests. It implements the kubelet device plugin protocol and runs in a pod with the kubelet
//! directory mounted at the standard path. Each allocated device is `/dev/null` under another name.
//!
//! Environment variables:
//!
//! - `RESOURCE` is the extended resource name.
//!
//! - `DEVICES` is a directory with one file per device. Each file contains the health of its device.
//!
//! - `ALLOCATION_ERROR` is an error message. If this variable is set, every allocation fails with that message.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixListener;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Service;
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status};
use trireme_proto::deviceplugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use trireme_proto::deviceplugin::registration_client::RegistrationClient;
use trireme_proto::deviceplugin::*;

/// Standard directory for device plugin sockets.
const DIRECTORY: &str = "/var/lib/kubelet/device-plugins";
/// Interval between checks of device health and of the plugin socket.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone)]
struct Plugin {
    devices: PathBuf,
    allocation_error: Option<String>,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl Plugin {
    /// Returns the health of each device, read from its file.
    fn read_devices(&self) -> std::io::Result<BTreeMap<String, String>> {
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir(&self.devices)? {
            let entry = entry?;
            let health = std::fs::read_to_string(entry.path())?;
            let name = entry.file_name().to_string_lossy().into_owned();
            found.insert(name, health.trim().to_owned());
        }
        Ok(found)
    }
}

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    async fn get_device_plugin_options(&self, _: Request<Empty>) -> RpcResult<DevicePluginOptions> {
        Ok(Response::new(DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: false,
        }))
    }

    type ListAndWatchStream =
        Pin<Box<dyn Stream<Item = Result<ListAndWatchResponse, Status>> + Send>>;

    async fn list_and_watch(&self, _: Request<Empty>) -> RpcResult<Self::ListAndWatchStream> {
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        let plugin = self.clone();
        tokio::spawn(async move {
            let mut last_sent = None;
            while !sender.is_closed() {
                // A read can fail while a device's health file is being replaced. The next poll reads the new file.
                if let Ok(found) = plugin.read_devices()
                    && last_sent.as_ref() != Some(&found)
                {
                    let devices = found.clone().into_iter();
                    let devices = devices.map(|(id, health)| Device { id, health });
                    let list = ListAndWatchResponse {
                        devices: devices.collect(),
                    };
                    last_sent = Some(found);
                    if sender.send(Ok(list)).await.is_err() {
                        return;
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn get_preferred_allocation(
        &self,
        _: Request<PreferredAllocationRequest>,
    ) -> RpcResult<PreferredAllocationResponse> {
        Err(Status::unimplemented(
            "preferred allocation is not supported",
        ))
    }

    async fn allocate(&self, request: Request<AllocateRequest>) -> RpcResult<AllocateResponse> {
        if let Some(message) = &self.allocation_error {
            return Err(Status::unknown(message.clone()));
        }
        let allocation = |container_request: ContainerAllocateRequest| ContainerAllocateResponse {
            envs: [("GIVEN".to_owned(), container_request.devices_ids.join(","))].into(),
            mounts: vec![Mount {
                container_path: "/given".to_owned(),
                host_path: DIRECTORY.to_owned(),
                read_only: true,
            }],
            devices: container_request
                .devices_ids
                .iter()
                .map(|id| DeviceSpec {
                    container_path: format!("/dev/given-{id}"),
                    host_path: "/dev/null".to_owned(),
                    permissions: "rw".to_owned(),
                })
                .collect(),
            ..ContainerAllocateResponse::default()
        };
        let container_requests = request.into_inner().container_requests.into_iter();
        Ok(Response::new(AllocateResponse {
            container_responses: container_requests.map(allocation).collect(),
        }))
    }

    async fn pre_start_container(
        &self,
        request: Request<PreStartContainerRequest>,
    ) -> RpcResult<PreStartContainerResponse> {
        println!("ready: {}", request.into_inner().devices_ids.join(","));
        Ok(Response::new(PreStartContainerResponse {}))
    }
}

fn main() -> Result<()> {
    let variable = |name: &str| std::env::var(name).with_context(|| name.to_owned());
    let resource = variable("RESOURCE")?;
    let plugin = Plugin {
        devices: variable("DEVICES")?.into(),
        allocation_error: std::env::var("ALLOCATION_ERROR").ok(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        loop {
            run(&resource, &plugin).await?;
        }
    })
}

/// Registers the plugin and serves requests until the node agent removes the plugin's socket. The removal indicates
/// that the agent has restarted.
async fn run(resource: &str, plugin: &Plugin) -> Result<()> {
    let name = format!("{}.sock", resource.replace('/', "-"));
    let socket = Path::new(DIRECTORY).join(&name);
    // Remove a stale socket left by an earlier process.
    let _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).with_context(|| socket.display().to_string())?;
    let serving = tokio::spawn(serve(listener, DevicePluginServer::new(plugin.clone())));
    while socket.exists() {
        match register(resource, &name).await {
            Ok(()) => break,
            Err(error) => println!("not registered yet: {error:#}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    println!("{resource} is registered");
    while socket.exists() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    println!("the node has unregistered {resource}");
    serving.abort();
    Ok(())
}

async fn serve(listener: UnixListener, service: DevicePluginServer<Plugin>) {
    while let Ok((stream, _)) = listener.accept().await {
        let service = service.clone();
        let handler = service_fn(move |request| service.clone().call(request));
        tokio::spawn(async move {
            let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), handler);
            if let Err(error) = served.await {
                println!("connection closed with an error: {error}");
            }
        });
    }
}

async fn register(resource: &str, endpoint: &str) -> Result<()> {
    let node = Endpoint::from_shared(format!("unix:{DIRECTORY}/kubelet.sock"))?;
    let request = RegisterRequest {
        version: "v1beta1".to_owned(),
        endpoint: endpoint.to_owned(),
        resource_name: resource.to_owned(),
    };
    let mut client = RegistrationClient::new(node.connect().await?);
    client.register(request).await?;
    Ok(())
}
