//! One plugin as the node asks it. Every answer has its time, and a refusal is told in the plugin's words.

use super::allocation::ContainerEdits;
use http::Uri;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};
use trireme_node_lifecycle::devices::DeviceIds;
use trireme_proto::deviceplugin::device_plugin_client::DevicePluginClient;
use trireme_proto::deviceplugin::{
    AllocateRequest, ContainerAllocateRequest, ContainerPreferredAllocationRequest,
    DevicePluginOptions, Empty, ListAndWatchResponse, PreStartContainerRequest,
    PreferredAllocationRequest,
};

/// Bytes of a message: gRPC's own default, which has room for tens of thousands of devices.
const MESSAGE_MAX_BYTES: usize = 4 << 20;

/// How a plugin spells that a device is well.
const HEALTHY: &str = "Healthy";

/// How long plugins may take.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// To be reached, and to say what they can do: as long as the kubelet dials.
    pub connect: Duration,
    /// To list devices, to give them and to make them ready: the kubelet waits so long for the last, and for ever for the
    /// others.
    pub call: Duration,
}

impl Timeouts {
    pub const DEFAULT: Timeouts = Timeouts {
        connect: Duration::from_secs(10),
        call: Duration::from_secs(30),
    };
}

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Plugin {
    resource: Arc<str>,
    client: DevicePluginClient<Channel>,
    options: DevicePluginOptions,
    timeouts: Timeouts,
}

/// As clients in Go print it, and so the kubelet.
fn format_status(status: &Status) -> String {
    let code = match status.code() {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// An error with all that caused it.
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
    /// Reaches the plugin behind a socket, and hears what it can do.
    pub async fn connect(
        resource: &str,
        socket: &str,
        timeouts: Timeouts,
    ) -> Result<Plugin, String> {
        let failed = |cause: String| format!("failed to dial device plugin: {cause}");
        // Servers that know no authority but a host's want one.
        let endpoint = Endpoint::from_shared(format!("unix:{socket}"))
            .map_err(|error| failed(error_chain(&error)))?
            .origin(Uri::from_static("http://localhost"));
        let channel = match tokio::time::timeout(timeouts.connect, endpoint.connect()).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => return Err(failed(error_chain(&error))),
            Err(_) => {
                let seconds = timeouts.connect.as_secs_f32();
                return Err(failed(format!("timed out after {seconds} s")));
            }
        };
        let mut plugin = Plugin {
            resource: resource.into(),
            client: DevicePluginClient::new(channel).max_decoding_message_size(MESSAGE_MAX_BYTES),
            options: DevicePluginOptions::default(),
            timeouts,
        };
        let mut client = plugin.client.clone();
        let call = client.get_device_plugin_options(Empty {});
        plugin.options = plugin
            .call_with_timeout("GetDevicePluginOptions", timeouts.connect, call)
            .await
            .map_err(|cause| format!("failed to get device plugin options: {cause}"))?;
        Ok(plugin)
    }

    async fn call_with_timeout<T>(
        &self,
        method: &str,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, String> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(format_status(&status)),
            Err(_) => Err(format!(
                "device plugin for {} did not respond to {method} within {} s",
                self.resource,
                limit.as_secs_f32()
            )),
        }
    }

    /// Its devices, and again whenever one changes.
    pub async fn list_and_watch(&self) -> Result<DeviceStream, String> {
        let mut client = self.client.clone();
        let call = client.list_and_watch(Empty {});
        let stream = self.call_with_timeout("ListAndWatch", self.timeouts.call, call);
        Ok(DeviceStream(stream.await?))
    }

    /// Which of the free devices it would add to those that the container has; advice.
    pub async fn preferred_allocation(
        &self,
        reusable: &DeviceIds,
        free: &DeviceIds,
        count: usize,
    ) -> Result<Vec<String>, String> {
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
        let response = pending.await.map_err(|cause| {
            format!("device plugin GetPreferredAllocation rpc failed with err: {cause}")
        })?;
        let first = response.container_responses.into_iter().next();
        Ok(first.map(|first| first.device_ids).unwrap_or_default())
    }

    /// What a container needs for these devices, on the node that keeps its state in `data`.
    pub async fn allocate(
        &self,
        devices: &DeviceIds,
        data: &Path,
    ) -> Result<ContainerEdits, String> {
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
            .await?;
        let first = response.container_responses.into_iter().next();
        let first = first.ok_or_else(|| {
            let resource = &self.resource;
            format!("no containers return in allocation response of {resource}")
        })?;
        Ok(ContainerEdits::from_response(first, data))
    }

    /// Before a container starts that has these devices.
    pub async fn pre_start(&self, devices: &DeviceIds) -> Result<(), String> {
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
        ready.map_err(|cause| {
            format!("device plugin PreStartContainer rpc failed with err: {cause}")
        })
    }
}

/// What a plugin tells of its devices.
pub(super) struct DeviceStream(Streaming<ListAndWatchResponse>);

impl DeviceStream {
    /// The next whole list: whether each device is healthy. An error when there will be none.
    pub async fn next(&mut self) -> Result<BTreeMap<String, bool>, String> {
        let list = match self.0.message().await {
            Ok(Some(list)) => list,
            Ok(None) => return Err("the plugin closed the ListAndWatch stream".to_owned()),
            Err(status) => return Err(format_status(&status)),
        };
        let devices = list.devices.into_iter();
        Ok(devices
            .map(|device| (device.id, device.health == HEALTHY))
            .collect())
    }
}
