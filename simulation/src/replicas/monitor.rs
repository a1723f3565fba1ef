//! The exchange of membership views between simulated servers. The verdict is that of the real server.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use trireme_daemon::decision::membership::{Verdict, judge};
use trireme_daemon::{MembershipView, membership_view};
use trireme_raft::{Member, Replica};

use super::cluster::Cluster;
use crate::machine::{API_PORT, name};
use crate::sim::{TcpListener, TcpStream};

const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Responds to each connection by publishing the server's view and closing the connection. The network's faults
/// therefore decide who learns the view.
pub async fn serve_views(
    cluster: Rc<Cluster>,
    machine: u64,
    replica: Arc<Replica>,
    listener: TcpListener,
) {
    while let Ok(_connection) = listener.accept().await {
        cluster.set_view(machine, membership_view(&replica, &cluster.member(machine)));
    }
}

async fn fetch_view(cluster: &Cluster, machine: u64) -> Option<MembershipView> {
    let mut stream = TcpStream::connect((name(machine), API_PORT)).await.ok()?;
    stream.read_to_end(&mut Vec::new()).await.ok()?;
    cluster.view(machine)
}

/// Waits until another server's view shows that the server `own` must stop. Returns the verdict and that view.
pub async fn wait_until_invalid(
    cluster: &Cluster,
    replica: &Replica,
    own: &Member,
) -> (Verdict, MembershipView) {
    loop {
        tokio::time::sleep(EXCHANGE_INTERVAL).await;
        if !replica.has_lost_quorum() {
            continue;
        }

        for machine in 1..=cluster.plan.servers {
            let fetching = tokio::time::timeout(EXCHANGE_TIMEOUT, fetch_view(cluster, machine));
            if let Ok(Some(other)) = fetching.await
                && let Some(verdict) = judge(&membership_view(replica, own), &other)
            {
                return (verdict, other);
            }
        }
    }
}
