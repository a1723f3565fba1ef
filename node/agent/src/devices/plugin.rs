//! One plugin as the node asks it. Every answer has its time, and a refusal is told in the plugin's words.

use super::allocation::Given;
use http::Uri;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};
use trireme_node_lifecycle::devices::Ids;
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
pub(super) struct Patience {
    /// To be reached, and to say what they can do: as long as the kubelet dials.
    pub greeting: Duration,
    /// To list devices, to give them and to make them ready: the kubelet waits so long for the last, and for ever for the
    /// others.
    pub work: Duration,
}

impl Patience {
    pub const USUAL: Patience = Patience {
        greeting: Duration::from_secs(10),
        work: Duration::from_secs(30),
    };
}

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Plugin {
    resource: Arc<str>,
    client: DevicePluginClient<Channel>,
    options: DevicePluginOptions,
    patience: Patience,
}

/// As clients in Go print it, and so the kubelet.
fn words(status: &Status) -> String {
    let code = match status.code() {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// An error with all that caused it.
fn causes(error: &dyn std::error::Error) -> String {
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
        patience: Patience,
    ) -> Result<Plugin, String> {
        let failed = |cause: String| format!("failed to dial device plugin: {cause}");
        // Servers that know no authority but a host's want one.
        let endpoint = Endpoint::from_shared(format!("unix:{socket}"))
            .map_err(|error| failed(causes(&error)))?
            .origin(Uri::from_static("http://localhost"));
        let channel = match tokio::time::timeout(patience.greeting, endpoint.connect()).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => return Err(failed(causes(&error))),
            Err(_) => {
                let seconds = patience.greeting.as_secs_f32();
                return Err(failed(format!("no connection within {seconds} s")));
            }
        };
        let mut plugin = Plugin {
            resource: resource.into(),
            client: DevicePluginClient::new(channel).max_decoding_message_size(MESSAGE_MAX_BYTES),
            options: DevicePluginOptions::default(),
            patience,
        };
        let mut client = plugin.client.clone();
        let asked = client.get_device_plugin_options(Empty {});
        plugin.options = plugin
            .answer("GetDevicePluginOptions", patience.greeting, asked)
            .await
            .map_err(|cause| format!("failed to get device plugin options: {cause}"))?;
        Ok(plugin)
    }

    async fn answer<T>(
        &self,
        method: &str,
        limit: Duration,
        asked: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, String> {
        match tokio::time::timeout(limit, asked).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(words(&status)),
            Err(_) => Err(format!(
                "device plugin of {} not answering {method} within {} s",
                self.resource,
                limit.as_secs_f32()
            )),
        }
    }

    /// Its devices, and again whenever one changes.
    pub async fn lists(&self) -> Result<Lists, String> {
        let mut client = self.client.clone();
        let asked = client.list_and_watch(Empty {});
        let stream = self.answer("ListAndWatch", self.patience.work, asked);
        Ok(Lists(stream.await?))
    }

    /// Which of the free devices it would add to those that the container has; advice.
    pub async fn prefer(
        &self,
        left: &Ids,
        free: &Ids,
        count: usize,
    ) -> Result<Vec<String>, String> {
        if !self.options.get_preferred_allocation_available {
            return Ok(Vec::new());
        }
        let order = ContainerPreferredAllocationRequest {
            available_device_ids: free.union(left).cloned().collect(),
            must_include_device_ids: left.iter().cloned().collect(),
            allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
        };
        let request = PreferredAllocationRequest {
            container_requests: vec![order],
        };
        let mut client = self.client.clone();
        let asked = client.get_preferred_allocation(request);
        let answer = self.answer("GetPreferredAllocation", self.patience.work, asked);
        let response = answer.await.map_err(|cause| {
            format!("device plugin GetPreferredAllocation rpc failed with err: {cause}")
        })?;
        let first = response.container_responses.into_iter().next();
        Ok(first.map(|first| first.device_ids).unwrap_or_default())
    }

    /// What a container needs for these devices, on the node that keeps its state in `data`.
    pub async fn allocate(&self, devices: &Ids, data: &Path) -> Result<Given, String> {
        let order = ContainerAllocateRequest {
            devices_ids: devices.iter().cloned().collect(),
        };
        let request = AllocateRequest {
            container_requests: vec![order],
        };
        let mut client = self.client.clone();
        let asked = client.allocate(request);
        let response = self.answer("Allocate", self.patience.work, asked).await?;
        let first = response.container_responses.into_iter().next();
        let first = first.ok_or_else(|| {
            let resource = &self.resource;
            format!("no containers return in allocation response of {resource}")
        })?;
        Ok(Given::read(first, data))
    }

    /// Before a container starts that has these devices.
    pub async fn make_ready(&self, devices: &Ids) -> Result<(), String> {
        if !self.options.pre_start_required {
            return Ok(());
        }
        let request = PreStartContainerRequest {
            devices_ids: devices.iter().cloned().collect(),
        };
        let mut client = self.client.clone();
        let asked = client.pre_start_container(request);
        let answer = self.answer("PreStartContainer", self.patience.work, asked);
        let ready = answer.await.map(drop);
        ready.map_err(|cause| {
            format!("device plugin PreStartContainer rpc failed with err: {cause}")
        })
    }
}

/// What a plugin tells of its devices.
pub(super) struct Lists(Streaming<ListAndWatchResponse>);

impl Lists {
    /// The next whole list: whether each device is healthy. An error when there will be none.
    pub async fn next(&mut self) -> Result<BTreeMap<String, bool>, String> {
        let list = match self.0.message().await {
            Ok(Some(list)) => list,
            Ok(None) => return Err("it has ended the list".to_owned()),
            Err(status) => return Err(words(&status)),
        };
        let devices = list.devices.into_iter();
        Ok(devices
            .map(|device| (device.id, device.health == HEALTHY))
            .collect())
    }
}
