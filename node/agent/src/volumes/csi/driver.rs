//! Speaking with a driver over its socket, in the messages of the Container Storage Interface.

use crate::plugin_client::{ANSWER_LIMIT, Socket, answer};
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
const WORK_LIMIT: Duration = Duration::from_secs(120);

/// What a driver can do beside mounting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Abilities {
    /// It prepares a volume once for all pods of the node.
    pub stages: bool,
    pub expands: bool,
    /// It gives volumes to the pods' group itself.
    pub gives_to_group: bool,
    /// It tells one pod from one node.
    pub precise: bool,
}

pub(crate) struct Driver {
    socket: Socket,
    pub(super) able: Abilities,
}

impl Driver {
    /// The driver that listens there, and what it says of this machine.
    pub(super) async fn meet(path: &Path) -> Result<(Driver, NodeGetInfoResponse), String> {
        let mut driver = Driver {
            socket: Socket::at(path)?,
            able: Abilities::default(),
        };
        let mut node = driver.node();
        let asked = node.node_get_capabilities(NodeGetCapabilitiesRequest {});
        let able = answer("NodeGetCapabilities", ANSWER_LIMIT, asked).await?;
        for capability in able.capabilities {
            let Some(Type::Rpc(one)) = capability.r#type else {
                continue;
            };
            match one.r#type() {
                Ability::StageUnstageVolume => driver.able.stages = true,
                Ability::ExpandVolume => driver.able.expands = true,
                Ability::VolumeMountGroup => driver.able.gives_to_group = true,
                Ability::SingleNodeMultiWriter => driver.able.precise = true,
                Ability::Unknown | Ability::GetVolumeStats | Ability::VolumeCondition => {}
            }
        }
        let asked = node.node_get_info(NodeGetInfoRequest {});
        let info = answer("NodeGetInfo", ANSWER_LIMIT, asked).await?;
        Ok((driver, info))
    }

    fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.socket.channel.clone())
    }

    pub(super) async fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), String> {
        let mut node = self.node();
        let asked = node.node_stage_volume(request);
        let done = answer("NodeStageVolume", WORK_LIMIT, asked).await;
        done.map(drop)
    }

    pub(super) async fn unstage(&self, request: NodeUnstageVolumeRequest) -> Result<(), String> {
        let mut node = self.node();
        let asked = node.node_unstage_volume(request);
        let done = answer("NodeUnstageVolume", WORK_LIMIT, asked).await;
        done.map(drop)
    }

    pub(super) async fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), String> {
        let mut node = self.node();
        let asked = node.node_publish_volume(request);
        let done = answer("NodePublishVolume", WORK_LIMIT, asked).await;
        done.map(drop)
    }

    pub(super) async fn unpublish(
        &self,
        request: NodeUnpublishVolumeRequest,
    ) -> Result<(), String> {
        let mut node = self.node();
        let asked = node.node_unpublish_volume(request);
        let done = answer("NodeUnpublishVolume", WORK_LIMIT, asked).await;
        done.map(drop)
    }

    pub(super) async fn expand(&self, request: NodeExpandVolumeRequest) -> Result<(), String> {
        let mut node = self.node();
        let asked = node.node_expand_volume(request);
        let done = answer("NodeExpandVolume", WORK_LIMIT, asked).await;
        done.map(drop)
    }
}
