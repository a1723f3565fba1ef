//! Detects that this server is no longer a valid member of its cluster.
//!
//! Raft does not tell a server that it was removed, replaced or superseded, because the other servers no longer talk to
//! it. Servers that cannot reach each other through Raft therefore exchange their views over the API port.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use trireme_proto::raft::MembershipView;
use trireme_raft::{Member, Replica};

use super::view::membership_view;
use crate::cluster::peers::Peers;
use crate::decision::membership::{Verdict, judge};
use crate::replication::member_record::from_proto;
use crate::replication::repair::{Damage, stop_for_repair};
use crate::replication::set_aside::rejoin_advice;
use crate::storage::directory::{Directory, Identity};

/// Interval between exchanges with the servers that do not respond through Raft. It bounds the time for which a reverted
/// or superseded server serves outdated data.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of views from other servers that can wait to be judged. A server whose view is dropped sends it again.
const MAX_QUEUED_VIEWS: usize = 16;

pub struct MembershipMonitor {
    directory: Directory,
    identity: Identity,
    replica: Arc<Replica>,
    peers: Peers,
    cluster: String,
    /// The views that other servers have sent. They are dropped until this server has become a member.
    received: broadcast::Sender<MembershipView>,
}

impl MembershipMonitor {
    pub fn new(
        directory: &Directory,
        identity: &Identity,
        replica: &Arc<Replica>,
        peers: Peers,
        cluster: String,
    ) -> Self {
        Self {
            directory: directory.clone(),
            identity: identity.clone(),
            replica: replica.clone(),
            peers,
            cluster,
            received: broadcast::Sender::new(MAX_QUEUED_VIEWS),
        }
    }

    /// Accepts another server's view, and returns this server's.
    pub fn exchange(&self, other: MembershipView) -> MembershipView {
        let _ = self.received.send(other);
        self.view()
    }

    /// Returns the least that tells a server of `cluster` that this cluster has replaced it, if that is so.
    pub fn view_for_replaced(&self, cluster: &str) -> Option<MembershipView> {
        let own = self.view();
        let is_replaced = own.replaced_clusters.iter().any(|id| id == cluster);
        is_replaced.then(|| MembershipView {
            server: own.server,
            cluster: own.cluster,
            replaced_clusters: vec![cluster.to_owned()],
            ..MembershipView::default()
        })
    }

    fn view(&self) -> MembershipView {
        MembershipView {
            cluster: self.cluster.clone(),
            replaced_clusters: self.directory.replaced_clusters().unwrap_or_default(),
            ..membership_view(&self.replica, &self.identity.as_member())
        }
    }

    /// Waits until this server must stop, and returns the error to stop with.
    pub async fn wait_until_invalid(&self, shutdown: &CancellationToken) -> anyhow::Error {
        let mut received = self.received.subscribe();
        let mut exchanges = FuturesUnordered::new();
        let mut ticks = tokio::time::interval(EXCHANGE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut is_first_round = true;

        loop {
            let other = tokio::select! {
                _ = ticks.tick() => {
                    for address in self.servers_to_ask(std::mem::take(&mut is_first_round)) {
                        exchanges.push(async move { self.peers.exchange_views(&address, self.view()).await });
                    }
                    continue;
                }
                Some(response) = exchanges.next() => response.ok(),
                sent = received.recv() => sent.ok(),
            };
            let Some(other) = other else { continue };
            if let Some(verdict) = judge(&self.view(), &other) {
                return self.stop(verdict, other, shutdown).await;
            }
            self.learn_replaced_clusters(other);
        }
    }

    /// Saves the clusters that this one has replaced, so that the servers that joined after a recovery can fence them too.
    fn learn_replaced_clusters(&self, other: MembershipView) {
        if other.cluster != self.cluster {
            return;
        }
        for cluster in other.replaced_clusters {
            if let Err(error) = self.directory.add_replaced_cluster(cluster) {
                tracing::warn!(%error, "failed to save the ID of a replaced cluster");
            }
        }
    }

    /// Returns the API addresses of the servers to exchange views with. A server asks all others when it starts, so that a
    /// superseded cluster stops before it has elected a leader.
    fn servers_to_ask(&self, is_first_round: bool) -> BTreeSet<String> {
        let status = self.replica.status();
        let asks_all = is_first_round || self.replica.has_lost_quorum();
        let mut addresses: BTreeSet<String> = status
            .api_servers()
            .filter(|(id, _)| asks_all || status.unresponsive.contains(id))
            .map(|(_, member)| member.api_address.clone())
            .collect();
        if asks_all {
            addresses.extend(self.identity.others.iter().cloned());
        }
        addresses.remove(&self.identity.api_address);
        addresses
    }

    async fn stop(
        &self,
        verdict: Verdict,
        other: MembershipView,
        shutdown: &CancellationToken,
    ) -> anyhow::Error {
        let Identity { name, id, .. } = &self.identity;
        let rejoin = rejoin_advice(&self.directory);
        let reporter = other.server.unwrap_or_default().name;
        let damage = match verdict {
            Verdict::Removed => {
                return anyhow!("server {name} (id {id}) was removed from the cluster; {rejoin}");
            }
            Verdict::Displaced(address) => {
                return anyhow!(
                    "a copy of server {name} is the cluster's member now, at {address}. Stop one of the two machines. \
                     If this one is to stay, run `trireme member remove {name}`; then, {rejoin}"
                );
            }
            Verdict::Superseded => {
                let reason = format!(
                    "server {reporter} reports that `trireme recover --force-new-cluster` has replaced its cluster"
                );
                return crate::cluster::startup::fence(&self.directory, &reason);
            }
            Verdict::Replaced => Damage {
                cause: "this store is from before the server was last repaired or replaced"
                    .to_owned(),
                has_unique_writes: false,
            },
            Verdict::RolledBack => Damage {
                cause: format!("this store is from before server {reporter} joined the cluster"),
                has_unique_writes: true,
            },
        };

        let members: BTreeMap<u64, Member> = other.members.into_iter().map(from_proto).collect();
        stop_for_repair(&self.directory, &self.identity, &members, damage, shutdown).await
    }
}
