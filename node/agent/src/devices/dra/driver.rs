//! gRPC client for a DRA driver's kubelet plugin.

use crate::plugin_client::{Socket, call_with_timeout};
use std::path::Path;
use std::time::Duration;
use trireme_proto::dra::v1::dra_plugin_client::DraPluginClient;
use trireme_proto::dra::v1::{Claim, Claims, Device};
use trireme_proto::dra::v1beta1::dra_plugin_client::DraPluginClient as OlderClient;

/// Timeout for preparing or unpreparing a claim, as in the kubelet.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) struct Driver {
    socket: Socket,
    /// True if the DRA driver serves only the `v1beta1.DRAPlugin` gRPC service and not `v1.DRAPlugin`.
    is_v1beta1: bool,
}

impl Driver {
    /// Creates a client for the driver at `endpoint`, which advertises `services`.
    pub fn at(endpoint: &Path, services: &[String]) -> Result<Driver, String> {
        let has = |name: &str| services.iter().any(|it| it == name);
        let is_v1beta1 = !has("v1.DRAPlugin");
        if is_v1beta1 && !has("v1beta1.DRAPlugin") {
            return Err(format!(
                "the DRA driver supports the gRPC services [{}], but this node requires v1.DRAPlugin or v1beta1.DRAPlugin",
                services.join(", ")
            ));
        }
        Ok(Driver {
            socket: Socket::at(endpoint)?,
            is_v1beta1,
        })
    }

    pub(super) async fn prepare(&self, claim: &Claim) -> Result<Vec<Device>, String> {
        const CALL: &str = "NodePrepareResources";
        let channel = self.socket.channel.clone();
        let claims = vec![claim.clone()];
        let request = async {
            match self.is_v1beta1 {
                true => {
                    OlderClient::new(channel)
                        .node_prepare_resources(Claims { claims })
                        .await
                }
                false => {
                    DraPluginClient::new(channel)
                        .node_prepare_resources(Claims { claims })
                        .await
                }
            }
        };
        match call_with_timeout(CALL, CALL_TIMEOUT, request)
            .await?
            .claims
            .remove(&claim.uid)
        {
            Some(done) if done.error.is_empty() => Ok(done.devices),
            other => Err(failed(CALL, other.map(|it| it.error))),
        }
    }

    pub(super) async fn unprepare(&self, claim: &Claim) -> Result<(), String> {
        const CALL: &str = "NodeUnprepareResources";
        let channel = self.socket.channel.clone();
        let claims = vec![claim.clone()];
        let request = async {
            match self.is_v1beta1 {
                true => {
                    OlderClient::new(channel)
                        .node_unprepare_resources(Claims { claims })
                        .await
                }
                false => {
                    DraPluginClient::new(channel)
                        .node_unprepare_resources(Claims { claims })
                        .await
                }
            }
        };
        match call_with_timeout(CALL, CALL_TIMEOUT, request)
            .await?
            .claims
            .remove(&claim.uid)
        {
            Some(done) if done.error.is_empty() => Ok(()),
            other => Err(failed(CALL, other.map(|it| it.error))),
        }
    }
}

fn failed(call: &str, error: Option<String>) -> String {
    let cause = error
        .as_deref()
        .unwrap_or("the DRA driver's response does not include the ResourceClaim");
    format!("{call} failed: {cause}")
}
