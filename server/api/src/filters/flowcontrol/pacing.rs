//! Paces the requests of a rollout, so that they neither delay other clients nor pile up.
//!
//! A rollout makes hundreds of nodes write at once. Seats do not help then, because the async runtime would process all
//! admitted requests before it reads the next one from another client. The nodes' requests therefore start a few at a time.
//!
//! Each new pod causes more such requests, and the controllers create pods on other threads. They wait in the same queue,
//! which limits a rollout to the rate at which the server can accept the status of its pods.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use trireme_flowcontrol::Target;

use crate::request::identity::Identity;

/// Number of node requests that start in one round of the async runtime, for each of its workers.
const NODE_REQUESTS_PER_ROUND: usize = 2;
/// Number of new pods that wait in the queue at the same time. The nodes' share of the queue settles at a few times this.
const MAX_QUEUED_NEW_PODS: usize = 8;

#[derive(Clone, Copy)]
pub(super) enum Pacing {
    /// A node's request for pods or Events.
    NodeRequest,
    /// A controller creates a pod, or the scheduler binds one.
    NewPod,
}

impl Pacing {
    pub fn of(identity: &Identity, verb: &str, target: &Target<'_>) -> Option<Pacing> {
        let Target::Resource { resource, .. } = *target else {
            return None;
        };
        if identity.node().is_some() {
            return matches!(resource, "pods" | "events").then_some(Pacing::NodeRequest);
        }
        let is_new_pod = identity.is_system_component() && verb == "create" && resource == "pods";
        is_new_pod.then_some(Pacing::NewPod)
    }
}

pub(super) struct Pacer {
    /// The runtime that serves the nodes.
    runtime: Handle,
    turns: Arc<Semaphore>,
    queued_new_pods: Semaphore,
}

impl Pacer {
    pub fn new() -> Pacer {
        let runtime = Handle::current();
        let turns = NODE_REQUESTS_PER_ROUND * runtime.metrics().num_workers();
        Pacer {
            runtime,
            turns: Arc::new(Semaphore::new(turns)),
            queued_new_pods: Semaphore::new(MAX_QUEUED_NEW_PODS),
        }
    }

    /// Waits until the request may start.
    pub async fn wait(&self, pacing: Pacing) {
        match pacing {
            Pacing::NodeRequest => {
                let _turn = self.turns.acquire().await;
                tokio::task::yield_now().await;
            }
            Pacing::NewPod => self.wait_behind_nodes().await,
        }
    }

    async fn wait_behind_nodes(&self) {
        let _place = self.queued_new_pods.acquire().await;
        if self.turns.available_permits() > 0 {
            return;
        }
        // The controllers' threads have a low priority, so a turn that waited for one of them would hold up the nodes.
        let turns = self.turns.clone();
        let turn = self
            .runtime
            .spawn(async move { drop(turns.acquire().await) });
        // The task fails only if the runtime is shutting down.
        _ = AbortOnDropHandle::new(turn).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures_util::future::join_all;

    use super::*;

    /// Submits the requests at once, and returns the number of node requests that start before the last new pod.
    async fn node_requests_before_last_pod(requests: &[Pacing]) -> usize {
        let pacer = Pacer::new();
        let started = Mutex::new(Vec::new());
        join_all(requests.iter().map(async |pacing| {
            pacer.wait(*pacing).await;
            started.lock().unwrap().push(*pacing);
        }))
        .await;
        let started = started.into_inner().unwrap();
        let is_pod = |pacing: &Pacing| matches!(pacing, Pacing::NewPod);
        let last_pod = started.iter().rposition(is_pod).unwrap();
        started[..last_pod]
            .iter()
            .filter(|pacing| !is_pod(pacing))
            .count()
    }

    #[tokio::test]
    async fn a_new_pod_waits_for_the_backlog_of_the_nodes() {
        let mut requests = vec![Pacing::NodeRequest; 20];
        requests.push(Pacing::NewPod);
        let before = node_requests_before_last_pod(&requests).await;
        assert!(before >= 20 - NODE_REQUESTS_PER_ROUND, "{before}");
    }

    #[tokio::test]
    async fn new_pods_do_not_wait_without_a_backlog() {
        let mut requests = vec![Pacing::NodeRequest];
        requests.extend([Pacing::NewPod; 2 * MAX_QUEUED_NEW_PODS]);
        assert_eq!(node_requests_before_last_pod(&requests).await, 0);
    }
}
