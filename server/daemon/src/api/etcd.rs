//! The port of the etcd API: its threads, its TLS, and the client certificates that it accepts.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::{OptionFuture, join};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinSet, LocalSet};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use trireme_api::{ETCD_USER_PREFIX, MASTERS};
use trireme_etcd::{Config, Identity, Server};
use trireme_identity::{CertificateId, GuardedStream, TrustStore, VerifiedChain};
use trireme_raft::Replica;

use crate::security::credentials::Credentials;

/// Leaves file descriptors for the rest of the server.
const MAX_CONNECTIONS: usize = 4096;
/// All writes pass the one Raft thread, so more threads gain little.
const MAX_THREADS: usize = 8;
/// When the CPUs are saturated, a thread for large reads or passwords gets half the time of the Raft thread. With
/// much less, logins would time out on a busy host.
const BLOCKING_NICE_INCREMENT: i32 = 3;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The settings of a server's etcd API.
#[derive(Clone, Debug)]
pub struct EtcdOptions {
    /// The TCP port of the API.
    pub port: u16,
    /// The size of the etcd keys and their history at which the NOSPACE alarm is raised.
    pub quota_bytes: u64,
    /// The limit for the comparisons and for each branch of a transaction.
    pub max_txn_operations: usize,
    /// The interval between the progress notifications of an idle watch.
    pub progress_interval: Duration,
    /// The age at which the server compacts the history. If it is `None`, only clients compact.
    pub retention: Option<Duration>,
}

/// Serves the API on threads of its own, at most half as many as there are CPUs, until `stop` is cancelled.
pub fn start(
    options: &EtcdOptions,
    listener: std::net::TcpListener,
    credentials: &Credentials,
    replica: Arc<Replica>,
    stop: CancellationToken,
) -> Result<Vec<std::thread::JoinHandle<()>>> {
    let server = Server::new(replica, server_config(options, credentials)?, stop.clone());
    let acceptor = Acceptor::new(credentials)?;
    let thread_count = thread_count();

    let mut threads = Vec::new();
    for index in 0..thread_count {
        let runtime = Builder::new_current_thread()
            .thread_name("etcd")
            .on_thread_start(crate::runtime::threads::lower_priority(
                BLOCKING_NICE_INCREMENT,
            )?)
            .enable_all()
            .build()?;
        let listener = {
            let _context = runtime.enter();
            TcpListener::from_std(listener.try_clone()?)?
        };

        let worker = Worker {
            runtime,
            listener,
            server: server.clone(),
            acceptor: acceptor.clone(),
            max_connections: MAX_CONNECTIONS / thread_count,
            runs_background_tasks: index == 0,
            stop: stop.clone(),
        };
        let thread = std::thread::Builder::new().name("etcd".into());
        threads.push(thread.spawn(move || worker.run())?);
    }
    Ok(threads)
}

fn server_config(options: &EtcdOptions, credentials: &Credentials) -> Result<Config> {
    let api_address: SocketAddr = credentials.identity.api_address.parse()?;
    let etcd_address = SocketAddr::new(api_address.ip(), options.port);
    let cluster_id_hex =
        crate::replication::replica::cluster(credentials.peer_ca().certificate_pem())?;

    Ok(Config {
        cluster_id: u64::from_str_radix(&cluster_id_hex, 16)?,
        client_url: format!("https://{etcd_address}"),
        quota_bytes: options.quota_bytes,
        max_txn_operations: options.max_txn_operations,
        progress_interval: options.progress_interval,
        retention: options.retention,
    })
}

#[derive(Clone)]
struct Acceptor {
    tls: TlsAcceptor,
    trust: Arc<TrustStore>,
}

impl Acceptor {
    fn new(credentials: &Credentials) -> Result<Acceptor> {
        let trust = credentials.trust.clone();
        let certificate = credentials.server.clone();
        let tls = trireme_identity::server_config(trust.clone(), certificate, &["h2", "http/1.1"])?;
        Ok(Acceptor {
            tls: tls.into(),
            trust,
        })
    }
}

fn thread_count() -> usize {
    let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get());
    cpus.div_ceil(2).min(MAX_THREADS)
}

/// One thread of the API. All threads accept connections from the same socket.
struct Worker {
    runtime: Runtime,
    listener: TcpListener,
    server: Arc<Server>,
    acceptor: Acceptor,
    max_connections: usize,
    /// True for the one thread that also runs [`Server::run`].
    runs_background_tasks: bool,
    stop: CancellationToken,
}

impl Worker {
    fn run(self) {
        let background = self
            .runs_background_tasks
            .then(|| self.server.clone().run());
        let accepting = accept(
            self.server,
            self.listener,
            self.acceptor,
            self.max_connections,
        );

        let tasks = join(
            OptionFuture::from(background),
            self.stop.run_until_cancelled(accepting),
        );
        LocalSet::new().block_on(&self.runtime, tasks);
    }
}

async fn accept(
    server: Arc<Server>,
    listener: TcpListener,
    acceptor: Acceptor,
    max_connections: usize,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < max_connections => accepted,
        };
        let (stream, client) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept an etcd client");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let serving = serve(server.clone(), stream, acceptor.clone());
        connections.spawn_local(async move {
            if let Err(error) = serving.await {
                tracing::debug!(%client, %error, "TLS handshake with an etcd client failed");
            }
        });
    }
}

/// Serves one connection. Fails only if the TLS handshake fails.
async fn serve(server: Arc<Server>, stream: TcpStream, acceptor: Acceptor) -> Result<()> {
    stream.set_nodelay(true)?;
    let handshake = acceptor.tls.accept(tokio::io::BufReader::new(stream));
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??;

    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().unwrap_or_default();
    let certificate = VerifiedChain::new(&acceptor.trust, chain)?;
    let identity = etcd_identity(&certificate.id);
    let is_http2 = session.alpn_protocol() == Some(b"h2");

    let stream = GuardedStream::new(stream, Some(certificate));
    if is_http2 {
        server.serve_http2(Box::new(stream), identity).await;
    } else {
        server.serve_http1(Box::new(stream), identity).await;
    }
    Ok(())
}

/// Returns the etcd user that a client certificate identifies. The same CA signs the certificates of nodes and of
/// Kubernetes users, so only those that were issued for etcd, and those of administrators, identify a user.
fn etcd_identity(subject: &CertificateId) -> Option<Identity> {
    if let Some(user) = subject.name.strip_prefix(ETCD_USER_PREFIX) {
        return Some(Identity {
            user: user.to_owned(),
            is_administrator: false,
        });
    }
    let is_administrator = subject.groups.iter().any(|group| group == MASTERS);
    is_administrator.then(|| Identity {
        user: subject.name.clone(),
        is_administrator,
    })
}
