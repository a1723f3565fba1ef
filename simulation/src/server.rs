//! A server host: the real replica and the real API, on a simulated disk and network.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio_util::sync::CancellationToken;
use trireme_api::{Api, ApiConfig, Body, GrpcServices, Identity, Limits, MASTERS};
use trireme_raft::dial::Dialing;
use trireme_raft::{
    Dial, Member, PeerStream, ProposeError, Release, Replica, ReplicaConfig, Storage, Timing,
    serve_connection,
};
use trireme_state::{Command, Reply};

use crate::disk::{Disk, EngineOpenError, SimulatedEngine};
use crate::keys::{self, RAW_PREFIX};
use crate::machine::{API_PORT, InstalledServer, Machines, PEER_PORT, member, name};
use crate::operator;
use crate::record::Record;
use crate::sim::{Exit, TcpListener, TcpStream};
use crate::upgrade::RELEASES;
use crate::verdict;

/// Idle timeout of a client connection. The timeout is needed because a client may vanish without closing its
/// connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The configuration that a machine needs to start and restart its server.
#[derive(Clone)]
pub struct Server {
    pub machine: u64,
    pub machines: Machines,
    pub timing: Timing,
    /// History retention: how long overwritten revisions remain readable.
    pub history: Duration,
    pub token_key_pem: String,
    pub record: Record,
}

/// Opens connections to Raft peers over the simulated network.
#[derive(Default)]
pub struct SimulatedDial {
    /// The delay that stands in for the TLS handshake.
    pub handshake: Duration,
}

impl Dial for SimulatedDial {
    fn dial(&self, _id: u64, member: &Member) -> Dialing {
        let address = member.peer_address.clone();
        let handshake = self.handshake;
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            if !handshake.is_zero() {
                tokio::time::sleep(handshake).await;
            }
            Ok(Box::new(stream) as Box<dyn PeerStream>)
        })
    }
}

fn no_node_tls() -> Result<Arc<rustls::ClientConfig>, rustls::Error> {
    let provider = Arc::new(trireme_identity::crypto_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// Runs the server process until the simulator crashes it.
pub async fn run(server: Server) -> Exit {
    supervise(&server, serve(&server)).await
}

/// Runs a server process: awaits `startup`, which returns the replica, and then waits for that replica to fail. The
/// only legitimate reasons for the process to exit are a failed disk write and a late rollback.
pub async fn supervise(
    server: &Server,
    startup: impl Future<Output = anyhow::Result<Arc<Replica>>>,
) -> Exit {
    let Server {
        machine,
        machines,
        record,
        ..
    } = server;
    let host = name(*machine);
    let disk = machines.disk(*machine).ok_or("the machine has no disk")?;
    let failed_writes = disk.failed_writes();
    let error = match startup.await {
        Ok(replica) => replica.failed().await.into(),
        Err(error) => error,
    };

    if let Some(EngineOpenError::Newer(version)) = error.downcast_ref() {
        // A rollback came too late, so the server restarts with a release that supports the store's cluster version.
        let mut releases = RELEASES.into_iter();
        let supported = releases.find(|release| release.max_cluster_version() >= *version);
        let supported = supported.ok_or("no release supports the store's cluster version")?;
        let message = format_args!("cannot open a store of cluster version {version}");
        record.note(&host, message);
        machines.set_release(*machine, supported);
    } else if disk.failed_writes() > failed_writes {
        record.note(&host, format_args!("exits: {error}"));
    } else {
        record.violation(format_args!("{host} failed: {error}"));
        return Ok(());
    }
    machines.mark_exited(*machine);
    // Wait forever. The simulation driver notices that the server has exited, stops its tasks and then restarts it.
    std::future::pending().await
}

/// Returns the configuration of a replica on a simulated disk.
pub fn replica_config(
    id: u64,
    engine: SimulatedEngine,
    dial: Arc<dyn Dial>,
    timing: Timing,
) -> ReplicaConfig {
    ReplicaConfig {
        id,
        storage: Storage::Engine(Arc::new(engine)),
        dial,
        timing,
        free_space: None,
        cluster: None,
        member: false,
    }
}

/// Opens the Raft replica on the machine's disk and starts serving requests from its Raft peers. Also starts recording
/// the replica's activity for the checkers.
pub async fn open(server: &Server) -> anyhow::Result<Arc<Replica>> {
    let Server {
        machine,
        machines,
        record,
        ..
    } = server;
    let Some(InstalledServer { id, disk }) = machines.installed(*machine) else {
        anyhow::bail!("no server is installed on the machine");
    };
    let release = machines.release(*machine);
    let message = format_args!("starts as {id}, {release:?} release");
    record.note(&name(*machine), message);
    let engine = SimulatedEngine::open(disk.clone(), release.max_cluster_version())?;
    let dial = Arc::new(SimulatedDial::default());
    let timing = Timing {
        release,
        ..server.timing.clone()
    };
    let replica = Replica::open(replica_config(id, engine, dial, timing)).await?;
    machines.started(*machine, replica.clone());

    let peers = TcpListener::bind(PEER_PORT)?;
    tokio::task::spawn_local(serve_peers(replica.clone(), peers));
    tokio::task::spawn_local(watch_leadership(replica.clone(), *machine, record.clone()));
    tokio::task::spawn_local(sample(replica.clone(), disk, record.clone()));
    if release == Release::Next {
        tokio::task::spawn_local(propose_future_commands(replica.clone(), record.clone()));
    }
    if id == 1 && !replica.is_initialized().await? {
        let members = (1..=machines.count()).map(|machine| (machine, member(machine)));
        replica.initialize(members.collect()).await?;
    }
    Ok(replica)
}

/// Returns the configuration of an API without nodes or gateways.
pub fn api_config(server: &Server, replica: Arc<Replica>) -> anyhow::Result<ApiConfig> {
    Ok(ApiConfig {
        replica,
        service_cidr: "10.43.0.0/16".into(),
        node_port_range: 30_000..=32_767,
        cluster_domain: "cluster.local".into(),
        node_tls: no_node_tls()?,
        node_dialer: trireme_client::tcp_dialer(),
        service_account_key_pem: server.token_key_pem.clone(),
        server_addresses: Vec::new(),
        add_ons: false,
        trim: None,
        disabled: Vec::new(),
        extra_grpc: GrpcServices::default(),
        open_grpc_methods: Vec::new(),
        client_verifier: None,
        limits: Limits::default(),
    })
}

async fn serve(server: &Server) -> anyhow::Result<Arc<Replica>> {
    let replica = open(server).await?;
    let api = Api::new(api_config(server, replica.clone())?)?;
    let bootstrapping = bootstrap(api.clone(), replica.clone(), server.record.clone());
    tokio::task::spawn_local(bootstrapping);
    tokio::task::spawn_local(trireme_daemon::storage::compaction::run(
        replica.clone(),
        server.history,
        CancellationToken::new(),
    ));
    let clients = TcpListener::bind(API_PORT)?;
    tokio::task::spawn_local(serve_clients(api, replica.clone(), clients));
    Ok(replica)
}

/// Repeatedly proposes `Command::Future`, a Raft command that only the simulated next release supports, and counts the
/// successful proposals.
async fn propose_future_commands(replica: Arc<Replica>, record: Record) {
    const RETRY_INTERVAL: Duration = Duration::from_millis(250);
    loop {
        if replica.propose(Command::Future).await.is_ok() {
            record.recorded().future_commands += 1;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn serve_peers(replica: Arc<Replica>, listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let stop = CancellationToken::new();
        tokio::spawn(serve_connection(replica.service(), stream, stop));
    }
}

pub async fn watch_leadership(replica: Arc<Replica>, machine: u64, record: Record) {
    let mut leadership = replica.leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if now.is_leader {
            record.became_leader(replica.id(), now.term);
        } else {
            let message = format_args!("term {} leader {:?}", now.term, now.leader);
            record.note(&name(machine), message);
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Records the state hash and the new writes after every batch that the replica applies.
pub async fn sample(replica: Arc<Replica>, disk: Arc<Disk>, record: Record) {
    let mut last = 0;
    loop {
        let status = replica.status();
        let index = status.applied_index;
        // During a snapshot install, the data on the disk changes before the applied index does.
        if index != last && !disk.has_diverged() && !disk.is_installing() {
            record.applied(status.id, index, disk.state_hash(), status.cluster_version);
            last = index;
        }
        if status.revision > record.recorded().written_through {
            verdict::record_writes(&record, &disk);
        }
        wait_for_next_revision(&replica).await;
    }
}

/// Waits until the replica has applied another revision, or until its state is due to be sampled anyway.
async fn wait_for_next_revision(replica: &Replica) {
    const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
    let next = replica.revision() + 1;
    if !replica.wait_for_revision(next, SAMPLE_INTERVAL).await {
        // A stopped replica does not wait, and a loop that never sleeps would stop the simulated clock.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Creates the cluster's bootstrap objects once this server is the leader, as real servers do.
pub async fn bootstrap(api: Arc<Api>, replica: Arc<Replica>, record: Record) {
    const RETRY_INTERVAL: Duration = Duration::from_millis(100);
    let mut leadership = replica.leadership();
    if leadership.wait_for(|now| now.is_leader).await.is_err() {
        return;
    }
    while api.ensure_bootstrap().await.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    record.note(&format!("id-{}", replica.id()), "bootstrapped");
}

pub async fn serve_clients(api: Arc<Api>, replica: Arc<Replica>, listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let api = api.clone();
        let replica = replica.clone();
        let service = hyper::service::service_fn(move |request| {
            let api = api.clone();
            let replica = replica.clone();
            async move { Ok::<_, !>(handle_request(&api, &replica, request).await) }
        });
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service);
        tokio::task::spawn_local(async move { connection.await.ok() });
    }
}

async fn handle_request(
    api: &Arc<Api>,
    replica: &Replica,
    request: Request<hyper::body::Incoming>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let Ok(body) = body.collect().await else {
        return text(StatusCode::BAD_REQUEST, "the request body is truncated");
    };
    if let Some(rest) = head.uri.path().strip_prefix(operator::PREFIX) {
        let (code, message) = operator::handle(replica, &head.method, rest).await;
        return text(code, message);
    }
    if let Some(rest) = head.uri.path().strip_prefix(RAW_PREFIX) {
        let parts: Vec<&str> = rest.split('/').collect();
        let key = format!("{RAW_PREFIX}{}", parts[0]);
        return match (&head.method, &parts[1..]) {
            (&Method::GET, []) => raw_read(replica, &key).await,
            (&Method::POST, [expected, value]) => raw_swap(replica, &key, expected, value).await,
            _ => text(StatusCode::NOT_FOUND, rest),
        };
    }
    let identity = Identity::new("simulation", [MASTERS]);
    let request = Request::from_parts(head, body.to_bytes());
    api.handle(Some(identity), request).await
}

fn text(code: StatusCode, text: impl ToString) -> Response<Body> {
    let body = Full::new(Bytes::from(text.to_string())).map_err(|never| match never {});
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = code;
    response
}

/// Reads a key directly from the store, without the Kubernetes API. The response body is the value and its revision, or
/// `none` if the key does not exist.
async fn raw_read(replica: &Replica, key: &str) -> Response<Body> {
    if let Err(error) = replica.read_barrier().await {
        return text(StatusCode::SERVICE_UNAVAILABLE, error);
    }
    match keys::read(replica, key) {
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, error),
        Ok(None) => text(StatusCode::OK, "none"),
        Ok(Some(kv)) => {
            let value = String::from_utf8_lossy(&kv.value);
            text(StatusCode::OK, format!("{value} {}", kv.mod_revision))
        }
    }
}

/// Runs a compare-and-swap directly on a store key. Responds with 200 and the revision on success, and with 409 if the
/// comparison fails. Responds with 503 if the request definitely had no effect, and with 504 if its outcome is unknown.
async fn raw_swap(replica: &Replica, key: &str, expected: &str, value: &str) -> Response<Body> {
    let Ok(equals) = expected.parse() else {
        return text(StatusCode::BAD_REQUEST, expected);
    };
    // The value `none` deletes the key.
    let command = keys::compare_and_swap(key, equals, value.parse().ok());
    match replica.propose(command).await {
        Ok(Reply::Txn(reply)) if reply.succeeded => text(StatusCode::OK, reply.revision),
        Ok(Reply::Txn(_)) => text(StatusCode::CONFLICT, ""),
        Ok(other) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{other:?}")),
        Err(error @ ProposeError::Unknown(_)) => text(StatusCode::GATEWAY_TIMEOUT, error),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}
