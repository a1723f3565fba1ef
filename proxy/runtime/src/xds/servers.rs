//! Chooses the control plane server to which the xDS client connects. This module tracks the list of servers, and fails
//! over when the current server loses quorum.
//!
//! The proxy disconnects from a server that has lost quorum only after it has found another server that has quorum.
//! While no server has quorum, the current xDS stream stays open and certificates are still renewed.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trireme_atomic_file::{KnownServers, ServersFile};
use trireme_backoff::Backoff;
use trireme_http_codec::h2;

use super::client::{Options, dial};
use crate::grpc::{self, Responses, StreamError};
use crate::net::Net;

const MEMBERS_PATH: &str = "/trireme.v1.Members/Watch";
/// Timeout for connecting to a control plane server and receiving its first status message, which lists the servers and
/// says whether it has quorum. A server takes up to 2 s to detect that it has no quorum.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial and maximum backoff between searches for a control plane server that has quorum. While no server has quorum,
/// all proxies keep searching. The maximum backoff therefore determines the rate of TLS handshakes that the surviving
/// servers must handle.
const MIN_SEARCH_BACKOFF: Duration = Duration::from_millis(500);
const MAX_SEARCH_BACKOFF: Duration = Duration::from_secs(16);

/// The `trireme.v1.MemberList` protobuf message, in which a control plane server reports whether it has quorum and
/// lists the addresses of all servers.
#[derive(Clone, PartialEq, prost::Message)]
struct MemberList {
    #[prost(bool, tag = "1")]
    has_quorum: bool,
    #[prost(string, repeated, tag = "2")]
    addresses: Vec<String>,
}

/// A failover target: the address of a control plane server that has quorum, and an open connection to it.
pub(super) struct Target {
    pub address: String,
    pub sender: h2::Sender,
}

/// The addresses of the control plane, and the order in which they are tried.
struct Rotation {
    configured: Vec<String>,
    known: KnownServers,
    /// Connection attempt counters, used to go through each group of addresses in turn. Index 0 is for load balancer
    /// addresses, and index 1 is for addresses of individual servers.
    attempts: [usize; 2],
}

impl Rotation {
    fn candidates(&self) -> Vec<String> {
        self.known.candidates(&self.configured)
    }

    /// Returns the control plane address to try after the connection to `failed` has ended. `healthy` is true if that
    /// connection had worked for a while.
    ///
    /// The address of a load balancer or Service is preferred, because it spreads proxies over the servers and may be
    /// the only reachable address. Such an address is tried next if `healthy` is true, or if `failed` is the address of
    /// an individual server.
    fn next(&mut self, failed: &str, healthy: bool) -> String {
        let all = self.candidates();
        let (others, rest): (Vec<_>, Vec<_>) = all
            .iter()
            .partition(|server| self.known.others.contains(server));
        if others.is_empty() || rest.is_empty() {
            let position = all.iter().position(|server| server == failed);
            return all[position.map_or(0, |index| (index + 1) % all.len())].clone();
        }
        let (list, attempts) = match healthy || !others.iter().any(|server| *server == failed) {
            true => (others, &mut self.attempts[0]),
            false => (rest, &mut self.attempts[1]),
        };
        *attempts += 1;
        list[*attempts % list.len()].clone()
    }
}

pub(super) struct Servers {
    net: Rc<dyn Net>,
    options: Rc<Options>,
    rotation: RefCell<Rotation>,
    /// A random number that makes different proxies choose different control plane servers and spread their connection
    /// attempts over time. `None` if this proxy does not track the list of servers.
    seed: Option<u8>,
    file: Option<ServersFile>,
    unsaved: Cell<bool>,
}

impl Servers {
    pub fn new(
        net: Rc<dyn Net>,
        options: Rc<Options>,
        seed: Option<u8>,
        state_file: Option<PathBuf>,
    ) -> Servers {
        let configured = options.servers.clone();
        let file = state_file.map(|path| ServersFile::new(path, &configured));
        let saved = file.as_ref().and_then(|file| {
            file.load().unwrap_or_else(|error| {
                let path = file.path().display();
                tracing::warn!(%path, %error, "failed to read the server list; using the configured addresses");
                None
            })
        });
        let rotation = Rotation {
            known: saved.unwrap_or_else(|| KnownServers::configured(&configured)),
            configured,
            attempts: [0, seed.unwrap_or(0).into()],
        };
        Servers {
            net,
            options,
            rotation: RefCell::new(rotation),
            seed,
            file,
            unsaved: Cell::new(false),
        }
    }

    pub fn first(&self) -> Option<String> {
        let rotation = self.rotation.borrow();
        rotation.known.first(&rotation.configured).cloned()
    }

    pub fn next(&self, failed: &str, healthy: bool) -> String {
        self.rotation.borrow_mut().next(failed, healthy)
    }

    pub fn count(&self) -> usize {
        self.rotation.borrow().candidates().len()
    }

    async fn reports(&self, server: &str, sender: &h2::Sender) -> Result<Responses, StreamError> {
        let https = self.options.ca_file.is_some();
        grpc::subscribe(sender, https, server, MEMBERS_PATH, &()).await
    }

    /// Waits until the control plane server `server` has lost quorum and another server has quorum, and returns that
    /// other server. In the meantime, updates the list of known servers from the membership reports that `server`
    /// sends.
    ///
    /// Cancels the `usable` token to tell the caller that it may use `server`. This happens when `server` reports that
    /// it has quorum. It also happens if `server` sends no membership reports, like servers before version 0.2.0.
    pub async fn wait_for_failover(
        &self,
        server: &str,
        sender: &h2::Sender,
        usable: &CancellationToken,
    ) -> Target {
        if let Some(seed) = self.seed
            && let Ok(mut reports) = self.reports(server, sender).await
        {
            let mut has_quorum = true;
            loop {
                let report = tokio::select! {
                    biased;
                    report = reports.next::<MemberList>() => report,
                    target = self.search(server, seed), if !has_quorum => return target,
                };
                let Ok(list) = report else { break };
                has_quorum = list.has_quorum;
                if has_quorum {
                    usable.cancel();
                    self.record(&list.addresses, server).await;
                }
            }
        }
        usable.cancel();
        std::future::pending().await
    }

    async fn record(&self, members: &[String], source: &str) {
        let (changed, known) = {
            let known = &mut self.rotation.borrow_mut().known;
            (known.replace_members(members, source), known.clone())
        };
        let due = changed || self.unsaved.get();
        let Some(file) = self.file.as_ref().filter(|_| due) else {
            return;
        };
        self.unsaved.set(true);
        let owned = file.clone();
        let saved = tokio::task::spawn_blocking(move || owned.save(&known)).await;
        match saved.map_err(std::io::Error::other).flatten() {
            Ok(()) => self.unsaved.set(false),
            Err(error) => {
                let path = file.path().display();
                tracing::warn!(%path, %error, "failed to save the server list");
            }
        }
    }

    /// Tries the known control plane addresses until a server reports that it has quorum, and returns a connection to
    /// that server. Only one address is tried at a time, so that a proxy holds at most one extra connection.
    async fn search(&self, current: &str, seed: u8) -> Target {
        let mut order = self.rotation.borrow().candidates();
        let known = self.rotation.borrow().known.clone();
        let start = usize::from(seed) % order.len();
        order.rotate_left(start);
        // Leave out `current`, whose server has lost quorum. Keep it if it may be a load balancer, because a new
        // connection to a load balancer may reach another server.
        order.retain(|server| server != current || known.others.contains(server));
        order.sort_by_key(|server| {
            (
                !known.others.contains(server),
                !known.members.contains(server),
            )
        });
        let mut backoff = Backoff::new(MIN_SEARCH_BACKOFF, MAX_SEARCH_BACKOFF);
        loop {
            for address in &order {
                let probing = tokio::time::timeout(PROBE_TIMEOUT, self.probe(address));
                if let Ok(Some(sender)) = probing.await {
                    let address = address.clone();
                    return Target { address, sender };
                }
            }
            let delay = backoff.next_delay();
            tokio::time::sleep(delay + delay * u32::from(seed) / 256).await;
        }
    }

    /// Returns a new connection to `address` if its server has quorum.
    async fn probe(&self, address: &str) -> Option<h2::Sender> {
        let sender = dial(&self.net, &self.options, address).await.ok()?;
        let mut reports = self.reports(address, &sender).await.ok()?;
        let list: MemberList = reports.next().await.ok()?;
        list.has_quorum.then_some(sender)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rotation(configured: &str, members: &[&str]) -> Rotation {
        let configured = vec![configured.to_owned()];
        let members: Vec<String> = members.iter().map(|member| (*member).to_owned()).collect();
        let mut known = KnownServers::configured(&configured);
        known.replace_members(&members, &configured[0]);
        Rotation {
            configured,
            known,
            attempts: [0, 0],
        }
    }

    #[test]
    fn single_configured_member_rotates_through_all() {
        let mut rotation = rotation("a:1", &["a:1", "b:1", "c:1"]);
        let next = ["a:1", "b:1", "c:1"].map(|failed| rotation.next(failed, false));
        assert_eq!(next, ["b:1", "c:1", "a:1"]);
    }

    #[test]
    fn a_load_balancer_is_preferred_and_alternates_with_members() {
        let mut rotation = rotation("lb:1", &["a:1", "b:1"]);
        assert_eq!(rotation.next("lb:1", true), "lb:1");
        let mut address = "lb:1".to_owned();
        let attempts = [(); 4].map(|()| {
            address = rotation.next(&address, false);
            address.clone()
        });
        assert_eq!(attempts, ["b:1", "lb:1", "a:1", "lb:1"]);
    }
}
