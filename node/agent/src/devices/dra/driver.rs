//! gRPC client for a DRA driver's kubelet plugin.

use crate::plugin_client::{PluginError, Socket, call_with_timeout};
use std::path::Path;
use std::time::Duration;
use tonic::{Status, Streaming};
use trireme_proto::dra::health::dra_resource_health_client::DraResourceHealthClient;
use trireme_proto::dra::health::{NodeWatchResourcesRequest, NodeWatchResourcesResponse};
use trireme_proto::dra::v1::dra_plugin_client::DraPluginClient;
use trireme_proto::dra::v1::{Claim, Claims, Device};
use trireme_proto::dra::v1beta1::dra_plugin_client::DraPluginClient as OlderClient;

/// Timeout for preparing or unpreparing a claim, as in the kubelet.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// A failure to connect to a DRA driver, or a failed call to it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DriverError {
    #[error(
        "the DRA driver supports the gRPC services [{}], but this node requires v1.DRAPlugin or v1beta1.DRAPlugin",
        services.join(", ")
    )]
    UnsupportedServices { services: Vec<String> },
    #[error(transparent)]
    Plugin(#[from] PluginError),
    /// The call succeeded, but the driver reported an error for the claim.
    #[error("{call} failed: {message}")]
    ClaimFailed { call: &'static str, message: String },
    #[error("{call} failed: the DRA driver's response does not include the ResourceClaim")]
    ClaimMissing { call: &'static str },
}

pub(crate) struct Driver {
    socket: Socket,
    /// True if the DRA driver serves only the `v1beta1.DRAPlugin` gRPC service and not `v1.DRAPlugin`.
    is_v1beta1: bool,
}

impl Driver {
    /// Creates a client for the driver at `endpoint`, which advertises `services`.
    pub fn at(endpoint: &Path, services: &[String]) -> Result<Driver, DriverError> {
        let has = |name: &str| services.iter().any(|service| service == name);
        let is_v1beta1 = !has("v1.DRAPlugin");
        if is_v1beta1 && !has("v1beta1.DRAPlugin") {
            return Err(DriverError::UnsupportedServices {
                services: services.to_vec(),
            });
        }
        Ok(Driver {
            socket: Socket::at(endpoint)?,
            is_v1beta1,
        })
    }

    /// Opens the device health stream. There is no timeout, because a driver may not respond until it has a report.
    pub(super) async fn watch_health(
        &self,
    ) -> Result<Streaming<NodeWatchResourcesResponse>, Status> {
        let mut client = DraResourceHealthClient::new(self.socket.channel.clone());
        let response = client
            .node_watch_resources(NodeWatchResourcesRequest {})
            .await?;
        Ok(response.into_inner())
    }

    pub(super) async fn prepare(&self, claim: &Claim) -> Result<Vec<Device>, DriverError> {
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
            Some(failed) => Err(DriverError::ClaimFailed {
                call: CALL,
                message: failed.error,
            }),
            None => Err(DriverError::ClaimMissing { call: CALL }),
        }
    }

    pub(super) async fn unprepare(&self, claim: &Claim) -> Result<(), DriverError> {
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
            Some(failed) => Err(DriverError::ClaimFailed {
                call: CALL,
                message: failed.error,
            }),
            None => Err(DriverError::ClaimMissing { call: CALL }),
        }
    }
}
