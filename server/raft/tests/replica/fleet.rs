//! Test cluster: several replicas in one process, connected over loopback TLS, each with its own directory.

pub mod recorded;
pub mod slow_link;
pub mod space;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use trireme_identity::{CertificateAuthority, ReloadableCertificate, Subject, TrustStore};
use trireme_raft::{
    Dial, Member, PeerTls, Replica, ReplicaConfig, ReplicaStatus, Storage, Timing, TlsDial,
    serve_listener,
};
use trireme_state::{Command, Compare, Operation, RangeRequest, Reply, Txn, TxnReply};
use trireme_testing::reserve_address;

pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Listens on a new address, which remains reserved while the server is stopped.
pub async fn listen() -> TcpListener {
    TcpListener::bind(reserve_address()).await.unwrap()
}

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    Command::Txn(Txn {
        success: vec![Operation::Put {
            key: key.into(),
            value: value.into(),
        }],
        ..Txn::default()
    })
}

pub fn create(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    let key = key.into();
    Command::Txn(Txn {
        compare: vec![Compare::ModRevision {
            key: key.clone(),
            equals: 0,
        }],
        success: vec![Operation::Put {
            key,
            value: value.into(),
        }],
        failure: vec![],
    })
}

pub fn txn(reply: Reply) -> TxnReply {
    match reply {
        Reply::Txn(reply) => reply,
        other => panic!("{other:?}"),
    }
}

/// Returns the current value of a key on a replica.
pub fn value(replica: &Replica, key: &str) -> Option<Bytes> {
    let start = Bytes::copy_from_slice(key.as_bytes());
    let reply = replica
        .range(&RangeRequest {
            start,
            ..RangeRequest::default()
        })
        .unwrap();
    reply.kvs.into_iter().next().map(|kv| kv.value)
}

pub fn prefix(prefix: &str) -> RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    RangeRequest {
        start: Bytes::copy_from_slice(prefix.as_bytes()),
        end: end.into(),
        ..RangeRequest::default()
    }
}

/// Waits until a replica's status satisfies a condition, and panics on timeout.
pub async fn wait_until(
    replica: &Replica,
    description: &str,
    condition: impl Fn(&ReplicaStatus) -> bool,
) {
    let polling = async {
        while !condition(&replica.status()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    if tokio::time::timeout(TIMEOUT, polling).await.is_err() {
        panic!(
            "timed out waiting until {description}: {:?}",
            replica.status()
        );
    }
}

pub struct RunningServer {
    pub replica: Arc<Replica>,
    stop: CancellationToken,
    serving: tokio::task::JoinHandle<()>,
}

pub struct Fleet {
    pub directory: TempDir,
    pub timing: Timing,
    pub members: BTreeMap<u64, Member>,
    pub running: BTreeMap<u64, RunningServer>,
    /// If set, connections between servers go through this simulated slow network link. It applies only to the servers
    /// that start after it is set.
    pub link: Option<slow_link::SlowLink>,
    client: Arc<rustls::ClientConfig>,
    server: PeerTls,
}

impl Fleet {
    pub fn new(timing: Timing) -> Fleet {
        let (client, server) = certificates();
        Fleet {
            directory: TempDir::new().unwrap(),
            timing,
            members: BTreeMap::new(),
            running: BTreeMap::new(),
            link: None,
            client,
            server,
        }
    }

    /// Starts a cluster of three voters with server 1 as the initial leader.
    pub async fn of_three(timing: Timing) -> Fleet {
        let mut fleet = Fleet::new(timing);
        fleet.form_three().await;
        fleet
    }

    pub async fn form_three(&mut self) {
        self.start(1).await;
        self.at(1)
            .initialize(BTreeMap::from([(1, self.members[&1].clone())]))
            .await
            .unwrap();
        wait_until(self.at(1), "server 1 leads", |status| {
            status.leader == Some(1)
        })
        .await;
        for id in [2, 3] {
            self.start(id).await;
            self.at(1)
                .add_learner(id, self.members[&id].clone())
                .await
                .unwrap();
            self.at(1).promote(id).await.unwrap();
        }
    }

    pub fn path(&self, id: u64) -> PathBuf {
        self.directory.path().join(id.to_string())
    }

    pub fn at(&self, id: u64) -> &Arc<Replica> {
        &self.running[&id].replica
    }

    /// Returns the dialer with which a server reaches its peers.
    pub fn dial(&self) -> Arc<dyn Dial> {
        let dial: Arc<dyn Dial> = Arc::new(TlsDial::new(self.client.clone(), None));
        match &self.link {
            Some(link) => link.wrap(dial),
            None => dial,
        }
    }

    /// Responds at the address of a stopped server that its store is damaged, until `stop` is cancelled.
    pub async fn reject_peers(&self, id: u64, stop: CancellationToken) {
        let listener = TcpListener::bind(&self.members[&id].peer_address).await;
        let service = trireme_raft::repair::rejection_service(Default::default());
        let tls = Some(self.server.clone());
        tokio::spawn(serve_listener(service, listener.unwrap(), tls, stop));
    }

    /// Starts a server. A restarted server keeps its address.
    pub async fn start(&mut self, id: u64) {
        let listener = match self.members.get(&id) {
            Some(member) => TcpListener::bind(&member.peer_address).await.unwrap(),
            None => listen().await,
        };
        let address = listener.local_addr().unwrap();
        self.members.entry(id).or_insert_with(|| Member {
            name: format!("s{id}"),
            peer_address: address.to_string(),
            api_address: String::new(),
        });
        let dial = self.dial();
        let config = ReplicaConfig {
            id,
            storage: Storage::Directory(self.path(id)),
            dial,
            timing: self.timing.clone(),
            free_space: None,
            cluster: None,
            member: false,
        };
        self.run(config, listener).await;
    }

    pub async fn run(&mut self, config: ReplicaConfig, listener: TcpListener) {
        let id = config.id;
        let replica = Replica::open(config).await.unwrap();
        let stop = CancellationToken::new();
        let tls = Some(self.server.clone());
        let serving = tokio::spawn(serve_listener(
            replica.service(),
            listener,
            tls,
            stop.clone(),
        ));
        self.running.insert(
            id,
            RunningServer {
                replica,
                stop,
                serving,
            },
        );
    }

    /// Closes a running server's Raft port. The server keeps the connections that it has opened itself.
    pub fn close_raft_port(&self, id: u64) {
        self.running[&id].stop.cancel();
    }

    /// Stops a server and waits until its store is closed.
    pub async fn kill(&mut self, id: u64) {
        let running = self.running.remove(&id).unwrap();
        running.stop.cancel();
        running.replica.shutdown().await;
        running.serving.await.unwrap();
        drop(running.replica);
        wait_until_closed(&self.path(id)).await;
    }

    pub async fn kill_all(&mut self) {
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            self.kill(id).await;
        }
    }

    /// Waits until all running servers agree on a running leader, and returns it.
    pub async fn leader(&self) -> u64 {
        let agreed = async {
            loop {
                let leaders: Vec<_> = self
                    .running
                    .values()
                    .map(|r| r.replica.status().leader)
                    .collect();
                if let Some(Some(leader)) = leaders.first()
                    && leaders.iter().all(|other| *other == Some(*leader))
                    && self.running.contains_key(leader)
                {
                    return *leader;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, agreed)
            .await
            .expect("timed out waiting for a leader")
    }

    /// Waits until all running servers have applied the same index, and asserts that their states are equal.
    pub async fn converged(&self) {
        let converged = async {
            loop {
                let digests: Vec<_> = self
                    .running
                    .values()
                    .map(|r| r.replica.digest().unwrap())
                    .collect();
                if digests.windows(2).all(|pair| pair[0].0 == pair[1].0) {
                    assert!(
                        digests.windows(2).all(|pair| pair[0].1 == pair[1].1),
                        "{digests:?}"
                    );
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, converged)
            .await
            .expect("timed out waiting for equal applied indexes");
    }
}

/// Waits until no task has the store open, that is, until this process has closed its lock file.
pub async fn wait_until_closed(store: &std::path::Path) {
    let lock = store.join("db/LOCK");
    let is_open = || {
        let mut files = std::fs::read_dir("/proc/self/fd").unwrap();
        files.any(|file| std::fs::read_link(file.unwrap().path()).is_ok_and(|path| path == lock))
    };
    let closing = async {
        while is_open() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let closed = tokio::time::timeout(TIMEOUT, closing).await;
    closed.expect("timed out waiting for the store to close");
}

fn certificates() -> (Arc<rustls::ClientConfig>, PeerTls) {
    let ca = CertificateAuthority::generate("peer-ca").unwrap();
    let subject = Subject {
        addresses: vec!["127.0.0.1".to_owned()],
        ..Subject::default()
    };
    let certificate = ReloadableCertificate::new(&ca.issue(&subject).unwrap()).unwrap();
    let trust = TrustStore::of(ca.certificate_pem()).unwrap();

    let provider = Arc::new(trireme_identity::crypto_provider());
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(trust.clone())
        .with_client_cert_resolver(certificate.clone());
    let config = trireme_identity::server_config(trust.clone(), certificate, &[]).unwrap();
    (Arc::new(client), PeerTls { config, trust })
}
