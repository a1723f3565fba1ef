//! The network of a discarding node, which receives what the agent receives and keeps none of it.
//!
//! The agent's enforcer still sends the policy requests and delays the pods, but every answer that it sees is empty. The
//! node has no digests, so it receives the whole feed again when it reconnects.

use futures_util::future::{BoxFuture, ready};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use trireme_agent::portable::{PolicyAnswer, PolicyEnforcer, PolicyRequest, PolicySnapshot};
use trireme_client::v1::NetworkFeedRequest;
use trireme_client::{Change, Client, Error, ListOptions};
use trireme_model::kinds::{self, Kind};

use super::{RETRY_DELAY, list_watch};

/// Returns the node's policies, and the future that maintains them.
pub fn start<'a>(
    client: &'a Client,
    enforcer: &'a PolicyEnforcer,
    requests: watch::Receiver<PolicyRequest>,
) -> (
    watch::Receiver<PolicySnapshot>,
    BoxFuture<'a, anyhow::Result<()>>,
) {
    let (sender, policies) = watch::channel(PolicySnapshot::Unknown);
    let snapshots = policies.clone();
    let feed = DiscardingFeed {
        client,
        requests,
        policies: sender,
    };
    let running = async move {
        tokio::select! {
            result = feed.run() => result,
            () = enforcer.enforce(snapshots, |_, _| ready(Ok::<(), !>(()))) => Ok(()),
        }
    };
    (policies, Box::pin(running))
}

struct DiscardingFeed<'a> {
    client: &'a Client,
    requests: watch::Receiver<PolicyRequest>,
    policies: watch::Sender<PolicySnapshot>,
}

impl DiscardingFeed<'_> {
    async fn run(mut self) -> anyhow::Result<()> {
        loop {
            match self.follow_stream().await {
                Err(error) if error.is_unknown_call() || error.is_forbidden() => {
                    return self.watch_objects().await;
                }
                Err(error) if !error.is_retryable() => return Err(error.into()),
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn follow_stream(&mut self) -> Result<(), Error> {
        let first = self.latest_request();
        let mut stream = self.client.watch_network_feed(first).await?;
        loop {
            tokio::select! {
                update = stream.next() => match update? {
                    Some(update) => self.publish_answer(update.end.request_id),
                    None => return Ok(()),
                },
                Ok(()) = self.requests.changed() => stream.send(self.latest_request()),
            }
        }
    }

    fn latest_request(&mut self) -> NetworkFeedRequest {
        let request = self.requests.borrow_and_update();
        NetworkFeedRequest {
            id: request.id,
            namespaces: request.namespaces.iter().cloned().collect(),
            ..NetworkFeedRequest::default()
        }
    }

    fn publish_answer(&self, request_id: u64) {
        let published = self
            .policies
            .borrow()
            .answer()
            .map(|answer| answer.request_id);
        if published != Some(request_id) {
            self.policies
                .send_replace(PolicySnapshot::Answer(PolicyAnswer {
                    request_id,
                    policies: Default::default(),
                }));
        }
    }

    /// Opens the lists and watches of the agent of release 0.3.0, whose pods start without a request to the server.
    async fn watch_objects(&mut self) -> anyhow::Result<()> {
        let client = self.client;
        let topology_client = client.with_node_topology_only();
        let all = ListOptions::default;

        let nodes_listed = CancellationToken::new();
        let nodes = list_watch::run(&topology_client, kinds::NODE, all(), |change| {
            if matches!(change, Change::Progress { .. }) {
                nodes_listed.cancel();
            }
        });
        let peers_needed = CancellationToken::new();
        let policies = list_watch::run(client, kinds::NETWORK_POLICY, all(), |change| {
            if matches!(&change, Change::Upsert(policy) if kinds::policy_references_pods(policy)) {
                peers_needed.cancel();
            }
        });

        let answering = async {
            nodes_listed.cancelled().await;
            self.answer_requests_locally().await
        };
        tokio::try_join!(
            nodes,
            policies,
            list_watch::run(client, kinds::SERVICE, all(), drop),
            list_watch::run(client, kinds::ENDPOINT_SLICE, all(), drop),
            watch_peers(client, kinds::POD, &peers_needed),
            watch_peers(client, kinds::NAMESPACE, &peers_needed),
            answering,
        )
        .map(drop)
    }

    async fn answer_requests_locally(&mut self) -> anyhow::Result<()> {
        loop {
            let request_id = self.requests.borrow_and_update().id;
            self.publish_answer(request_id);
            self.requests.changed().await?;
        }
    }
}

/// Watches pods or Namespaces once a NetworkPolicy selects peers by label.
async fn watch_peers(
    client: &Client,
    kind: &Kind,
    needed: &CancellationToken,
) -> anyhow::Result<()> {
    needed.cancelled().await;
    match list_watch::run(client, kind, ListOptions::default(), drop).await {
        // The Node authorizer rejects the watch after the last such policy has been deleted.
        Err(error) if error.downcast_ref().is_some_and(Error::is_forbidden) => Ok(()),
        other => other,
    }
}
