//! The `trireme.raft.Membership` gRPC service, which only servers call.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use trireme_api::{Identity, Permission};
use trireme_proto::raft::membership_server::Membership;
use trireme_proto::raft::{MembershipView, RejoinReply};
use trireme_proto::v1::Server;

use super::changes::MembershipChanges;
use super::monitor::MembershipMonitor;

pub struct MembershipService {
    pub changes: Arc<MembershipChanges>,
    pub monitor: Arc<MembershipMonitor>,
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn exchange(
        &self,
        request: Request<MembershipView>,
    ) -> Result<Response<MembershipView>, Status> {
        // After a CA rotation, a server of a replaced cluster has no valid certificate, but must still fence itself.
        let caller = request.extensions().get::<Identity>();
        if caller.is_none_or(Identity::is_anonymous)
            && let Some(view) = self.monitor.view_for_replaced(&request.get_ref().cluster)
        {
            return Ok(Response::new(view));
        }
        // A view can stop this server, and adding a server gives access to all data.
        Permission::AddServer.require(&request).await?;
        Permission::RemoveServer.require(&request).await?;
        Ok(Response::new(self.monitor.exchange(request.into_inner())))
    }

    async fn rejoin(&self, request: Request<Server>) -> Result<Response<RejoinReply>, Status> {
        Permission::AddServer.require(&request).await?;
        let reply = self.changes.rejoin(request.into_inner()).await?;
        Ok(Response::new(reply))
    }
}
