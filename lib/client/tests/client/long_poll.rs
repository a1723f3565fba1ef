//! Tests of the long poll with which nodes wait for a new CA or revocation list.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};
use trireme_client::LONG_POLL_DURATION;
use trireme_proto::raft::keys_server::Keys;
use trireme_proto::raft::{PollTrustReply, PollTrustRequest, StageReply, StageRequest};

use crate::members::{FAILOVER_TIMEOUT, isolate, patch, set_members};
use crate::support::FakeCluster;

/// A server whose trust state never changes.
pub struct FakeKeys;

#[tonic::async_trait]
impl Keys for FakeKeys {
    async fn stage(&self, _: Request<StageRequest>) -> Result<Response<StageReply>, Status> {
        Err(Status::unimplemented("stage"))
    }

    async fn poll_trust(
        &self,
        _: Request<PollTrustRequest>,
    ) -> Result<Response<PollTrustReply>, Status> {
        sleep(LONG_POLL_DURATION).await;
        Ok(Response::new(PollTrustReply { state: None }))
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_outlasts_the_deadline_of_other_calls() {
    let cluster = FakeCluster::start(1);
    set_members(&cluster, &[0]);
    let client = cluster.client_with_deadline(Duration::from_secs(1));
    patch(&client, "a").await.unwrap();
    sleep(FAILOVER_TIMEOUT).await;

    let start = Instant::now();
    assert_eq!(client.poll_trust(String::new()).await.unwrap(), None);
    assert!(start.elapsed() >= LONG_POLL_DURATION);
}

/// Stops a server from answering writes, while it still reports quorum.
fn hang(cluster: &FakeCluster, index: usize) {
    let faults = &cluster.servers[index].faults;
    faults.stale.store(true, Ordering::SeqCst);
}

/// Otherwise the node would learn of a revocation up to a minute late.
#[tokio::test(start_paused = true)]
async fn a_long_poll_ends_when_the_client_moves_to_another_server() {
    for inject_fault in [isolate, hang] {
        let cluster = FakeCluster::start(3);
        set_members(&cluster, &[0, 1, 2]);
        let client = cluster.client();
        patch(&client, "a").await.unwrap();
        sleep(FAILOVER_TIMEOUT).await;
        let mut polling = client.poll_trust(String::new());
        timeout(FAILOVER_TIMEOUT, &mut polling).await.unwrap_err();

        inject_fault(&cluster, 0);
        patch(&client, "a").await.unwrap_err();
        assert!(timeout(FAILOVER_TIMEOUT, polling).await.is_ok());
    }
}
