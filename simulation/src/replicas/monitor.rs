//! The exchange of membership views between simulated servers. The verdict is that of the real server.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use trireme_daemon::decision::membership::{Verdict, judge};
use trireme_daemon::{MembershipView, membership_view};
use trireme_raft::{Member, Replica};

use super::cluster::Cluster;
use super::transport::ClusterKeys;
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
        let own = cluster.member(machine);
        let view = view(&replica, &own, &cluster.keys(machine));
        cluster.state(machine).view = Some(view);
    }
}

fn view(replica: &Replica, own: &Member, keys: &ClusterKeys) -> MembershipView {
    MembershipView {
        cluster: keys.id.clone(),
        replaced_clusters: keys.replaced_clusters.clone(),
        ..membership_view(replica, own)
    }
}

/// Returns the view of a machine's server, if that server accepts a client with `keys` and responds in time.
pub async fn fetch_view(
    cluster: &Cluster,
    keys: &ClusterKeys,
    machine: u64,
) -> Option<MembershipView> {
    let fetching = async {
        let mut stream = TcpStream::connect((name(machine), API_PORT)).await.ok()?;
        stream.read_to_end(&mut Vec::new()).await.ok()?;
        let server = cluster.state(machine);
        let is_authenticated = server.keys.api_ca == keys.api_ca;
        server.view.clone().filter(|_| is_authenticated)
    };
    tokio::time::timeout(EXCHANGE_TIMEOUT, fetching)
        .await
        .ok()?
}

/// Waits until another server's view shows that the server `own` must stop. Returns the verdict and that view.
pub async fn wait_until_invalid(
    cluster: &Cluster,
    replica: &Replica,
    own: &Member,
    keys: &ClusterKeys,
) -> (Verdict, MembershipView) {
    loop {
        tokio::time::sleep(EXCHANGE_INTERVAL).await;
        if !replica.has_lost_quorum() && replica.status().unresponsive.is_empty() {
            continue;
        }

        for machine in 1..=cluster.plan.servers {
            if let Some(other) = fetch_view(cluster, keys, machine).await
                && let Some(verdict) = judge(&view(replica, own, keys), &other)
            {
                return (verdict, other);
            }
        }
    }
}
