//! The `trireme.v1.Mesh` gRPC service: the xDS sync status of workloads across all servers, and route explanations.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tonic::{Request, Response, Status};
use trireme_api::Permission;
use trireme_proto::v1::mesh_server::Mesh;
use trireme_proto::v1::{
    ExplainRouteReply, ExplainRouteRequest, MeshKind, MeshServer, MeshStatusReply,
    MeshStatusRequest, MeshWorkload,
};
use trireme_raft::Replica;
use trireme_server_xds::{MeshSource, Registry, WorkloadStatus};

use crate::cluster::peers::Peers;

/// Timeout for fetching another server's workloads.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);

pub struct MeshService {
    /// This server's name.
    pub name: String,
    pub replica: Arc<Replica>,
    pub registry: Arc<Registry>,
    pub source: MeshSource,
    pub peers: Peers,
}

#[tonic::async_trait]
impl Mesh for MeshService {
    async fn status(
        &self,
        request: Request<MeshStatusRequest>,
    ) -> Result<Response<MeshStatusReply>, Status> {
        Permission::MeshStatus.require(&request).await?;
        let mut reply = self.local_status();
        if !request.into_inner().only_this_server {
            let status = self.replica.status();
            let others = status.api_servers().filter(|(id, _)| **id != status.id);
            let pending = others.map(|(_, member)| async move {
                let pending = self.peers.mesh_status(&member.api_address);
                let failed = |cause: String| MeshStatusReply {
                    servers: vec![MeshServer {
                        name: member.name.clone(),
                        message: cause,
                    }],
                    workloads: Vec::new(),
                };
                match tokio::time::timeout(STATUS_TIMEOUT, pending).await {
                    Ok(Ok(reply)) => reply,
                    Ok(Err(error)) => failed(format!("unreachable: {}", error.message())),
                    Err(_) => failed("unreachable: timed out".to_owned()),
                }
            });
            for other in futures_util::future::join_all(pending).await {
                reply.servers.extend(other.servers);
                reply.workloads.extend(other.workloads);
            }
        }

        reply
            .servers
            .sort_by(|one, other| one.name.cmp(&other.name));
        let key = |workload: &MeshWorkload| (workload.node_id.clone(), workload.server.clone());
        reply.workloads.sort_by_key(key);
        Ok(Response::new(reply))
    }

    async fn explain_route(
        &self,
        request: Request<ExplainRouteRequest>,
    ) -> Result<Response<ExplainRouteReply>, Status> {
        let namespace = &request.get_ref().from_namespace;
        Permission::ExplainRoute { namespace }
            .require(&request)
            .await?;
        let explained = crate::mesh::explain::explain(&self.source, request.into_inner()).await;
        explained.map(Response::new)
    }
}

impl MeshService {
    fn local_status(&self) -> MeshStatusReply {
        let workloads = self.registry.workloads();
        MeshStatusReply {
            servers: vec![MeshServer {
                name: self.name.clone(),
                message: String::new(),
            }],
            workloads: workloads
                .into_iter()
                .map(|workload| to_proto(&self.name, workload))
                .collect(),
        }
    }
}

fn to_proto(server: &str, workload: WorkloadStatus) -> MeshWorkload {
    let connected = workload.connected.duration_since(UNIX_EPOCH);
    let kinds = workload.kinds.into_iter().map(|kind| MeshKind {
        service: kind.kind.service().to_owned(),
        state: kind.state.as_str().to_owned(),
        version: kind.version,
        sent_version: kind.sent_version,
        error: kind.error,
        resources: u32::try_from(kind.resources).unwrap_or(u32::MAX),
    });
    MeshWorkload {
        server: server.to_owned(),
        node_id: workload.node_id,
        protocol: workload.protocol.as_str().to_owned(),
        user_agent: workload.user_agent,
        connected_at: connected.map_or(0, |connected| connected.as_secs()),
        kinds: kinds.collect(),
    }
}
