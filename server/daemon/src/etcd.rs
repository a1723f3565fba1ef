//! The port of the etcd API: its threads, its TLS, and the client certificates that it accepts.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::{OptionFuture, join};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Builder;
use tokio::task::{JoinSet, LocalSet};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use trireme_api::{ETCD_USER_PREFIX, MASTERS};
use trireme_etcd::{Config, Server};
use trireme_raft::Replica;

use crate::credentials::Credentials;

/// Leaves file descriptors for the rest of the server.
const MAX_CONNECTIONS: usize = 4096;
/// All writes pass the one Raft thread, so more threads gain little.
const MAX_THREADS: usize = 8;
/// When the CPUs are saturated, a thread for large reads or passwords gets a tenth of the time of the Raft thread.
const BLOCKING_NICE_INCREMENT: i32 = 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub struct EtcdOptions {
    pub port: u16,
    pub quota_bytes: u64,
    pub progress_interval: Duration,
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
    let address: SocketAddr = credentials.identity.api_address.parse()?;
    let config = Config {
        cluster_id: u64::from_str_radix(
            &crate::replica::cluster(credentials.peer_ca.certificate_pem())?,
            16,
        )?,
        client_url: format!("https://{}", SocketAddr::new(address.ip(), options.port)),
        quota_bytes: options.quota_bytes,
        progress_interval: options.progress_interval,
        retention: options.retention,
    };
    let mut tls = rustls::ServerConfig::builder()
        .with_client_cert_verifier(credentials.trust.clone())
        .with_cert_resolver(credentials.server.clone());
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

    let workers =
        std::thread::available_parallelism().map_or(1, |it| it.get().div_ceil(2).min(MAX_THREADS));
    let server = Server::new(replica, config, stop.clone());
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let mut threads = Vec::new();
    for number in 0..workers {
        let runtime = Builder::new_current_thread()
            .thread_name("etcd")
            .on_thread_start(crate::threads::lower_priority(BLOCKING_NICE_INCREMENT)?)
            .enable_all()
            .build()?;
        let listener = {
            let _context = runtime.enter();
            TcpListener::from_std(listener.try_clone()?)?
        };
        let server = server.clone();
        let acceptor = acceptor.clone();
        let stop = stop.clone();
        threads.push(
            std::thread::Builder::new()
                .name("etcd".into())
                .spawn(move || {
                    let background =
                        OptionFuture::from((number == 0).then(|| server.clone().run()));
                    let accepting = stop.run_until_cancelled(accept(
                        server,
                        listener,
                        acceptor,
                        MAX_CONNECTIONS / workers,
                    ));
                    LocalSet::new().block_on(&runtime, join(background, accepting));
                })?,
        );
    }
    Ok(threads)
}

async fn accept(
    server: Arc<Server>,
    listener: TcpListener,
    acceptor: TlsAcceptor,
    max_connections: usize,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < max_connections => accepted,
        };
        let Ok((stream, client)) =
            accepted.inspect_err(|error| tracing::warn!(%error, "failed to accept an etcd client"))
        else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let serving = serve(server.clone(), stream, acceptor.clone());
        connections.spawn_local(async move {
            if let Err(error) = serving.await {
                tracing::debug!(%client, %error, "TLS handshake with an etcd client failed");
            }
        });
    }
}

async fn serve(server: Arc<Server>, stream: TcpStream, acceptor: TlsAcceptor) -> Result<()> {
    stream.set_nodelay(true)?;
    let stream = tokio::time::timeout(
        HANDSHAKE_TIMEOUT,
        acceptor.accept(tokio::io::BufReader::new(stream)),
    )
    .await??;
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first);
    let subject = certificate
        .and_then(|it| trireme_identity::Subject::of(it))
        .context("no client certificate")?;
    // The same CA signs the certificates of nodes and of Kubernetes users.
    let administrator =
        (subject.organization.as_deref() == Some(MASTERS)).then_some(&*subject.common_name);
    let user = subject
        .common_name
        .strip_prefix(ETCD_USER_PREFIX)
        .or(administrator);
    let serve = if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
        Server::serve_http2
    } else {
        Server::serve_http1
    };
    serve(server, Box::new(stream), user.map(String::from)).await;
    Ok(())
}
