//! Opens this server's Raft replica: RocksDB in the data directory, and mTLS to and from its peers.
//!
//! The replica and its peer connections run on a thread of their own, so that no API request can delay a heartbeat.

use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use trireme_identity::{ReloadableCertificate, TrustStore, server_config, subject_common_name};
use trireme_raft::repair::{LeaderAddress, rejection_service};
use trireme_raft::{
    Dial, PeerService, PeerTls, Replica, ReplicaConfig, Storage, Timing, TlsDial, serve_listener,
};

use crate::replication::existing_cluster::{OtherClusterDetector, cluster_protocol};
use crate::replication::repair::{self, RepairRecord};
use crate::replication::store_replacement::{Finding, StoreMount, replace_store};
use crate::storage::directory::{Directory, Identity};
use crate::storage::remount::{PinnedDirectory, wait_for_remount};

/// Number of digest bytes in a cluster ID: enough to avoid collisions, and few enough for humans to compare.
const CLUSTER_ID_BYTES: usize = 8;
const SUCCESSOR_PREFIX: &str = "trireme-peer-ca-";

/// The Raft thread, the Raft port and the connections to peers. Dropping this value stops the thread.
pub struct PeerTransport {
    pub dial: Arc<dyn Dial>,
    pub timing: Timing,
    /// The TLS configuration for the other servers' API ports. A witness has none.
    pub api_tls: Option<rustls::ClientConfig>,
    /// The ID of the Raft cluster.
    pub cluster: String,
    /// Notified when a server of another cluster connects to the Raft port.
    pub other_cluster_detected: Arc<Notify>,
    /// The leader that has contacted this server while its store was damaged.
    pub leader_address: LeaderAddress,
    listener: std::net::TcpListener,
    tls: PeerTls,
    runtime: Handle,
    _stop_thread: tokio_util::sync::DropGuard,
}

/// A service that is being served on the Raft port.
pub struct PeerServer {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl PeerServer {
    /// Closes all connections from peers.
    pub async fn stop(self) {
        self.stop.cancel();
        // The panic hook has already reported any panic.
        let _ = self.task.await;
    }
}

impl PeerTransport {
    pub fn start(
        trust: Arc<TrustStore>,
        certificate: Arc<ReloadableCertificate>,
        timing: Timing,
        api_tls: Option<rustls::ClientConfig>,
        listener: std::net::TcpListener,
    ) -> Result<PeerTransport> {
        let cluster = cluster(&trust.ca_bundle_pem())?;
        let mut dial = trireme_client::live_config(trust.clone(), certificate.clone())?;
        dial.alpn_protocols.push(cluster_protocol(&cluster));
        let detector = OtherClusterDetector {
            certificate,
            own_protocol: cluster_protocol(&cluster),
            detected: Arc::default(),
        };

        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build()?;
        let stop = CancellationToken::new();
        let transport = PeerTransport {
            dial: Arc::new(TlsDial::new(Arc::new(dial), None)),
            timing,
            api_tls,
            cluster,
            other_cluster_detected: detector.detected.clone(),
            leader_address: LeaderAddress::default(),
            listener,
            tls: PeerTls {
                config: server_config(trust.clone(), Arc::new(detector), &["h2"])?,
                trust,
            },
            runtime: runtime.handle().clone(),
            _stop_thread: stop.clone().drop_guard(),
        };
        std::thread::Builder::new()
            .name("raft".into())
            .spawn(move || runtime.block_on(stop.cancelled()))?;
        Ok(transport)
    }

    async fn serve(&self, service: impl PeerService) -> Result<PeerServer> {
        let listener = self.listener.try_clone()?;
        let registering = async { tokio::net::TcpListener::from_std(listener) };
        let listener = self.runtime.spawn(registering).await??;
        let stop = CancellationToken::new();
        let serving = serve_listener(service, listener, Some(self.tls.clone()), stop.clone());
        let task = self.runtime.spawn(serving);
        Ok(PeerServer { stop, task })
    }

    /// Responds to all peers that this server's store is damaged.
    pub async fn reject_peers(&self) -> Result<PeerServer> {
        self.serve(rejection_service(self.leader_address.clone()))
            .await
    }
}

/// A running replica.
pub struct OpenReplica {
    pub replica: Arc<Replica>,
    pub server: PeerServer,
    /// The store's directory. It is never closed, because the store's threads use it until the process exits.
    pub store: &'static PinnedDirectory,
}

/// Opens the replica and serves its peers. A damaged store is first replaced by an empty one, which gives the server a
/// new ID.
pub async fn open(
    directory: &Directory,
    identity: &mut Identity,
    transport: &PeerTransport,
    shutdown: &CancellationToken,
) -> Result<OpenReplica> {
    let failed = || format!("failed to open {}", directory.store().display());
    let open = |identity: &Identity, store: &PinnedDirectory| {
        transport.runtime.spawn(Replica::open(ReplicaConfig {
            id: identity.id,
            storage: Storage::Directory(store.stable_path()),
            dial: transport.dial.clone(),
            timing: transport.timing.clone(),
            free_space: None,
            cluster: Some(transport.cluster.clone()),
            member: identity.member,
        }))
    };

    let first_id = identity.id;
    let (replica, store) = loop {
        let store = PinnedDirectory::open(&directory.store()).with_context(failed)?;
        let mount = StoreMount::of(directory);
        let finding = match RepairRecord::read(directory)?.damage(identity) {
            Some(damage) => Finding::Recorded(damage),
            None => match open(identity, &store).await? {
                Ok(replica) => break (replica, store),
                // A disk that cannot hold even a new store has failed, so do not replace the store again.
                Err(error) if identity.id != first_id => return Err(error).with_context(failed),
                // A disk that was missing during a repair still has the store of the server's earlier ID.
                Err(error) if error.is_store_of_other_server() => Finding::FailedOpen {
                    cause: format!(
                        "{error}; if a disk was mounted over the current store, unmount it"
                    ),
                    mount,
                },
                Err(error) => Finding::FailedOpen {
                    cause: store.with_real_path(&error.damage().ok_or(error).with_context(failed)?),
                    mount,
                },
            },
        };
        // An open directory would keep its disk from being unmounted.
        drop(store);
        let replacing = replace_store(directory, identity, finding, transport, shutdown);
        replacing.await.with_context(failed)?;
    };
    replica.require_recipient(RepairRecord::read(directory)?.is_refilling(identity));
    let server = transport.serve(replica.service()).await?;
    Ok(OpenReplica {
        replica,
        server,
        store: Box::leak(Box::new(store)),
    })
}

/// Waits until a disk is mounted over the running server's files, and returns the error with which it restarts.
pub async fn stop_after_remount(
    directory: &Directory,
    identity: &Identity,
    transport: &PeerTransport,
    store: &PinnedDirectory,
) -> anyhow::Error {
    let remounted = wait_for_remount(directory, store).await;
    if directory.is_hidden()
        && let Err(error) =
            repair::record_outdated_mount(directory.root(), identity, &transport.cluster)
    {
        tracing::warn!(%error, "failed to check whether the mounted data directory is outdated");
    }
    remounted.into()
}

/// Returns the common name for the next peer CA in a rotation, which passes on the ID of the Raft cluster.
pub fn successor_name(cluster: &str, suffix: i64) -> String {
    format!("{SUCCESSOR_PREFIX}{cluster}-{suffix}")
}

/// Returns the Raft cluster ID, which is a digest of the certificate of the cluster's first peer CA.
pub fn cluster(ca_pem: &str) -> Result<String> {
    let name = subject_common_name(ca_pem)?;
    let inherited = name.strip_prefix(SUCCESSOR_PREFIX);
    if let Some((cluster, _)) = inherited.and_then(|rest| rest.split_once('-')) {
        return Ok(cluster.to_owned());
    }
    let digest = trireme_client::certificate_sha256(ca_pem)?;
    Ok(digest[..CLUSTER_ID_BYTES]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect())
}
