//! The background tasks of a server.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join5};
use tokio::time::{sleep, timeout};
use trireme_proto_etcd::Request;

use crate::server::Server;
use crate::session::Session;
use crate::{compaction, lease};

/// Without watches, only the lease deadlines need the changes, so a follower's thread need not wake for every write.
const UNWATCHED_DISPATCH_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between checks for compacted history, and between attempts to advertise the client URL.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);

impl Server {
    /// Proposes writes, feeds the watches, expires leases and deletes compacted history until the server is stopped. Then
    /// waits for the tasks that calls have spawned.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let session = Session::internal(self.clone());
            let background_tasks = join5(
                dispatch_changes(&self),
                self.writes.propose_all(&self.replica, &self.limits),
                lease::expire_periodically(&session),
                maintain(&session),
                compaction::compact_periodically(&session),
            );
            self.stop.run_until_cancelled(background_tasks).await;

            self.tasks.close();
            self.tasks.wait().await;
        })
    }
}

/// Passes applied changes on to the watches and the lease deadlines. Never returns.
async fn dispatch_changes(server: &Server) {
    loop {
        server.replica.etcd_changed().await;
        server.dispatch_changes();

        if !server.limits.has_watches() {
            let watch_created = server.watch_created.notified();
            timeout(UNWATCHED_DISPATCH_INTERVAL, watch_created)
                .await
                .ok();
        }
    }
}

/// Advertises this server's client URL once, and keeps deleting compacted history. Failures are retried. Never returns.
async fn maintain(session: &Session) {
    let server = &session.server;
    let mut is_advertised = false;
    loop {
        let is_importing = server.replica.etcd_state().is_importing();
        if server.is_finalized() && server.has_leader() && !is_importing {
            if !is_advertised {
                let advertise = Request::Advertise(server.config.client_url.clone());
                is_advertised = session.execute(advertise).await.is_ok();
            }
            compaction::delete_compacted_history(session).await.ok();
        }
        sleep(MAINTENANCE_INTERVAL).await;
    }
}
