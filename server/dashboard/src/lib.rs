//! The dashboard: a page (`page/`) that speaks to Kubernetes' API as its user, and answers to what that API does not know: the
//! mesh's traffic, single requests, traces, the servers' health, why a pod has no node.
//!
//! In: the reports of the proxies that are connected to this server, and questions of authenticated users. Out: wishes to
//! those proxies, and JSON. The server that is asked asks the others for their part, and names those that did not answer.
//!
//! Invariants:
//! - A question holds for a few seconds, and who goes on looking asks again: so his rights are checked again, and any server
//!   can answer. While no question holds, nothing here has a timer, and proxies count nothing for it.
//! - What a proxy reports counts for the namespace that its token proves, whatever it says.
//! - All that is kept has a limit, and lies in memory.
//!
//! Deliberately absent: history (that is Prometheus' and a collector's), sessions and cookies, rights of its own.

#![forbid(unsafe_code)]

mod files;
mod hub;
mod placement;
mod query;
mod servers;
mod stream;
mod tap;
mod traces;
mod traffic;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use trireme_api::{Api, Port};
use trireme_raft::Replica;

pub use files::{ROOT, file};
pub use query::{QueryResponse, path_of};
pub use stream::Reports;
pub use tap::Tapped;
pub use traffic::{Row, Traffic};

/// One server's.
pub struct Dashboard {
    hub: Arc<hub::Hub>,
    servers: servers::Servers,
    /// An explanation reads all pods and nodes: one at a time.
    explaining: Semaphore,
    shutdown: CancellationToken,
}

impl Dashboard {
    /// `tls` is what this server asks others with.
    pub fn new(
        replica: Arc<Replica>,
        tls: rustls::ClientConfig,
        shutdown: CancellationToken,
    ) -> Arc<Dashboard> {
        Arc::new(Dashboard {
            hub: Arc::default(),
            servers: servers::Servers::new(replica, tls),
            explaining: Semaphore::new(1),
            shutdown,
        })
    }

    /// The gRPC service that proxies report to; `admit` says whether one is who it claims to be.
    pub fn reports(&self, admit: stream::Admit) -> Reports {
        Reports::new(self.hub.clone(), admit, self.shutdown.clone())
    }

    /// The API's port with the dashboard on it.
    pub fn port(self: Arc<Self>, api: Arc<Api>) -> Port {
        Port::new(api.clone()).with_dashboard(
            file,
            query::QUERY_PREFIX,
            Box::new(move |user, uri| {
                let (dashboard, api) = (self.clone(), api.clone());
                Box::pin(async move { query::handle(&dashboard, &api, &user, &uri).await })
            }),
        )
    }

    /// Forgets what nobody asks for any more, until the server ends.
    pub fn run_expiry(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while self
                .shutdown
                .run_until_cancelled(self.hub.expire_queries())
                .await
                .is_some()
            {
                self.servers.close_connections();
            }
        })
    }
}
