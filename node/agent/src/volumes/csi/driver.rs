//! Speaking with a driver over its socket, in the messages of the Container Storage Interface.

use crate::plugin_client::{QUERY_TIMEOUT, Socket, call_with_timeout};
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

/// How long a driver gets for a volume: the kubelet's limit. It goes on by itself after that, and is asked again.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);

/// What a driver can do beside mounting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Capabilities {
    /// It prepares a volume once for all pods of the node.
    pub stages: bool,
    pub expands: bool,
    /// It gives volumes to the pods' group itself.
    pub applies_fs_group: bool,
    /// It tells one pod from one node.
    pub single_node_multi_writer: bool,
}

pub(crate) struct Driver {
    socket: Socket,
    pub(super) capabilities: Capabilities,
}

impl Driver {
    /// The driver that listens there, and what it says of this machine.
    pub(super) async fn connect(path: &Path) -> Result<(Driver, NodeGetInfoResponse), String> {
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
        let call = node.node_get_info(NodeGetInfoRequest {});
        let info = call_with_timeout("NodeGetInfo", QUERY_TIMEOUT, call).await?;
        Ok((driver, info))
    }

    fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.socket.channel.clone())
    }

    pub(super) async fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), String> {
        let mut node = self.node();
        let call = node.node_stage_volume(request);
        let done = call_with_timeout("NodeStageVolume", OPERATION_TIMEOUT, call).await;
        done.map(drop)
    }

    pub(super) async fn unstage(&self, request: NodeUnstageVolumeRequest) -> Result<(), String> {
        let mut node = self.node();
        let call = node.node_unstage_volume(request);
        let done = call_with_timeout("NodeUnstageVolume", OPERATION_TIMEOUT, call).await;
        done.map(drop)
    }

    pub(super) async fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), String> {
        let mut node = self.node();
        let call = node.node_publish_volume(request);
        let done = call_with_timeout("NodePublishVolume", OPERATION_TIMEOUT, call).await;
        done.map(drop)
    }

    pub(super) async fn unpublish(
        &self,
        request: NodeUnpublishVolumeRequest,
    ) -> Result<(), String> {
        let mut node = self.node();
        let call = node.node_unpublish_volume(request);
        let done = call_with_timeout("NodeUnpublishVolume", OPERATION_TIMEOUT, call).await;
        done.map(drop)
    }

    pub(super) async fn expand(&self, request: NodeExpandVolumeRequest) -> Result<(), String> {
        let mut node = self.node();
        let call = node.node_expand_volume(request);
        let done = call_with_timeout("NodeExpandVolume", OPERATION_TIMEOUT, call).await;
        done.map(drop)
    }
}
