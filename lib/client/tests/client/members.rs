//! Tests of member tracking, and of failover from servers that lose quorum.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use serde_json::json;
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};
use trireme_client::v1::members_server::Members;
use trireme_client::{
    Change, Client, ClientConfig, Error, Informer, KnownServers, PatchType, client_config, v1,
};
use trireme_model::kinds::CONFIG_MAP;
use trireme_model::meta;

use crate::support::{FakeCluster, Faults};

/// Maximum failover time, in simulated time. Failover must be fast because a node that sends no heartbeat for 10 s is
/// tainted.
pub const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);

pub struct FakeMembers(pub Arc<Faults>);

#[tonic::async_trait]
impl Members for FakeMembers {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::MemberList, Status>> + Send>>;

    async fn watch(
        &self,
        _: Request<v1::WatchMembersRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        if self.0.members.borrow().is_none() {
            return Err(Status::unimplemented("an older release"));
        }
        let lists = WatchStream::new(self.0.members.subscribe());
        Ok(Response::new(Box::pin(
            lists.map(|list| Ok(list.unwrap_or_default())),
        )))
    }
}

fn addresses(servers: &[usize]) -> Vec<String> {
    servers
        .iter()
        .map(|number| format!("s{number}:6443"))
        .collect()
}

/// Makes the fake servers with the given indexes report that they have quorum, and that they are the cluster's members.
pub fn set_members(cluster: &FakeCluster, members: &[usize]) {
    for index in members {
        let list = v1::MemberList {
            has_quorum: true,
            addresses: addresses(members),
        };
        let faults = &cluster.servers[*index].faults;
        faults.members.send_replace(Some(list));
    }
}

/// Simulates a partitioned server: the server still accepts requests, but patch requests hang and watches stall.
pub fn isolate(cluster: &FakeCluster, index: usize) {
    let faults = &cluster.servers[index].faults;
    faults.stale.store(true, Ordering::SeqCst);
    // Report a member list that contains only this server. The client must ignore it, because the server also reports
    // that it has no quorum.
    faults.members.send_replace(Some(v1::MemberList {
        has_quorum: false,
        addresses: addresses(&[index]),
    }));
}

fn config(cluster: &FakeCluster, servers: Vec<String>) -> ClientConfig {
    let tls = client_config(&cluster.authority.certificate.pem(), None).unwrap();
    let mut config = ClientConfig::new(servers, tls, "tester");
    config.dialer = cluster.dialer();
    config
}

async fn until_members(client: &Client, members: &[usize]) {
    let mut known = client.known_servers();
    let current = known.wait_for(|known| known.members == addresses(members));
    timeout(FAILOVER_TIMEOUT, current).await.unwrap().unwrap();
}

pub async fn patch(client: &Client, name: &str) -> Result<(), Error> {
    let patch = json!({});
    let patched = client.patch(CONFIG_MAP, "default", name, "", PatchType::Merge, &patch);
    patched.await.map(drop)
}

async fn informer(client: &Client) -> (Informer, Receiver<Change>) {
    let started = Informer::start(client.clone(), CONFIG_MAP, Default::default());
    started.0.wait_synced().await;
    // Wait for the watch to open: simulated time only advances once all tasks are idle.
    sleep(Duration::from_millis(100)).await;
    started
}

async fn until_delivered(changes: &mut Receiver<Change>, name: &str) {
    let delivered = async {
        while !matches!(changes.recv().await.unwrap(), Change::Upsert(it) if meta::name(&it) == name)
        {
        }
    };
    timeout(FAILOVER_TIMEOUT, delivered).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_client_survives_the_replacement_of_every_server_and_its_own_restart() {
    let cluster = FakeCluster::start(3);
    set_members(&cluster, &[0]);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("servers");
    let start = || Client::with_state_file(config(&cluster, addresses(&[0])), path.clone());
    let client = start().unwrap();
    until_members(&client, &[0]).await;
    set_members(&cluster, &[0, 1]);
    until_members(&client, &[0, 1]).await;
    cluster.servers[0].kill();
    set_members(&cluster, &[1, 2]);
    until_members(&client, &[1, 2]).await;
    let saved = || std::fs::read_to_string(&path).unwrap_or_default();
    let written = async {
        while !saved().contains("member s2") {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(FAILOVER_TIMEOUT, written).await.unwrap();
    assert!(!saved().contains("member s0"), "{}", saved());
    drop(client);

    cluster.servers[1].kill();
    patch(&start().unwrap(), "a").await.unwrap();
    assert_eq!(cluster.requests(2), 1);
}

#[tokio::test(start_paused = true)]
async fn a_plain_client_tracks_members_and_a_fixed_one_does_not() {
    let cluster = FakeCluster::start(2);
    set_members(&cluster, &[0, 1]);
    let plain = Client::new(config(&cluster, addresses(&[0]))).unwrap();
    let fixed = Client::fixed(config(&cluster, addresses(&[0]))).unwrap();
    patch(&plain, "a").await.unwrap();
    patch(&fixed, "a").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    cluster.servers[0].kill();
    plain.get(CONFIG_MAP, "default", "a").await.unwrap();
    assert_eq!(plain.preferred_server(), "s1:6443");
    fixed.get(CONFIG_MAP, "default", "a").await.unwrap_err();
    // `server_status` is about the configured server itself, so it must fail instead of failing over to another server
    // that the client has discovered.
    plain.server_status().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn calls_and_watches_fail_over_from_isolated_server() {
    let cluster = FakeCluster::start(3);
    set_members(&cluster, &[0, 1, 2]);
    let client = cluster.client();
    let (_informer, mut changes) = informer(&client).await;
    isolate(&cluster, 0);
    let start = Instant::now();
    // A write to the partitioned server fails with an unknown outcome before its deadline expires. The client does not
    // resend it to another server.
    let error = patch(&client, "lost").await.unwrap_err();
    assert!(error.is_outcome_unknown(), "{error}");
    patch(&client, "renewed").await.unwrap();
    until_delivered(&mut changes, "renewed").await;
    assert!(start.elapsed() < FAILOVER_TIMEOUT, "{:?}", start.elapsed());
    assert_eq!(cluster.store.lock().unwrap().revision, 1);
    until_members(&client, &[0, 1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn without_quorum_anywhere_the_client_keeps_its_server_watches_and_members() {
    let cluster = FakeCluster::start(3);
    set_members(&cluster, &[0, 1, 2]);
    let client = cluster.client();
    let (_informer, mut changes) = informer(&client).await;
    patch(&client, "a").await.unwrap();
    until_delivered(&mut changes, "a").await;
    let before = cluster.requests(0);
    (0..3).for_each(|index| isolate(&cluster, index));
    sleep(Duration::from_secs(60)).await;
    client
        .get_at(CONFIG_MAP, "default", "a", "0")
        .await
        .unwrap();
    let requests = [0, 1, 2].map(|index| cluster.requests(index));
    assert_eq!(requests, [before + 1, 0, 0]);
    until_members(&client, &[0, 1, 2]).await;

    for index in [1, 2] {
        let faults = &cluster.servers[index].faults;
        faults.stale.store(false, Ordering::SeqCst);
    }
    set_members(&cluster, &[1, 2]);
    cluster.change(|store| store.put("b", "u", ""));
    until_delivered(&mut changes, "b").await;
}

#[tokio::test(start_paused = true)]
async fn a_load_balancer_is_kept_and_redialled_when_members_are_unreachable() {
    let cluster = FakeCluster::start(3);
    set_members(&cluster, &[0, 1, 2]);
    let balancer = "s3:7000";
    let mut config = config(&cluster, vec![balancer.to_owned()]);
    let direct = cluster.dialer();
    let connections = AtomicUsize::new(0);
    config.dialer = Arc::new(move |address| {
        if address != balancer {
            return Box::pin(std::future::pending());
        }
        let backend = connections.fetch_add(1, Ordering::SeqCst) % 3;
        direct(format!("s{backend}:6443"))
    });
    let client = Client::new(config).unwrap();
    let (_informer, mut changes) = informer(&client).await;
    isolate(&cluster, 0);
    cluster.change(|store| store.put("a", "u", ""));
    until_delivered(&mut changes, "a").await;
    patch(&client, "b").await.unwrap();
    let expected = KnownServers {
        members: addresses(&[0, 1, 2]),
        others: vec![balancer.to_owned()],
    };
    assert_eq!(*client.known_servers().borrow(), expected);
}

#[tokio::test(start_paused = true)]
async fn requested_failover_is_rate_limited() {
    let cluster = FakeCluster::start(3);
    set_members(&cluster, &[0, 1, 2]);
    let client = cluster.client();
    let (_informer, mut changes) = informer(&client).await;
    cluster.servers[0]
        .faults
        .stale
        .store(true, Ordering::SeqCst);
    client.fail_over();
    patch(&client, "a").await.unwrap();
    until_delivered(&mut changes, "a").await;
    client.fail_over();
    assert_eq!(client.preferred_server(), "s1:6443");
}

#[tokio::test(start_paused = true)]
async fn on_older_servers_members_are_added_from_the_endpoints_and_never_dropped() {
    let cluster = FakeCluster::start(1);
    let publish = |ip: &str| {
        let endpoints =
            json!({"subsets": [{"addresses": [{"ip": ip}], "ports": [{"port": 6443}]}]});
        cluster.change(|store| store.objects.insert("kubernetes".to_owned(), endpoints));
    };
    publish("192.0.2.1");
    let config = config(&cluster, addresses(&[0]));
    let client = Client::with_known_servers(config, Default::default()).unwrap();
    sleep(Duration::from_secs(1)).await;
    publish("2001:db8::2");
    sleep(Duration::from_secs(15)).await;
    let known = client.known_servers().borrow().clone();
    assert_eq!(known.members, ["192.0.2.1:6443", "[2001:db8::2]:6443"]);
}
