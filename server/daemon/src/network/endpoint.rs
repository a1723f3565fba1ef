//! The addresses of the API that do not belong to one server: the virtual IP, and the names of external load balancers.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use trireme_model::daemon::HealthyServer;
use trireme_model::kinds::BGP_PEER;
use trireme_raft::Replica;
use trireme_state::RangeRequest;

use crate::storage::directory::Identity;
use crate::storage::stored;

/// The file that lists the additional names of the serving certificate, one per line.
pub(crate) const NAMES_FILE: &str = "tls/additional-names";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a server keeps the virtual IP while it is not ready, so that an election does not move the address.
const UNREADY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for another server to take over a released virtual IP.
const TAKEOVER_TIME: Duration = Duration::from_secs(3);
/// A server that still runs this long after it has released the virtual IP can take it again. It exceeds the time that
/// systemd takes to stop the server.
const RELEASE_PERIOD: Duration = Duration::from_secs(300);

/// The addresses at which clients reach the API, whichever server is available.
#[derive(Clone, Debug, Default)]
pub struct StableEndpoint {
    /// The address that one healthy server announces.
    pub virtual_ip: Option<Ipv4Addr>,
    /// Additional DNS names and IP addresses for the serving certificate, such as those of a load balancer.
    pub tls_sans: Vec<String>,
    /// Receives the server's state while it can serve the virtual IP.
    pub health: watch::Sender<Option<HealthyServer>>,
    /// The time at which the server gave up the virtual IP before a reboot.
    pub released_at: watch::Sender<Option<Instant>>,
}

impl StableEndpoint {
    /// Returns the names that the serving certificate must cover in addition to the server's own, sorted.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut names = self.tls_sans.clone();
        names.extend(self.virtual_ip.map(|ip| ip.to_string()));
        names.sort();
        names.dedup();
        names
    }

    fn time_since_release(&self) -> Option<Duration> {
        let elapsed = self.released_at.borrow().map(|time| time.elapsed());
        elapsed.filter(|elapsed| *elapsed < RELEASE_PERIOD)
    }

    /// Stops announcing the virtual IP. Returns true once another server has had the time to take it over.
    pub(crate) fn release_virtual_ip(&self) -> bool {
        let elapsed = self.time_since_release();
        if elapsed.is_none() {
            self.released_at.send_replace(Some(Instant::now()));
        }
        self.virtual_ip.is_none() || elapsed >= Some(TAKEOVER_TIME)
    }

    /// Keeps [`StableEndpoint::health`] up to date. Returns at once if there is no virtual IP, and otherwise never.
    pub(crate) async fn report_health(self, replica: Arc<Replica>, identity: Identity) {
        let mut ready_at = Instant::now();
        while self.virtual_ip.is_some() {
            if self.time_since_release().is_some() {
                self.health.send_replace(None);
            } else if replica.health().is_ready() {
                ready_at = Instant::now();
                self.health.send_replace(describe(&replica, &identity));
            } else if ready_at.elapsed() > UNREADY_TIMEOUT {
                self.health.send_replace(None);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn describe(replica: &Replica, identity: &Identity) -> Option<HealthyServer> {
    let (start, end) = stored::prefix_range(&BGP_PEER.prefix(None));
    let peers = replica
        .range(&RangeRequest {
            start,
            end,
            ..RangeRequest::default()
        })
        .ok()?;
    Some(HealthyServer {
        name: identity.name.clone(),
        api_address: identity.api_address.parse().ok()?,
        peer_address: identity.peer_address.parse().ok()?,
        members: replica
            .status()
            .api_servers()
            .flat_map(|(_, member)| member.peer_address.parse())
            .collect(),
        bgp_peers: peers.kvs.iter().filter_map(stored::object).collect(),
    })
}
