//! Reports when this node can reach only a minority of the servers. Losing those servers would cut the node off although
//! the cluster still had a quorum, so `trireme status` must not claim to tolerate that loss.
//!
//! Nothing is reported while a majority is reachable. A failed server therefore does not make every node write.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use trireme_client::{Error, PatchType};
use trireme_model::daemon::REACHABLE_SERVERS_ANNOTATION;
use trireme_model::kinds;

use crate::context::NodeContext;

/// Interval between probes. The shorter interval applies while only a minority is reachable.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
const MINORITY_PROBE_INTERVAL: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between the requests to a server that has responded to the last one. Each costs it a TLS handshake.
const REQUEST_INTERVAL: Duration = Duration::from_secs(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// An address of the servers, which may be a DNS name.
struct Target {
    address: String,
    responded_at: Option<Instant>,
}

impl Target {
    fn new(address: String) -> Target {
        Target {
            address,
            responded_at: None,
        }
    }

    /// Returns the socket address of the server, if it is reachable.
    async fn probe(&mut self, context: &NodeContext) -> Option<SocketAddr> {
        let connecting = TcpStream::connect(&self.address);
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
        let peer = connected.ok()?.ok()?.peer_addr().ok()?;

        self.responded_at
            .take_if(|at| at.elapsed() >= REQUEST_INTERVAL);
        if self.responded_at.is_none() && self.responds(context).await {
            self.responded_at = Some(Instant::now());
        }
        self.responded_at.map(|_| peer)
    }

    /// Fetches this Node, which takes several packets. A link that drops large packets still accepts connections.
    async fn responds(&self, context: &NodeContext) -> bool {
        let Ok(client) = context.client.for_server(&self.address, REQUEST_TIMEOUT) else {
            return false;
        };
        let response = client.get_at(kinds::NODE, "", &context.config.name, "0");
        matches!(response.await, Ok(_) | Err(Error::Status(_)))
    }
}

/// Returns the annotation's value if only a minority of `members` is among the `reached` addresses.
fn minority(members: &[String], reached: &BTreeSet<String>) -> Option<String> {
    // An address that belongs to no member is a load balancer, which is assumed to reach all servers.
    let is_direct = reached.iter().all(|address| members.contains(address));
    let is_minority = !reached.is_empty() && 2 * reached.len() <= members.len();
    (is_direct && is_minority).then(|| Vec::from_iter(reached.iter().map(String::as_str)).join(","))
}

/// Keeps this node's annotation up to date until `shutdown`.
pub(crate) async fn run(context: Arc<NodeContext>, shutdown: CancellationToken) {
    let mut known = context.config.known_servers.subscribe();
    let mut node = context.node.clone();
    let reporting = async {
        let mut targets: Vec<Target> = Vec::new();
        while node.wait_for(Option::is_some).await.is_ok() {
            let servers = known.borrow_and_update().clone();
            let addresses = servers.members.iter().chain(&servers.others);
            if !addresses
                .clone()
                .eq(targets.iter().map(|target| &target.address))
            {
                targets = addresses.cloned().map(Target::new).collect();
            }
            let reached = join_all(targets.iter_mut().map(|target| target.probe(&context))).await;
            let reached = reached.iter().flatten().map(SocketAddr::to_string);
            let wanted = minority(&servers.members, &reached.collect());
            let current = node.borrow().as_ref().and_then(|node| {
                let annotations = node.metadata.annotations.as_ref()?;
                annotations.get(REACHABLE_SERVERS_ANNOTATION).cloned()
            });
            if wanted != current {
                annotate(&context, wanted.as_deref()).await;
            }
            let interval = match wanted.or(current) {
                Some(_) => MINORITY_PROBE_INTERVAL,
                None => PROBE_INTERVAL,
            };
            let _ = tokio::time::timeout(interval, known.changed()).await;
        }
    };
    shutdown.run_until_cancelled(reporting).await;
}

async fn annotate(context: &NodeContext, reachable: Option<&str>) {
    let patch = json!({"metadata": {"annotations": {REACHABLE_SERVERS_ANNOTATION: reachable}}});
    let client = &context.client;
    let name = &context.config.name;
    let patched = client.patch(kinds::NODE, "", name, "", PatchType::StrategicMerge, &patch);
    match (patched.await, reachable) {
        (Ok(_), Some(reachable)) => {
            tracing::warn!(reachable, "only a minority of the servers is reachable");
        }
        (Ok(_), None) => tracing::info!("a majority of the servers is reachable again"),
        // The write fails whenever the cluster has no quorum, which the Lease renewal already logs.
        (Err(error), _) => tracing::debug!(%error, "failed to report the reachable servers"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directly_reached_minority_is_reported() {
        let members = ["a", "b", "c", "d", "e"].map(String::from);
        let report = |count: usize, reached: &[&str]| {
            let reached = reached.iter().map(|server| (*server).to_owned()).collect();
            minority(&members[..count], &reached)
        };
        assert_eq!(report(3, &["b"]).as_deref(), Some("b"));
        assert_eq!(report(5, &["a", "e"]).as_deref(), Some("a,e"));
        assert_eq!(report(1, &["a"]), None);
        assert_eq!(report(3, &["a", "c"]), None);
        assert_eq!(report(3, &["balancer"]), None);
        assert_eq!(report(3, &[]), None);
    }
}
