//! Announces the API's virtual IP from a server process, with the load balancer's ARP announcer and BGP speaker.
//!
//! A router accepts one session per machine. If a node agent shares the machine, it therefore asks the server for the
//! address and advertises it in its own sessions.

use super::announcer::{Announcer, AnnouncerEvent};
use super::bgp::{self, Routes, SYNC_INTERVAL, Speaker};
use super::derive::Assignment;
use futures_util::FutureExt;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use trireme_model::daemon::HealthyServer;
use trireme_model::metallb::selects_node;
use trireme_network::monitor::{Change, Monitor};
use trireme_network::table::Table;
use trireme_network::{Address, Cidr, segment, virtual_ip::redirect};
use trireme_node_lifecycle::l2_election::RANKS;

/// An abstract socket, which exists once per network namespace.
const SOCKET: &str = "\0trireme-virtual-ip";
/// How long the server and the node agent wait for each other.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

fn is_root(stream: &UnixStream) -> bool {
    stream
        .peer_cred()
        .is_ok_and(|credentials| credentials.uid() == 0)
}

fn route(address: Ipv4Addr) -> Routes {
    Routes::from([(Cidr::single(address), Default::default())])
}

/// Returns the route to the virtual IP, if this machine has a healthy server.
pub(crate) async fn routes_of_local_server() -> Routes {
    let ask = async {
        UnixStream::connect(SOCKET)
            .await
            .ok()
            .filter(is_root)?
            .read_u32()
            .await
            .ok()
    };
    let address = tokio::time::timeout(HANDOVER_TIMEOUT, ask)
        .await
        .ok()
        .flatten();
    address
        .map(|address| route(address.into()))
        .unwrap_or_default()
}

/// Returns the server's place in the ARP election, if the address is in one of its subnets.
fn assignment(address: Ipv4Addr, server: &HealthyServer) -> Option<Assignment> {
    let ipv4 = |member: &SocketAddr| Ipv4Addr::from_ip(member.ip());
    let links = segment::links_to(server.members.iter().filter_map(ipv4).chain([address])).ok()?;
    let link = links.get(&address)?;
    let earlier = server
        .members
        .iter()
        .take_while(|member| **member != server.peer_address);
    let predecessors: Vec<_> = earlier
        .filter(|member| ipv4(member).and_then(|ip| links.get(&ip)) == Some(link))
        .copied()
        .collect();
    Some(Assignment {
        rank: predecessors.len().min(usize::from(RANKS) - 1) as u8,
        predecessors,
        links: vec![*link],
    })
}

/// Waits until another program changes the table of the virtual IP, and takes the other notifications of that transaction.
async fn table_is_altered(monitor: &mut Monitor) {
    let relevant = BTreeSet::from([Change::Table(Table::VirtualIp), Change::Unknown]);
    while monitor.changes().await.is_disjoint(&relevant) {}
    while monitor.changes().now_or_never().is_some() {}
}

/// The virtual IP of the server in this process. Dropping it removes its nftables rules.
pub struct VirtualIp {
    address: Ipv4Addr,
    listener: UnixListener,
    monitor: Monitor,
}

impl VirtualIp {
    /// Fails if this process cannot announce an address.
    pub fn open(address: Ipv4Addr) -> io::Result<VirtualIp> {
        let listener = UnixListener::bind(SOCKET)?;
        redirect(address, None).map_err(io::Error::other)?;
        let monitor = Monitor::of_nftables().map_err(io::Error::other)?;
        Ok(VirtualIp {
            address,
            listener,
            monitor,
        })
    }

    /// Announces the address whenever the server is healthy.
    pub async fn announce(mut self, mut health: watch::Receiver<Option<HealthyServer>>) {
        let Some(first) = health
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|server| server.clone())
        else {
            return;
        };

        let address = self.address;
        let assignments = watch::Sender::default();
        let (events, mut conflicts) = mpsc::channel(4);
        let announcer = Announcer {
            address: first.peer_address,
            assignments: assignments.subscribe(),
            held: watch::Sender::default(),
            events,
            waits_for_restarts: false,
        };
        let runtime = tokio::runtime::Handle::current();

        // The thread ends when `assignments` is dropped.
        std::thread::spawn(move || announcer.run(&runtime));
        let labels = BTreeMap::from([("kubernetes.io/hostname".to_owned(), first.name)]);
        let mut speaker = Speaker::new(drop);
        let mut uses_bgp = false;
        let mut asked_at = Instant::now();
        let mut target = None;
        loop {
            let mut is_altered = false;
            let accepted = tokio::select! {
                accepted = tokio::time::timeout(SYNC_INTERVAL, self.listener.accept()) => accepted.ok(),
                () = table_is_altered(&mut self.monitor) => {
                    tracing::warn!("another program has changed the rules of the virtual IP; restoring them");
                    is_altered = true;
                    None
                }
            };
            if let Some(Ok((mut node, _))) = accepted
                && is_root(&node)
            {
                asked_at = Instant::now();
                if uses_bgp {
                    let _ = node.write_u32(address.into()).await;
                }
            }

            if let Ok(AnnouncerEvent::Conflict(..)) = conflicts.try_recv() {
                tracing::error!(%address, "another host uses the virtual IP; choose a free address");
            }
            let server = health.borrow().clone();
            let desired = server.as_ref().map(|server| server.api_address);
            if desired != target || is_altered {
                target = desired;
                if let Ok(Err(error)) =
                    tokio::task::spawn_blocking(move || redirect(address, desired)).await
                {
                    tracing::error!(%error, "failed to redirect the virtual IP");
                    target = None;
                }
            }

            let server = server.filter(|_| target.is_some());
            let place = server
                .as_ref()
                .and_then(|server| assignment(address, server));
            uses_bgp = server.is_some() && place.is_none();
            let place = Arc::new(BTreeMap::from_iter(
                place.map(|assignment| (address, assignment)),
            ));
            if *assignments.borrow() != place {
                assignments.send_replace(place);
            }

            let speaks = uses_bgp && asked_at.elapsed() > HANDOVER_TIMEOUT;
            let objects = server
                .filter(|_| speaks)
                .map(|server| server.bgp_peers)
                .unwrap_or_default();
            let peers = bgp::usable_peers(objects.iter().collect(), |peer, is_on_link| {
                is_on_link || selects_node(peer, &labels)
            })
            .await;
            speaker.advertise(
                peers
                    .into_iter()
                    .map(|peer| (peer, route(address)))
                    .collect(),
            );
        }
    }
}

impl Drop for VirtualIp {
    fn drop(&mut self) {
        if let Err(error) = redirect(self.address, None) {
            tracing::warn!(%error, "failed to remove the rules of the virtual IP");
        }
    }
}
