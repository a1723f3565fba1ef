//! gRPC client for a device plugin. Every call has a timeout, and errors include the plugin's message.

use super::allocation::ContainerEdits;
use http::Uri;
use http::uri::PathAndQuery;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};
use trireme_node_lifecycle::devices::DeviceIds;
use trireme_node_lifecycle::numa::IdSet;
use trireme_proto::deviceplugin::device_plugin_client::DevicePluginClient;
use trireme_proto::deviceplugin::{
    AllocateRequest, ContainerAllocateRequest, ContainerPreferredAllocationRequest,
    DeviceListWithTopology, DevicePluginOptions, Empty, PreStartContainerRequest,
    PreferredAllocationRequest,
};

/// Message size limit. This is gRPC's default, enough for tens of thousands of devices.
const MESSAGE_MAX_BYTES: usize = 4 << 20;

/// The health value that a plugin reports for a healthy device.
const HEALTHY: &str = "Healthy";

/// A failure to connect to a device plugin, or a failed call to it. The messages follow the kubelet's device manager.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DevicePluginError {
    #[error("failed to dial device plugin: {}", error_chain(.0))]
    Dial(tonic::transport::Error),
    #[error("failed to dial device plugin: timed out after {} s", .0.as_secs_f32())]
    DialTimeout(Duration),
    #[error("failed to get device plugin options: {0}")]
    Options(CallError),
    #[error("device plugin GetPreferredAllocation rpc failed with err: {0}")]
    PreferredAllocation(CallError),
    #[error(transparent)]
    Allocate(CallError),
    #[error("no containers return in allocation response of {0}")]
    EmptyAllocation(Arc<str>),
    #[error("device plugin PreStartContainer rpc failed with err: {0}")]
    PreStart(CallError),
    #[error(transparent)]
    ListAndWatch(CallError),
    #[error("the plugin closed the ListAndWatch stream")]
    StreamClosed,
}

/// A failed gRPC call to a device plugin.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("{}", format_status(.0))]
    Status(Status),
    #[error(
        "device plugin for {resource} did not respond to {method} within {} s",
        limit.as_secs_f32()
    )]
    Timeout {
        resource: Arc<str>,
        method: &'static str,
        limit: Duration,
    },
}

/// Timeouts for device plugin calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// Timeout for connecting and for `GetDevicePluginOptions`. Matches the kubelet's dial timeout.
    pub connect: Duration,
    /// Timeout for listing, allocating and preparing devices. The kubelet uses this value for `PreStartContainer` and
    /// has no timeout for the other calls.
    pub call: Duration,
}

impl Timeouts {
    pub const DEFAULT: Timeouts = Timeouts {
        connect: Duration::from_secs(10),
        call: Duration::from_secs(30),
    };
}

/// A device plugin client. Cheap to clone.
#[derive(Clone)]
pub(super) struct Plugin {
    resource: Arc<str>,
    channel: Channel,
    client: DevicePluginClient<Channel>,
    options: DevicePluginOptions,
    timeouts: Timeouts,
}

/// Formats a gRPC status in the same way as Go clients such as the kubelet.
fn format_status(status: &Status) -> String {
    let code = match status.code() {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// Formats an error with its chain of sources.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text = format!("{text}: {inner}");
        cause = inner.source();
    }
    text
}

impl Plugin {
    /// Connects to the plugin's socket and fetches its options.
    pub async fn connect(
        resource: &str,
        socket: &str,
        timeouts: Timeouts,
    ) -> Result<Plugin, DevicePluginError> {
        // Send `localhost` as the HTTP/2 `:authority` instead of the socket path, because some gRPC servers accept only
        // a host name there.
        let endpoint = Endpoint::from_shared(format!("unix:{socket}"))
            .map_err(DevicePluginError::Dial)?
            .origin(Uri::from_static("http://localhost"));
        let channel = match tokio::time::timeout(timeouts.connect, endpoint.connect()).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => return Err(DevicePluginError::Dial(error)),
            Err(_) => return Err(DevicePluginError::DialTimeout(timeouts.connect)),
        };

        let mut plugin = Plugin {
            resource: resource.into(),
            channel: channel.clone(),
            client: DevicePluginClient::new(channel).max_decoding_message_size(MESSAGE_MAX_BYTES),
            options: DevicePluginOptions::default(),
            timeouts,
        };
        let mut client = plugin.client.clone();
        let call = client.get_device_plugin_options(Empty {});
        plugin.options = plugin
            .call_with_timeout("GetDevicePluginOptions", timeouts.connect, call)
            .await
            .map_err(DevicePluginError::Options)?;
        Ok(plugin)
    }

    async fn call_with_timeout<T>(
        &self,
        method: &'static str,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CallError> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(CallError::Status(status)),
            Err(_) => Err(CallError::Timeout {
                resource: self.resource.clone(),
                method,
                limit,
            }),
        }
    }

    /// Calls `ListAndWatch`, which streams the device list whenever it changes.
    pub async fn list_and_watch(&self) -> Result<DeviceStream, DevicePluginError> {
        // The generated client would drop the NUMA nodes.
        let mut client = tonic::client::Grpc::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_MAX_BYTES);
        let call = async {
            client
                .ready()
                .await
                .map_err(|error| Status::unavailable(error_chain(&error)))?;
            let path = PathAndQuery::from_static("/v1beta1.DevicePlugin/ListAndWatch");
            client
                .server_streaming(
                    tonic::Request::new(Empty {}),
                    path,
                    tonic_prost::ProstCodec::default(),
                )
                .await
        };
        let stream = self.call_with_timeout("ListAndWatch", self.timeouts.call, call);
        let stream = stream.await.map_err(DevicePluginError::ListAndWatch)?;
        Ok(DeviceStream(stream))
    }

    /// Calls `GetPreferredAllocation` to ask the device plugin which of the `free` devices it prefers. The container
    /// always gets the `reusable` devices, which the pod's init containers had, and the plugin chooses the rest. The
    /// result is advisory.
    pub async fn preferred_allocation(
        &self,
        reusable: &DeviceIds,
        free: &DeviceIds,
        count: usize,
    ) -> Result<Vec<String>, DevicePluginError> {
        if !self.options.get_preferred_allocation_available {
            return Ok(Vec::new());
        }
        let container_request = ContainerPreferredAllocationRequest {
            available_device_ids: free.union(reusable).cloned().collect(),
            must_include_device_ids: reusable.iter().cloned().collect(),
            allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
        };
        let request = PreferredAllocationRequest {
            container_requests: vec![container_request],
        };
        let mut client = self.client.clone();
        let call = client.get_preferred_allocation(request);
        let pending = self.call_with_timeout("GetPreferredAllocation", self.timeouts.call, call);
        let response = pending
            .await
            .map_err(DevicePluginError::PreferredAllocation)?;
        let first = response.container_responses.into_iter().next();
        Ok(first.map(|first| first.device_ids).unwrap_or_default())
    }

    /// Calls the device plugin's `Allocate` method. Returns the environment variables, mounts and device nodes to add
    /// to the container. `data` is the node's data directory. The error for an empty response uses the kubelet's
    /// wording.
    pub async fn allocate(
        &self,
        devices: &DeviceIds,
        data: &Path,
    ) -> Result<ContainerEdits, DevicePluginError> {
        let container_request = ContainerAllocateRequest {
            devices_ids: devices.iter().cloned().collect(),
        };
        let request = AllocateRequest {
            container_requests: vec![container_request],
        };
        let mut client = self.client.clone();
        let call = client.allocate(request);
        let response = self
            .call_with_timeout("Allocate", self.timeouts.call, call)
            .await
            .map_err(DevicePluginError::Allocate)?;
        let first = response.container_responses.into_iter().next();
        let first =
            first.ok_or_else(|| DevicePluginError::EmptyAllocation(self.resource.clone()))?;
        Ok(ContainerEdits::from_response(first, data))
    }

    /// Calls `PreStartContainer` if the plugin requires it.
    pub async fn pre_start(&self, devices: &DeviceIds) -> Result<(), DevicePluginError> {
        if !self.options.pre_start_required {
            return Ok(());
        }
        let request = PreStartContainerRequest {
            devices_ids: devices.iter().cloned().collect(),
        };
        let mut client = self.client.clone();
        let call = client.pre_start_container(request);
        let pending = self.call_with_timeout("PreStartContainer", self.timeouts.call, call);
        let ready = pending.await.map(drop);
        ready.map_err(DevicePluginError::PreStart)
    }
}

/// All devices of a plugin, by ID.
#[derive(Clone, Default)]
pub(super) struct DeviceList {
    pub is_healthy: BTreeMap<String, bool>,
    /// The NUMA nodes of the devices that have any.
    pub nodes: BTreeMap<String, IdSet>,
}

/// A plugin's `ListAndWatch` stream.
pub(super) struct DeviceStream(Streaming<DeviceListWithTopology>);

impl DeviceStream {
    /// Returns the next full device list, with each device's health. Returns an error when the stream ends.
    pub async fn next(&mut self) -> Result<DeviceList, DevicePluginError> {
        let list = match self.0.message().await {
            Ok(Some(list)) => list,
            Ok(None) => return Err(DevicePluginError::StreamClosed),
            Err(status) => return Err(DevicePluginError::ListAndWatch(CallError::Status(status))),
        };

        let mut devices = DeviceList::default();
        for device in list.devices {
            // Some plugins pass on the kernel's -1 for "no NUMA node".
            let nodes = device.topology.unwrap_or_default().nodes;
            let nodes: IdSet = nodes
                .iter()
                .flat_map(|node| u32::try_from(node.id))
                .collect();
            if !nodes.is_empty() {
                devices.nodes.insert(device.id.clone(), nodes);
            }
            devices
                .is_healthy
                .insert(device.id, device.health == HEALTHY);
        }
        Ok(devices)
    }
}
