//! The network of a deriving node, which runs the agent's code from the feed to the rules, but programs no kernel.
//!
//! With a server that has no feed, the agent's code watches the objects instead.

use std::collections::HashSet;
use std::hint::black_box;
use std::net::Ipv4Addr;
use std::sync::Arc;

use futures_util::future::{BoxFuture, ready};
use tokio::sync::watch;
use trireme_agent::portable::{
    Feed, NodeTopology, PolicyEnforcer, PolicyRequest, PolicySnapshot, RuleCache, Services,
    policy_rules,
};
use trireme_client::Client;
use trireme_network::ServiceRule;

use crate::scale::propagation::Propagation;

/// Returns the node's policies, and the future that maintains them and the rules.
pub fn start<'a>(
    client: &Client,
    node: &'a str,
    enforcer: &'a PolicyEnforcer,
    requests: watch::Receiver<PolicyRequest>,
    propagation: &'a Propagation,
) -> (
    watch::Receiver<PolicySnapshot>,
    BoxFuture<'a, anyhow::Result<()>>,
) {
    let (feed, snapshots) = Feed::new(client.clone(), Some(requests));
    let policies = snapshots.policies.clone();
    let running = async move {
        let enforcing = enforcer.enforce(snapshots.policies, |policies, pods| {
            black_box(policy_rules::<Ipv4Addr>(&policies, &pods));
            ready(Ok::<(), !>(()))
        });
        let deriving = derive_service_rules(node, snapshots.services, propagation);
        tokio::join!(feed.run(), enforcing, deriving);
        Ok(())
    };
    (policies, Box::pin(running))
}

async fn derive_service_rules(
    node: &str,
    mut services: watch::Receiver<Arc<Services>>,
    propagation: &Propagation,
) {
    let topology = NodeTopology { node, zone: None };
    let mut cache = RuleCache::default();
    let mut endpoints = EndpointTracker::default();
    while services.changed().await.is_ok() {
        let snapshot = services.borrow_and_update().clone();
        let rules = cache.rules(&snapshot, topology);
        if propagation.is_measuring() {
            endpoints.report_new(rules, propagation);
        }
    }
}

/// Finds the endpoints that appear in a node's rules for the first time.
#[derive(Default)]
struct EndpointTracker {
    /// An unchanged rule keeps its `Arc`. Keeping the previous rules ensures that no new rule has one of their addresses.
    previous_rules: Vec<Arc<ServiceRule>>,
    reported: HashSet<Ipv4Addr>,
}

impl EndpointTracker {
    fn report_new(&mut self, rules: Vec<Arc<ServiceRule>>, propagation: &Propagation) {
        let previous: HashSet<_> = self.previous_rules.iter().map(Arc::as_ptr).collect();
        let changed = rules
            .iter()
            .filter(|rule| !previous.contains(&Arc::as_ptr(rule)));
        for endpoint in changed.flat_map(|rule| &rule.endpoints) {
            if self.reported.insert(endpoint.address) {
                propagation.record_rule(endpoint.address);
            }
        }
        self.previous_rules = rules;
    }
}
