//! The dashboard: a web page (`page/`) that calls the Kubernetes API with its user's credentials, and query endpoints
//! for data that the Kubernetes API lacks: mesh traffic, individual requests, traces, server health and scheduling
//! explanations.
//!
//! The backend receives reports from the proxies that are connected to this server, and queries from authenticated
//! users. It sends telemetry subscriptions to those proxies, and JSON to the users. The server that receives a query
//! fetches the other servers' partial results, and lists the servers that did not respond.
//!
//! Invariants:
//! - A query stays active for only a few seconds, so clients must poll. Permissions are rechecked on every poll, and
//!   any server can respond to a poll. While no query is active, proxies report only the totals for the last hour's
//!   history.
//! - A proxy's reports are attributed to the namespace of its token, regardless of the namespace that the reports
//!   claim.
//! - All state is bounded and in memory.
//!
//! There is deliberately no persistent history (use Prometheus and a trace collector), no sessions or cookies, and no
//! separate permission model.

#![forbid(unsafe_code)]

mod files;
mod history;
mod hub;
mod placement;
mod query;
mod servers;
mod shared_view;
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
pub use shared_view::{SharedView, ViewRequest};
pub use stream::Reports;
pub use tap::Tapped;
pub use traffic::{Row, Traffic};

/// The dashboard backend of one server.
pub struct Dashboard {
    hub: Arc<hub::Hub>,
    servers: servers::Servers,
    /// Limits the server to computing one scheduling explanation at a time, because each explanation reads all pods and
    /// nodes.
    explaining: Arc<Semaphore>,
    view: SharedView,
    shutdown: CancellationToken,
}

impl Dashboard {
    /// Creates the backend. `tls` is used for requests to other servers.
    pub fn new(
        replica: Arc<Replica>,
        tls: rustls::ClientConfig,
        view: SharedView,
        shutdown: CancellationToken,
    ) -> Arc<Dashboard> {
        Arc::new(Dashboard {
            hub: Arc::default(),
            servers: servers::Servers::new(replica, tls),
            explaining: Arc::new(Semaphore::new(1)),
            view,
            shutdown,
        })
    }

    /// Returns the gRPC service to which mesh proxies send their telemetry. `admit` verifies the identity that a proxy
    /// claims.
    pub fn reports(&self, admit: stream::Admit) -> Reports {
        Reports::new(self.hub.clone(), admit, self.shutdown.clone())
    }

    /// Returns the HTTP handler for the server's API port, which serves the Kubernetes API, the dashboard's files and
    /// the dashboard's query endpoints.
    pub fn port(self: Arc<Self>, api: Arc<Api>) -> Port {
        Port::new(api.clone()).with_dashboard(
            file,
            query::QUERY_PREFIX,
            Box::new(move |user, uri| {
                let dashboard = self.clone();
                let api = api.clone();
                Box::pin(async move { query::handle(&dashboard, &api, &user, &uri).await })
            }),
        )
    }

    /// Expires inactive queries and closes idle connections, until shutdown.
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
