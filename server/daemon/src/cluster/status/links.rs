//! Finds the broken links between servers that are healthy on their own.
//!
//! Two followers that cannot reach each other notice nothing until the leader fails. The status therefore marks one end of
//! each broken link as unhealthy. The remaining servers all reach each other, so any quorum of them can elect a leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tonic::Code;
use trireme_proto::v1::ServerStatus;
use trireme_raft::{Replica, Role};

use crate::cluster::peer_query::{self, Query};
use crate::decision::status::is_witness;

/// The timeout of the second probe. It lets a distant server wait for its own pings.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that one server cannot open to another's Raft port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BrokenLink {
    from: u64,
    to: u64,
}

impl BrokenLink {
    /// Returns the link that stands for all links of a server that does not report them.
    fn unknown(id: u64) -> BrokenLink {
        BrokenLink { from: id, to: id }
    }

    fn is_unknown(self) -> bool {
        self.from == self.to
    }
}

/// Asks the members `ids` which members they cannot reach.
pub async fn probe(replica: &Replica, ids: impl IntoIterator<Item = u64>) -> BTreeSet<BrokenLink> {
    probe_within(replica, ids, peer_query::QUERY_TIMEOUT).await
}

async fn probe_within(
    replica: &Replica,
    ids: impl IntoIterator<Item = u64>,
    timeout: Duration,
) -> BTreeSet<BrokenLink> {
    let queries = ids.into_iter().map(async |from| {
        let query =
            peer_query::send_within::<Vec<u64>>(replica, from, &Query::UnreachableMembers, timeout);
        match query.await {
            Ok(unreachable) => {
                Vec::from_iter(unreachable.into_iter().map(|to| BrokenLink { from, to }))
            }
            // Release 0.3.0 and earlier lack the call.
            Err(error) if error.code() == Code::Unimplemented => Vec::new(),
            Err(_) => vec![BrokenLink::unknown(from)],
        }
    });
    join_all(queries).await.into_iter().flatten().collect()
}

fn id(status: &ServerStatus) -> u64 {
    status.server.as_ref().map_or(0, |server| server.id)
}

fn retain_between_healthy(links: &mut BTreeSet<BrokenLink>, servers: &[ServerStatus]) {
    let is_healthy = |wanted| {
        servers
            .iter()
            .any(|server| id(server) == wanted && server.healthy)
    };
    links.retain(|link| is_healthy(link.from) && is_healthy(link.to));
}

/// Probes the suspected links again, because a busy server can miss one ping, and marks the servers.
pub async fn confirm_and_mark(
    replica: &Replica,
    mut suspected: BTreeSet<BrokenLink>,
    servers: &mut [ServerStatus],
) {
    retain_between_healthy(&mut suspected, servers);
    let senders: BTreeSet<u64> = suspected.iter().map(|link| link.from).collect();
    let mut confirmed = probe_within(replica, senders, CONFIRMATION_TIMEOUT).await;
    confirmed.retain(|link| {
        link.is_unknown()
            || suspected.contains(link)
            || suspected.contains(&BrokenLink::unknown(link.from))
    });
    mark(confirmed, servers);
}

fn mark(mut links: BTreeSet<BrokenLink>, servers: &mut [ServerStatus]) {
    loop {
        retain_between_healthy(&mut links, servers);
        let links_of = |server: u64| {
            links
                .iter()
                .filter(move |link| link.from == server || link.to == server)
        };
        // Blame the server with the most broken links, and rather a witness or a follower than the leader.
        let blame = |status: &&mut ServerStatus| {
            (
                links_of(id(status)).count(),
                is_witness(status),
                status.role != Role::Leader.as_str(),
            )
        };
        let Some(blamed) = servers
            .iter_mut()
            .max_by_key(blame)
            .map(|status| id(status))
        else {
            return;
        };
        let Some(link) = links_of(blamed).min_by_key(|link| link.is_unknown()) else {
            return;
        };

        let name = |wanted| {
            let mut all = servers.iter().filter_map(|status| status.server.as_ref());
            all.find(|server| server.id == wanted)
                .map_or("", |server| &server.name)
        };
        let message = match link.is_unknown() {
            true => "its links are unknown: its Raft port does not respond to a probe".to_owned(),
            false => format!(
                "{} cannot reach the Raft port of {}",
                name(link.from),
                name(link.to)
            ),
        };
        for status in servers.iter_mut().filter(|status| id(status) == blamed) {
            status.healthy = false;
            status.message.clone_from(&message);
        }
    }
}

#[cfg(test)]
mod tests {
    use trireme_proto::v1::Server;

    use super::*;

    fn healthy_servers(count: u64) -> Vec<ServerStatus> {
        let status = |id| ServerStatus {
            server: Some(Server {
                id,
                name: format!("s{id}"),
                ..Server::default()
            }),
            role: if id == 1 { "leader" } else { "follower" }.to_owned(),
            healthy: true,
            ..ServerStatus::default()
        };
        (1..=count).map(status).collect()
    }

    #[test]
    fn the_healthy_servers_reach_each_other_whichever_links_are_broken() {
        let pairs = (1..=4).flat_map(|from| (1..=4).map(move |to| BrokenLink { from, to }));
        let all: Vec<BrokenLink> = pairs.filter(|link| link.from != link.to).collect();
        for bits in 0..1_u32 << all.len() {
            let broken = all
                .iter()
                .enumerate()
                .filter(|(index, _)| bits >> index & 1 == 1);
            let mut broken: BTreeSet<BrokenLink> = broken.map(|(_, link)| *link).collect();
            let mut servers = healthy_servers(4);
            mark(broken.clone(), &mut servers);

            let marked = servers.iter().filter(|server| !server.healthy).count();
            assert!(marked <= broken.len(), "{broken:?}");
            retain_between_healthy(&mut broken, &servers);
            assert_eq!(broken, BTreeSet::new());
        }
    }

    #[test]
    fn a_follower_is_blamed_for_its_link_to_the_leader() {
        let mut servers = healthy_servers(3);
        mark([BrokenLink { from: 1, to: 2 }].into(), &mut servers);
        let messages: Vec<&str> = servers
            .iter()
            .map(|server| server.message.as_str())
            .collect();
        assert_eq!(messages, ["", "s1 cannot reach the Raft port of s2", ""]);
    }
}
