//! Endpoint propagation latency: the time from sending a pod's ready status until every deriving node has the pod's
//! endpoint in its Service rules.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::progress::POLL_INTERVAL;

/// The default value measures nothing.
#[derive(Default)]
pub struct Propagation(Mutex<State>);

#[derive(Default)]
struct State {
    /// The number of deriving nodes, or zero while nothing is measured.
    nodes: u32,
    pending: HashMap<Ipv4Addr, PendingEndpoint>,
    latencies: Vec<Duration>,
}

struct PendingEndpoint {
    ready_at: Instant,
    remaining_nodes: u32,
}

impl Propagation {
    pub fn new(deriving_nodes: u32) -> Propagation {
        Propagation(Mutex::new(State {
            nodes: deriving_nodes,
            ..State::default()
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_measuring(&self) -> bool {
        self.state().nodes > 0
    }

    /// Must be called before the ready status is sent, because a node can receive the endpoint before the write returns.
    pub fn record_ready(&self, pod: Ipv4Addr) {
        let mut state = self.state();
        if state.nodes > 0 {
            let endpoint = PendingEndpoint {
                ready_at: Instant::now(),
                remaining_nodes: state.nodes,
            };
            state.pending.insert(pod, endpoint);
        }
    }

    /// Records that one node has a rule for the pod. Each node must call this at most once for each pod.
    pub fn record_rule(&self, pod: Ipv4Addr) {
        let mut state = self.state();
        let Some(endpoint) = state.pending.get_mut(&pod) else {
            return;
        };
        endpoint.remaining_nodes -= 1;
        if endpoint.remaining_nodes == 0 {
            let latency = endpoint.ready_at.elapsed();
            state.latencies.push(latency);
            state.pending.remove(&pod);
        }
    }

    /// Stops waiting for a terminating pod, whose endpoint some nodes may never receive.
    pub fn cancel(&self, pod: Ipv4Addr) {
        self.state().pending.remove(&pod);
    }

    /// Waits until all endpoints have propagated.
    pub async fn wait_until_complete(&self) {
        while !self.state().pending.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends the measurement. Returns the p99 over the pods, or `None` if there are no deriving nodes.
    pub fn finish(&self) -> Option<Duration> {
        let mut latencies = std::mem::take(&mut *self.state()).latencies;
        latencies.sort();
        latencies.get(latencies.len() * 99 / 100).copied()
    }
}
