//! Replaces the network feed with informers, for a server of release 0.3.0 or earlier, and for an authorizer that forbids
//! the feed.
//!
//! The node publishes the feed to itself. Services and Nodes do not wait for the lists of NetworkPolicies, pods and
//! Namespaces. Until those are complete, the view's policies are not published, and no request is answered.

use super::Feed;
use super::local::LocalPublisher;
use serde_json::json;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use trireme_client::v1::NetworkFeedRequest;
use trireme_client::{Change, Client, Informer, InformerOptions, ListOptions};
use trireme_model::kinds::{ENDPOINT_SLICE, Kind, NAMESPACE, NETWORK_POLICY, NODE, POD, SERVICE};
use trireme_model::meta;
use trireme_network_feed::ApplyError;

/// The pause between attempts to open the feed. It is random, so that the nodes of an upgraded server do not all switch at once.
const FEED_RETRY_INTERVAL: Range<Duration> = Duration::from_secs(25)..Duration::from_secs(35);
/// Delay before listing NetworkPolicies again.
const POLICY_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The first change is applied immediately. Changes that follow within this interval are batched.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);
/// The number of changes that are taken from one informer at a time. It is the capacity of an informer's channel.
const MAX_CHANGES: usize = 1024;

const CLUSTER_KINDS: [&Kind; 3] = [NODE, SERVICE, ENDPOINT_SLICE];
/// The Node authorizer allows a node to list these only while a policy refers to pods.
const PEER_KINDS: [&Kind; 2] = [POD, NAMESPACE];

/// Keeps the cache of `feed` current until a server offers the network feed.
pub(super) async fn run(feed: &mut Feed) -> Result<(), ApplyError> {
    let Feed {
        client,
        requests,
        has_network_policy,
        cache,
    } = feed;
    let mut informers = Informers::start(client.clone());
    let mut feed_available = pin!(wait_for_feed(client));
    let mut policy_list = pin!(list_policies(client, Duration::ZERO));
    let mut awaits_policy_list = *has_network_policy;
    let mut is_outdated = false;
    let mut due = Instant::now();

    loop {
        tokio::select! {
            () = &mut feed_available => return Ok(()),
            listed = &mut policy_list, if awaits_policy_list => match listed {
                Ok(()) => {
                    awaits_policy_list = false;
                    cache.set_policies_served(true);
                    informers.watch(NETWORK_POLICY);
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to list NetworkPolicies");
                    if error.is_not_found() {
                        cache.set_policies_served(false);
                    }
                    policy_list.set(list_policies(client, POLICY_RETRY_INTERVAL));
                }
            },
            () = poll_fn(|context| informers.poll_changes(context)) => is_outdated = true,
            Ok(()) = requests.changed() => {
                is_outdated = true;
                due = Instant::now();
            }
            () = sleep_until(due), if is_outdated && informers.have_listed(&CLUSTER_KINDS) => {}
            () = cache.services_due() => cache.publish_services(),
        }

        // With partial lists, the node would remove rules and routes that are still in use.
        if is_outdated && Instant::now() >= due && informers.have_listed(&CLUSTER_KINDS) {
            informers.watch_peers_if_needed();
            let request = requests.borrow_and_update().clone();
            let (payload, digest) = informers
                .publisher
                .next_update(cache.view(), request.namespaces);
            cache.apply(
                payload,
                digest,
                informers.has_complete_policies().then_some(request.id),
            )?;
            is_outdated = false;
            due = Instant::now() + BATCH_INTERVAL;
        }
    }
}

/// Waits until a server accepts a stream. That stream is not used, because the view changes while it is being opened.
async fn wait_for_feed(client: &Client) {
    loop {
        sleep(rand::random_range(FEED_RETRY_INTERVAL)).await;
        if client
            .watch_network_feed(NetworkFeedRequest::default())
            .await
            .is_ok()
        {
            tracing::info!("switching to the network feed");
            return;
        }
    }
}

/// Checks after `delay` that the server has NetworkPolicies. One that runs the first Trireme release returns 404.
async fn list_policies(client: &Client, delay: Duration) -> Result<(), trireme_client::Error> {
    sleep(delay).await;
    client
        .list(NETWORK_POLICY, &ListOptions::default())
        .await
        .map(drop)
}

struct KindWatch {
    kind: &'static Kind,
    changes: mpsc::Receiver<Change>,
    is_listed: bool,
    _informer: Informer,
}

/// A publisher and the informers that supply it.
struct Informers {
    client: Client,
    watches: Vec<KindWatch>,
    publisher: LocalPublisher,
    /// The Namespaces that the publisher has.
    namespaces: BTreeSet<String>,
}

impl Informers {
    fn start(client: Client) -> Informers {
        let mut informers = Informers {
            client,
            watches: Vec::new(),
            publisher: LocalPublisher::default(),
            namespaces: BTreeSet::new(),
        };
        for kind in CLUSTER_KINDS {
            informers.watch(kind);
        }
        informers
    }

    /// Starts an informer, unless the kind has one.
    fn watch(&mut self, kind: &'static Kind) {
        if self.watches.iter().any(|watch| watch.kind == kind) {
            return;
        }
        let client = match kind == NODE {
            true => self.client.with_node_topology_only(),
            false => self.client.clone(),
        };
        let (informer, changes) = Informer::start(client, kind, InformerOptions::default());
        self.watches.push(KindWatch {
            kind,
            changes,
            is_listed: false,
            _informer: informer,
        });
    }

    /// Starts or stops the informers of pods and Namespaces. The publisher must publish next, because only then does it
    /// forget the pods of a stopped informer.
    fn watch_peers_if_needed(&mut self) {
        if self.publisher.needs_pods() {
            for kind in PEER_KINDS {
                self.watch(kind);
            }
            return;
        }

        self.watches
            .retain(|watch| !PEER_KINDS.contains(&watch.kind));
        for name in std::mem::take(&mut self.namespaces) {
            let namespace = json!({"metadata": {"name": name}});
            self.publisher.apply(NAMESPACE, Change::Delete(namespace));
        }
    }

    fn have_listed(&self, kinds: &[&Kind]) -> bool {
        kinds.iter().all(|kind| {
            let mut watches = self.watches.iter();
            watches.any(|watch| watch.kind == *kind && watch.is_listed)
        })
    }

    fn has_complete_policies(&self) -> bool {
        self.have_listed(&[NETWORK_POLICY])
            && (!self.publisher.needs_pods() || self.have_listed(&PEER_KINDS))
    }

    /// Passes the waiting changes to the publisher. Is pending if there are none.
    fn poll_changes(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut result = Poll::Pending;
        for watch in &mut self.watches {
            let mut changes = Vec::new();
            if let Poll::Ready(1..) =
                watch
                    .changes
                    .poll_recv_many(context, &mut changes, MAX_CHANGES)
            {
                result = Poll::Ready(());
            }

            for change in changes {
                match &change {
                    Change::Progress { .. } => watch.is_listed = true,
                    Change::Upsert(object) if watch.kind == NAMESPACE => {
                        self.namespaces.insert(meta::name(object).to_owned());
                    }
                    Change::Delete(object) if watch.kind == NAMESPACE => {
                        self.namespaces.remove(meta::name(object));
                    }
                    Change::Upsert(_) | Change::Delete(_) => {}
                }
                self.publisher.apply(watch.kind, change);
            }
        }
        result
    }
}
