//! Backends of the load balancer: the configured addresses and the cluster's current members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use trireme_client::KnownServers;

use super::health::Server;

#[derive(Clone)]
pub struct Backend {
    pub server: Arc<Server>,
    /// Order in which the load balancer tries this backend; lower ranks are tried first. Rank 0 is an upstream load
    /// balancer or a forwarded port. Rank 1 is a cluster member. Rank 2 is a configured server that is no longer a
    /// member.
    pub rank: u8,
}

/// Returns the addresses to relay to, with their ranks. The balancer's own address is left out: a member that advertises a
/// loopback address would otherwise cause a loop.
fn ranked(
    known: &KnownServers,
    configured: &[String],
    listen: SocketAddr,
) -> Vec<(SocketAddr, u8)> {
    let is_own = |address: SocketAddr| {
        let is_local = listen.ip().is_unspecified() && address.ip().is_loopback();
        address == listen || (is_local && address.port() == listen.port())
    };
    // If any configured address belongs to a cluster member, the user probably listed the addresses of servers. In that
    // case, a configured address that is not a member is more likely a server that is still joining than a load
    // balancer.
    let includes_member = configured
        .iter()
        .any(|address| known.members.contains(address));
    let candidates = known.candidates(configured).into_iter();
    let ranked = candidates.filter_map(|text| {
        let address = text.parse().ok().filter(|address| !is_own(*address))?;
        let rank = match (known.others.contains(&text), known.members.contains(&text)) {
            (true, _) => u8::from(includes_member),
            (false, true) => 1,
            (false, false) => 2,
        };
        Some((address, rank))
    });
    ranked.collect()
}

/// Maintains the load balancer's list of backends and publishes it on a watch channel. Runs a health check task for
/// each backend.
pub struct Backends {
    configured: Vec<String>,
    listen: SocketAddr,
    tls: TlsConnector,
    checked: BTreeMap<SocketAddr, (Arc<Server>, AbortOnDropHandle<()>)>,
    pub current: watch::Sender<Vec<Backend>>,
}

impl Backends {
    pub fn new(configured: Vec<String>, listen: SocketAddr, tls: TlsConnector) -> Backends {
        Backends {
            configured,
            listen,
            tls,
            checked: BTreeMap::new(),
            current: watch::Sender::default(),
        }
    }

    pub fn update(&mut self, known: &KnownServers) {
        let ranked = ranked(known, &self.configured, self.listen);
        tracing::info!(members = %known.members.join(","), others = %known.others.join(","), "updated the server list");
        let mut before = std::mem::take(&mut self.checked);
        let backends = ranked.into_iter().map(|(address, rank)| {
            let entry = before.remove(&address).unwrap_or_else(|| {
                let server = Arc::new(Server::new(address));
                let task = tokio::spawn(server.clone().run_health_checks(self.tls.clone()));
                (server, AbortOnDropHandle::new(task))
            });
            let server = entry.0.clone();
            self.checked.insert(address, entry);
            Backend { server, rank }
        });
        let backends = backends.collect();
        self.current.send_replace(backends);
        // Marking a removed server unhealthy closes the connections to it.
        for (server, _) in before.into_values() {
            server.set_unhealthy(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configured_server_that_has_not_joined_does_not_outrank_a_member() {
        let configured = ["192.0.2.1:6443".to_owned(), "192.0.2.2:6443".to_owned()];
        let known = KnownServers {
            members: configured[..1].to_vec(),
            others: configured[1..].to_vec(),
        };
        let ranked = ranked(&known, &configured, "127.0.0.1:6443".parse().unwrap());
        assert_eq!(
            ranked.iter().map(|(_, rank)| *rank).collect::<Vec<_>>(),
            [1, 1]
        );
    }

    #[test]
    fn removed_servers_rank_last_and_the_balancer_never_relays_to_itself() {
        let known = KnownServers {
            members: vec!["192.0.2.2:6443".into(), "127.0.0.1:6443".into()],
            others: vec!["127.0.0.1:7000".into()],
        };
        let configured = ["192.0.2.1:6443".to_owned(), "127.0.0.1:7000".to_owned()];
        let expected = [
            ("127.0.0.1:7000", 0),
            ("192.0.2.2:6443", 1),
            ("192.0.2.1:6443", 2),
        ];
        let expected = expected.map(|(address, rank)| (address.parse().unwrap(), rank));
        for listen in ["127.0.0.1:6443", "0.0.0.0:6443"] {
            assert_eq!(
                ranked(&known, &configured, listen.parse().unwrap()),
                expected
            );
        }
    }
}
