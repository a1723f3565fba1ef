//! The etcd API in a server process of `simulation etcd`.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio_util::sync::CancellationToken;
use trireme_etcd::{Config, Identity, Server};
use trireme_raft::Replica;

use crate::sim::TcpListener;

/// etcd's client port.
pub const PORT: u16 = 2379;

/// Serves the etcd API of a replica until the process ends.
pub async fn serve(replica: Arc<Replica>) -> std::io::Result<()> {
    let config = Config {
        cluster_id: 1,
        client_url: String::new(),
        quota_bytes: u64::MAX,
        max_txn_operations: trireme_state::etcd::DEFAULT_MAX_TXN_OPERATIONS,
        progress_interval: Duration::from_secs(1),
        retention: None,
    };
    let server = Server::new(replica, config, CancellationToken::new());
    let listener = TcpListener::bind(PORT)?;
    spawn_local(server.clone().run());
    loop {
        spawn_local(server.clone().serve_http2(
            Box::new(listener.accept().await?.0),
            Some(Identity {
                user: "simulation".into(),
                is_administrator: false,
            }),
        ));
    }
}
