//! Member tracking: keeps the server list current, and keeps the client on a server that has quorum.
//!
//! The client holds one `trireme.v1.Members` stream, on the connection that its calls use. When the stream breaks or
//! reports a loss of quorum, the client opens streams to the other addresses and moves to the first server that reports
//! quorum. If no server reports quorum, calls and watches stay on their current server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{BoxFuture, select_all};
use rand::RngExt;
use serde_json::Value;
use tokio::sync::watch;
use tonic::{Code, Streaming};
use trireme_atomic_file::{KnownServers, ServersFile};
use trireme_backoff::Backoff;
use trireme_model::kinds;

use crate::authentication::{Authentication, Channel};
use crate::pool::{Connection, Pool};
use crate::rpc::resource;
use crate::v1;
use crate::v1::members_client::MembersClient;
use crate::v1::resources_client::ResourcesClient;

/// When the client searches for a server that has quorum, it waits this long before trying each further address. A
/// failover therefore usually opens only one connection.
const SEARCH_STAGGER: Duration = Duration::from_millis(500);
/// Initial and maximum backoff between connection attempts to one address. `MAX_BACKOFF` is high enough to limit the
/// rate of TLS handshakes when thousands of clients are waiting for the cluster to regain quorum.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Interval at which the client polls an older server for the list of cluster members, if that server does not
/// implement the `trireme.v1.Members` streaming service.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failure to save the server list, for example on a full disk.
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Settings for member tracking.
#[derive(Clone, Default)]
pub(crate) struct Tracking {
    /// If true, and a server is too old to implement the `trireme.v1.Members` service, the client discovers the other
    /// servers by polling the `default/kubernetes` Endpoints.
    pub(crate) poll_legacy: bool,
    pub(crate) file: Option<ServersFile>,
}

/// Calls `save` on a blocking thread after each change of `known`, and retries after errors. Completes when the sender is
/// dropped.
pub fn persist_servers(
    mut known: watch::Receiver<KnownServers>,
    save: impl Fn(&KnownServers) -> io::Result<()> + Send + Sync + 'static,
) -> BoxFuture<'static, ()> {
    let save = Arc::new(save);
    Box::pin(async move {
        while known.changed().await.is_ok() {
            let save = save.clone();
            let servers = known.borrow_and_update().clone();
            let saved = tokio::task::spawn_blocking(move || save(&servers)).await;
            if let Err(error) = saved.map_err(io::Error::other).flatten() {
                tracing::warn!(%error, "failed to save the server list; retrying");
                let _ = tokio::time::timeout(SAVE_RETRY_INTERVAL, known.changed()).await;
                known.mark_changed();
            }
        }
    })
}

/// Keeps the pool's list of cluster members up to date, and keeps the client on a server that has quorum. Runs until
/// the future is dropped.
pub(crate) async fn track(pool: Arc<Pool>, tracking: Tracking, authentication: Authentication) {
    let known = pool.known.subscribe();
    let persisting = async {
        let Some(file) = tracking.file else { return };
        let save = move |known: &KnownServers| {
            file.save(known).map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", file.path().display()))
            })
        };
        persist_servers(known, save).await;
    };
    let tracking_loop = async {
        loop {
            let order = pool.search_order().into_iter().zip(0..);
            let probes = order.map(|(address, rank)| {
                let delay = SEARCH_STAGGER * rank;
                Box::pin(until_quorum(
                    &pool,
                    address,
                    delay,
                    tracking.poll_legacy,
                    &authentication,
                ))
            });
            let (found, ..) = select_all(probes).await;
            use_server(&pool, found).await;
            tokio::time::sleep(jittered(MIN_BACKOFF)).await;
        }
    };
    tokio::join!(persisting, tracking_loop);
}

fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(rand::rng().random_range(0.5..1.0))
}

/// Completes when the server at `address` reports quorum.
async fn until_quorum(
    pool: &Pool,
    address: String,
    delay: Duration,
    poll_legacy: bool,
    authentication: &Authentication,
) -> (Probe, Members) {
    tokio::time::sleep(delay).await;
    let is_member = pool.known.borrow().members.contains(&address);
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    let mut connection = pool.connection(&address);
    loop {
        let Ok(current) = connection else {
            return std::future::pending().await;
        };
        let mut probe = Probe::new(current.clone(), poll_legacy, authentication.clone());
        let redial = loop {
            match probe.next().await {
                Report::Quorum(members) => return (probe, members),
                // An address that does not belong to a member may be a load balancer. Reconnect, because the load
                // balancer may send a new connection to another server that has quorum.
                Report::NoQuorum if !is_member => break true,
                Report::NoQuorum | Report::Unsupported => {}
                Report::Failed => break false,
            }
        };
        tokio::time::sleep(jittered(backoff.next_delay())).await;
        connection = match redial {
            true => pool.dial(&address),
            false => Ok(current),
        };
    }
}

/// Directs the client's calls to the given server, and applies the member lists that it reports. Returns when the
/// server loses quorum, fails or responds too slowly.
async fn use_server(pool: &Pool, (mut probe, mut members): (Probe, Members)) {
    let connection = probe.connection.clone();
    let server = connection.address.as_str();
    pool.confirm(&connection);
    tracing::debug!(
        server,
        "connected to a server that is in contact with the Raft quorum"
    );

    let mut confirmed = pool.confirmed.subscribe();
    loop {
        let changed = pool.known.send_if_modified(|known| match &members {
            Members::All(addresses) => known.replace_members(addresses, server),
            Members::Partial(addresses) => known.add_members(addresses),
        });
        if changed {
            let members = pool.known.borrow().members.join(",");
            tracing::debug!(members, "the server list changed");
        }

        let deselected = async { drop(confirmed.wait_for(Option::is_none).await) };
        let report = tokio::select! {
            report = probe.next() => report,
            () = deselected => return,
        };
        match report {
            Report::Quorum(next) => members = next,
            Report::NoQuorum => {
                tracing::warn!(
                    server,
                    "server has lost quorum; failing over to another server"
                );
                break;
            }
            Report::Failed | Report::Unsupported => {
                pool.leave(&connection);
                break;
            }
        }
    }
    pool.confirmed.send_replace(None);
}

enum Members {
    All(Vec<String>),
    /// A list of servers that was read from the `kubernetes` Endpoints. It may be incomplete, because the Endpoints
    /// omit servers that are down.
    Partial(Vec<String>),
}

enum Report {
    Quorum(Members),
    NoQuorum,
    /// The server does not report its quorum state to this client, for example because it is too old to implement the
    /// `Members` service.
    Unsupported,
    /// The connection failed, or the server is stopping.
    Failed,
}

/// Monitors one server over one connection: receives its reports of whether it has quorum and which servers are cluster
/// members.
struct Probe {
    connection: Arc<Connection>,
    poll_legacy: bool,
    authentication: Authentication,
    stream: Option<Streaming<v1::MemberList>>,
    requested: bool,
}

impl Probe {
    fn new(
        connection: Arc<Connection>,
        poll_legacy: bool,
        authentication: Authentication,
    ) -> Probe {
        Probe {
            connection,
            poll_legacy,
            authentication,
            stream: None,
            requested: false,
        }
    }

    async fn next(&mut self) -> Report {
        let report = self.receive().await;
        let lacks_quorum = matches!(report, Report::NoQuorum);
        let flag = &self.connection.lacks_quorum;
        flag.store(lacks_quorum, Ordering::Relaxed);
        report
    }

    async fn receive(&mut self) -> Report {
        let stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                if std::mem::replace(&mut self.requested, true) {
                    tokio::time::sleep(LEGACY_POLL_INTERVAL).await;
                }
                let Ok(headers) = self.authentication.headers().await else {
                    return Report::Unsupported;
                };
                let channel = headers.attach(self.connection.channel.clone());
                let mut client = MembersClient::new(channel.clone());
                let opened = client.watch(v1::WatchMembersRequest {}).await;
                match opened.map_err(|status| status.code()) {
                    Ok(response) => response.into_inner(),
                    Err(Code::Unimplemented) if self.poll_legacy => {
                        return read_endpoints(channel).await;
                    }
                    // An older server without the `Members` service can also return `Unauthenticated`, because it
                    // rejects an anonymous call before it checks whether the service exists.
                    Err(Code::Unimplemented | Code::Unauthenticated) => return Report::Unsupported,
                    Err(_) => return Report::Failed,
                }
            }
        };
        match self.stream.insert(stream).message().await {
            Ok(Some(list)) if list.has_quorum => Report::Quorum(Members::All(list.addresses)),
            Ok(Some(_)) => Report::NoQuorum,
            Ok(None) | Err(_) => Report::Failed,
        }
    }
}

/// Discovers the cluster's servers by reading the `default/kubernetes` Endpoints. The read is linearizable, so its
/// success also shows that the queried server has quorum.
async fn read_endpoints(channel: Channel) -> Report {
    let request = v1::GetRequest {
        resource: resource(kinds::ENDPOINTS, ""),
        namespace: "default".to_owned(),
        name: "kubernetes".to_owned(),
        resource_version: String::new(),
    };
    let object = match ResourcesClient::new(channel).get(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            return match crate::error::status_of(&status).map(|status| status.code) {
                Some(503) => Report::NoQuorum,
                Some(_) => Report::Unsupported,
                None => Report::Failed,
            };
        }
    };
    let endpoints: Value = serde_json::from_slice(&object.json).unwrap_or_default();
    let subset = &endpoints["subsets"][0];
    let addresses = subset["addresses"].as_array().into_iter().flatten();
    let addresses = addresses.filter_map(|address| {
        let port = u16::try_from(subset["ports"][0]["port"].as_u64()?).ok()?;
        Some(SocketAddr::new(address["ip"].as_str()?.parse().ok()?, port).to_string())
    });
    Report::Quorum(Members::Partial(addresses.collect()))
}
