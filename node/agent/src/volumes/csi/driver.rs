//! gRPC client for a CSI driver's Node service.

use crate::plugin_client::{PluginError, QUERY_TIMEOUT, Socket, call_with_timeout};
use std::path::Path;
use std::time::Duration;
use tonic::transport::Channel;
use trireme_proto::csi::node_client::NodeClient;
use trireme_proto::csi::node_service_capability::Type;
use trireme_proto::csi::node_service_capability::rpc::Type as Ability;
use trireme_proto::csi::{
    NodeExpandVolumeRequest, NodeGetCapabilitiesRequest, NodeGetInfoRequest, NodeGetInfoResponse,
    NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
    NodeUnstageVolumeRequest,
};

/// Timeout for a CSI volume operation, as in the kubelet. The driver may continue the operation after the timeout, and
/// the node retries the call.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);

/// The optional features that a CSI driver reports through `NodeGetCapabilities`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Capabilities {
    /// `STAGE_UNSTAGE_VOLUME`: the driver stages a volume once per node.
    pub stages: bool,
    pub expands: bool,
    /// `VOLUME_MOUNT_GROUP`: the driver applies `fsGroup` itself.
    pub applies_fs_group: bool,
    /// `SINGLE_NODE_MULTI_WRITER`: the driver distinguishes between access by a single pod and access by several pods
    /// on a single node.
    pub single_node_multi_writer: bool,
}

pub(crate) struct Driver {
    socket: Socket,
    pub(super) capabilities: Capabilities,
}

impl Driver {
    /// Connects to a driver and fetches its capabilities and node info.
    pub(super) async fn connect(path: &Path) -> Result<(Driver, NodeGetInfoResponse), PluginError> {
        let mut driver = Driver {
            socket: Socket::at(path)?,
            capabilities: Capabilities::default(),
        };
        let mut node = driver.node();
        let call = node.node_get_capabilities(NodeGetCapabilitiesRequest {});
        let response = call_with_timeout("NodeGetCapabilities", QUERY_TIMEOUT, call).await?;
        for capability in response.capabilities {
            let Some(Type::Rpc(one)) = capability.r#type else {
                continue;
            };
            match one.r#type() {
                Ability::StageUnstageVolume => driver.capabilities.stages = true,
                Ability::ExpandVolume => driver.capabilities.expands = true,
                Ability::VolumeMountGroup => driver.capabilities.applies_fs_group = true,
                Ability::SingleNodeMultiWriter => {
                    driver.capabilities.single_node_multi_writer = true
                }
                Ability::Unknown | Ability::GetVolumeStats | Ability::VolumeCondition => {}
            }
        }
        let info = driver.node_info().await?;
        Ok((driver, info))
    }

    pub(super) async fn node_info(&self) -> Result<NodeGetInfoResponse, PluginError> {
        let mut node = self.node();
        let call = node.node_get_info(NodeGetInfoRequest {});
        call_with_timeout("NodeGetInfo", QUERY_TIMEOUT, call).await
    }

    fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.socket.channel.clone())
    }

    pub(super) async fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), PluginError> {
        let mut node = self.node();
        let call = node.node_stage_volume(request);
        let result = call_with_timeout("NodeStageVolume", OPERATION_TIMEOUT, call).await;
        result.map(drop)
    }

    pub(super) async fn unstage(
        &self,
        request: NodeUnstageVolumeRequest,
    ) -> Result<(), PluginError> {
        let mut node = self.node();
        let call = node.node_unstage_volume(request);
        let result = call_with_timeout("NodeUnstageVolume", OPERATION_TIMEOUT, call).await;
        result.map(drop)
    }

    pub(super) async fn publish(
        &self,
        request: NodePublishVolumeRequest,
    ) -> Result<(), PluginError> {
        let mut node = self.node();
        let call = node.node_publish_volume(request);
        let result = call_with_timeout("NodePublishVolume", OPERATION_TIMEOUT, call).await;
        result.map(drop)
    }

    pub(super) async fn unpublish(
        &self,
        request: NodeUnpublishVolumeRequest,
    ) -> Result<(), PluginError> {
        let mut node = self.node();
        let call = node.node_unpublish_volume(request);
        let result = call_with_timeout("NodeUnpublishVolume", OPERATION_TIMEOUT, call).await;
        result.map(drop)
    }

    pub(super) async fn expand(&self, request: NodeExpandVolumeRequest) -> Result<(), PluginError> {
        let mut node = self.node();
        let call = node.node_expand_volume(request);
        let result = call_with_timeout("NodeExpandVolume", OPERATION_TIMEOUT, call).await;
        result.map(drop)
    }
}
