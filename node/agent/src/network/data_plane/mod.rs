//! The part of the data plane that needs a running process: DNS, ARP for load balancer addresses, BGP sessions, and the
//! repair of the host's network.
//!
//! The agent runs it. Whenever the agent is not running, a [`standby`] process does, with the last known state. The sockets
//! pass from one process to the other in a [`handover`], so no DNS query is refused and no BGP session ends.

mod claim;
mod directory;
mod handover;
mod mailbox;
pub(crate) mod standby;
pub(crate) mod supervisor;

use super::checkpoint::Checkpoints;
use super::host::HostNetwork;
use super::loadbalancer::bgp::{PeerRoutes, Speaker};
use super::loadbalancer::{Announcer, AnnouncerEvent, Assignments, virtual_ip};
use crate::error::AgentError;
use crate::host::drift::Outcome;
pub use claim::claim_data_plane;
use directory::Directory;
use handover::{Handover, Settings, State};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use trireme_network::dns::{self, Snapshot, Sockets};
use trireme_network::monitor::Monitor;
use trireme_network::{PodNetwork, PodNetworkConfig};

/// How often the host's resolver configuration is read again.
const RESOLVER_INTERVAL: Duration = Duration::from_secs(5);
/// How long DNS queries wait for the first list of Services if there is no checkpoint. Until it arrives, cluster
/// names then fail with SERVFAIL. Resolvers wait for 5 s.
const FIRST_NAMES_TIMEOUT: Duration = Duration::from_secs(2);
/// Capacity of each queue of [`Notices`]. It is large enough for this node to start announcing every address of a pool while
/// the API server is unreachable.
const NOTICE_QUEUE_CAPACITY: usize = 256;

/// The receivers of what the data plane has to report. Reports are dropped while a queue is full.
pub(crate) struct Notices {
    pub announcer: mpsc::Receiver<AnnouncerEvent>,
    /// The reasons for which BGP sessions have failed.
    pub bgp_failures: mpsc::Receiver<String>,
}

/// The desired state of the data plane, which starts as that of the previous process.
#[derive(Clone)]
pub(crate) struct Inputs {
    pub host: Arc<HostNetwork>,
    pub assignments: watch::Sender<Assignments>,
    /// The routes of the Services. The route to the API's virtual IP is added to them.
    pub routes: watch::Sender<PeerRoutes>,
}

pub(crate) struct DataPlane {
    pub inputs: Inputs,
    settings: Settings,
    dns_sockets: Arc<Sockets>,
    directory: Directory,
    speaker: Speaker,
    /// The addresses that this node announces with ARP.
    held: watch::Sender<BTreeSet<Ipv4Addr>>,
    announcer_events: mpsc::Sender<AnnouncerEvent>,
    outcomes: mpsc::Sender<Outcome>,
}

impl DataPlane {
    /// Prepares to continue from a handover. Nothing is served before [`DataPlane::serve`].
    async fn open(
        handover: Handover,
        outcomes: mpsc::Sender<Outcome>,
    ) -> Result<(DataPlane, Notices), AgentError> {
        let State {
            settings,
            assignments,
            held,
            routes,
            ..
        } = handover.state;
        let host = open_host(settings.clone()).await?;

        let (announcer_events, announcer) = mpsc::channel(NOTICE_QUEUE_CAPACITY);
        let (failures, bgp_failures) = mpsc::channel(NOTICE_QUEUE_CAPACITY);
        let mut speaker = Speaker::new(move |message| drop(failures.try_send(message)));
        let routes = PeerRoutes::from_iter(routes);
        let mut resumed = with_virtual_ip(routes.clone()).await;
        for (peer, connection) in handover.connections {
            let routes = resumed.remove(&peer).unwrap_or_default();
            speaker.resume(peer, connection, routes);
        }

        let data_plane = DataPlane {
            directory: Directory {
                data: settings.data.clone(),
                host: host.clone(),
                listener: watch::Sender::new(handover.listener),
            },
            inputs: Inputs {
                host,
                assignments: watch::Sender::new(Arc::new(assignments)),
                routes: watch::Sender::new(routes),
            },
            settings,
            dns_sockets: handover.dns,
            speaker,
            held: watch::Sender::new(held),
            announcer_events,
            outcomes,
        };
        Ok((
            data_plane,
            Notices {
                announcer,
                bgp_failures,
            },
        ))
    }

    /// Returns what another process needs to continue.
    fn handover(&self) -> Handover {
        Handover {
            state: State {
                settings: self.settings.clone(),
                assignments: (**self.inputs.assignments.borrow()).clone(),
                held: self.held.borrow().clone(),
                routes: self.inputs.routes.borrow().clone().into_iter().collect(),
                repairs: Vec::new(),
            },
            dns: self.dns_sockets.clone(),
            listener: self.directory.listener.borrow().clone(),
            connections: self.speaker.connections().borrow().clone(),
        }
    }

    /// Serves until `stop` completes, and passes every change of the handover to `publish`.
    ///
    /// Afterwards no socket is read any more. The returned task answers the DNS queries that were being forwarded.
    async fn serve<T>(
        &mut self,
        mut publish: impl FnMut(Handover),
        stop: impl Future<Output = T>,
    ) -> Result<(T, JoinHandle<()>), AgentError> {
        let host = &self.inputs.host;
        let mut tasks = JoinSet::new();
        tasks.spawn(
            host.clone()
                .keep_restored(Monitor::open()?, self.outcomes.clone()),
        );
        tasks.spawn(host.clone().keep_checkpointed());
        tasks.spawn(self.directory.clone().keep_restored(self.outcomes.clone()));
        let stop_dns = tokio_util::sync::CancellationToken::new();
        let _stop_dns_on_drop = stop_dns.clone().drop_guard();
        let dns = tokio::spawn(serve_dns(
            self.settings.clone(),
            self.dns_sockets.clone(),
            host.names.subscribe(),
            host.custom_dns.subscribe(),
            stop_dns.clone(),
        ));
        let (announced, announcer) = self.start_announcer()?;

        let mut assignments = self.inputs.assignments.subscribe();
        let mut routes = self.inputs.routes.subscribe();
        let mut held = self.held.subscribe();
        let mut connections = self.speaker.connections();
        let mut listener = self.directory.listener.subscribe();
        let (advertise, mut advertised) = mpsc::channel(1);
        tasks.spawn(follow_routes(routes.clone(), advertise));

        let mut stop = std::pin::pin!(stop);
        let stopped = loop {
            publish(self.handover());
            tokio::select! {
                stopped = &mut stop => break stopped,
                Some(desired) = advertised.recv() => self.speaker.advertise(desired),
                Ok(()) = assignments.changed() => drop(announced.send_replace(assignments.borrow().clone())),
                Ok(()) = listener.changed() => {}
                Ok(()) = routes.changed() => {}
                Ok(()) = held.changed() => {}
                Ok(()) = connections.changed() => {}
            }
        };

        tasks.shutdown().await;
        // The check may not have run since the last deletion.
        let directory = self.directory.clone();
        let _ = tokio::task::spawn_blocking(move || directory.restore(&mut Vec::new())).await;
        self.inputs.host.clone().write_checkpoints().await;
        // Dropping the sender stops the thread, which releases its port.
        drop(announced);
        let _ = tokio::task::spawn_blocking(move || announcer.join()).await;
        self.speaker.suspend().await;
        stop_dns.cancel();
        publish(self.handover());
        Ok((stopped, dns))
    }

    fn start_announcer(
        &self,
    ) -> Result<(watch::Sender<Assignments>, std::thread::JoinHandle<()>), AgentError> {
        let (sender, assignments) = watch::channel(self.inputs.assignments.borrow().clone());
        let announcer = Announcer {
            address: self.settings.election_address,
            assignments,
            held: self.held.clone(),
            events: self.announcer_events.clone(),
            waits_for_restarts: true,
        };
        let runtime = Handle::current();
        let thread = std::thread::Builder::new()
            .name("announcer".to_owned())
            .spawn(move || announcer.run(&runtime))
            .map_err(|error| AgentError::io("starting the announcer thread", error))?;
        Ok((sender, thread))
    }
}

async fn open_host(settings: Settings) -> Result<Arc<HostNetwork>, AgentError> {
    let open = move || -> Result<_, AgentError> {
        let pods = PodNetwork::new(PodNetworkConfig {
            directory: settings.data.join("netns"),
            node_ip: settings.node_ipv4,
            mtu: None,
        })?;
        let checkpoints = Checkpoints::open(&settings.data);
        let dns_address = settings.dns_address.ip();
        Ok(Arc::new(HostNetwork::open(
            pods,
            checkpoints,
            dns_address,
            &settings.cluster_domain,
        )))
    };
    tokio::task::spawn_blocking(open)
        .await
        .map_err(|error| AgentError::io("setting up pod networking", error.into()))?
}

async fn with_virtual_ip(mut routes: PeerRoutes) -> PeerRoutes {
    if !routes.is_empty() {
        let to_api = virtual_ip::routes_of_local_server().await;
        for of_peer in routes.values_mut() {
            of_peer.extend(to_api.clone());
        }
    }
    routes
}

/// Sends the complete routes whenever they change. While there are peers, the local server is asked for its route regularly.
async fn follow_routes(
    mut routes: watch::Receiver<PeerRoutes>,
    advertise: mpsc::Sender<PeerRoutes>,
) {
    let mut last = None;
    loop {
        let of_services = routes.borrow_and_update().clone();
        let interval = match of_services.is_empty() {
            true => Duration::MAX,
            false => super::loadbalancer::bgp::SYNC_INTERVAL,
        };
        let desired = with_virtual_ip(of_services).await;
        if last.as_ref() != Some(&desired) {
            last = Some(desired.clone());
            let _ = advertise.send(desired).await;
        }
        if let Ok(Err(_)) = tokio::time::timeout(interval, routes.changed()).await {
            return;
        }
    }
}

fn upstreams(settings: &Settings) -> Vec<SocketAddr> {
    let resolv_conf = std::fs::read_to_string(&settings.resolv_conf).unwrap_or_default();
    dns::upstreams(&resolv_conf, settings.dns_address.ip())
}

async fn serve_dns(
    settings: Settings,
    sockets: Arc<Sockets>,
    mut names: watch::Receiver<Option<Arc<Snapshot>>>,
    mut custom: watch::Receiver<dns::CustomRules>,
    stop: tokio_util::sync::CancellationToken,
) {
    let first_names = tokio::time::timeout(FIRST_NAMES_TIMEOUT, async {
        drop(names.wait_for(Option::is_some).await)
    });
    if stop.run_until_cancelled(first_names).await.is_none() {
        return;
    }
    let none = || Arc::new(Snapshot::unknown(&settings.cluster_domain));
    let (served, snapshot) = watch::channel(names.borrow_and_update().clone().unwrap_or_else(none));
    let rules = custom.borrow_and_update().clone();
    let server = match dns::Server::on_sockets(&sockets, upstreams(&settings), rules, snapshot) {
        Ok(server) => server,
        Err(error) => return tracing::error!(%error, "failed to start cluster DNS"),
    };

    let mut resolver_checks = tokio::time::interval(RESOLVER_INTERVAL);
    loop {
        tokio::select! {
            () = stop.cancelled() => return server.shutdown().await,
            Ok(()) = names.changed() => drop(served.send_replace(names.borrow().clone().unwrap_or_else(none))),
            Ok(()) = custom.changed() => server.set_custom_rules(custom.borrow().clone()),
            _ = resolver_checks.tick() => server.set_upstreams(upstreams(&settings)),
        }
    }
}
