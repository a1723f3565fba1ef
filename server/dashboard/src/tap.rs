//! Request taps. A tap captures individual mesh requests that match a filter, and buffers them until the dashboard
//! client polls again.

use std::collections::BTreeMap;
use std::sync::Weak;

use serde::{Deserialize, Serialize};
use trireme_model::status::Status;
use trireme_proto_telemetry::report::{Call, Filter};

use crate::hub::{ProxyIdentity, QUERY_TTL_SECONDS};

/// Maximum number of taps. Each tap adds a filter check to every request that passes through the tapped proxies.
const MAX_TAPS: usize = 64;
/// Maximum number of taps per user, so that one user cannot use up [`MAX_TAPS`]. A user needs several taps, because
/// changing a filter opens a new tap while the old tap stays open for a few seconds.
const MAX_TAPS_PER_USER: usize = 16;
/// Maximum number of captured mesh requests that one request tap buffers between two polls by the dashboard client.
/// This is a few screens of output, about 300 KB.
const MAX_BUFFERED_CALLS: usize = 500;

/// A request tap: specifies which proxies and which of their requests a dashboard user wants to capture. Empty fields
/// match anything.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tap {
    pub user: String,
    /// Distinguishes otherwise identical taps of the same user.
    pub id: String,
    pub namespace: String,
    pub workload: String,
    pub pod: String,
    pub filter: Filter,
}

impl Tap {
    fn matches(&self, proxy: &ProxyIdentity) -> bool {
        let field_matches = |filter: &str, actual: &str| filter.is_empty() || filter == actual;
        field_matches(&self.namespace, &proxy.workload.namespace)
            && field_matches(&self.workload, &proxy.workload.name)
            && field_matches(&self.pod, &proxy.pod)
    }
}

/// The requests that a tap has captured since its last poll.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Tapped {
    pub calls: Vec<Call>,
    /// Upper bound on the number of requests that were dropped because a buffer was full.
    pub skipped: u64,
    /// Number of proxies that the tap matches.
    pub proxies: usize,
}

impl Tapped {
    pub(crate) fn of(parts: Vec<Tapped>) -> Tapped {
        let mut all = Tapped::default();
        for part in parts {
            all.calls.extend(part.calls);
            all.skipped += part.skipped;
            all.proxies += part.proxies;
        }
        all.calls.sort_by_key(|call| call.start_unix_us);
        all
    }
}

#[derive(Default)]
pub struct Taps {
    /// The open taps, each with its expiry time in seconds and its buffered requests.
    open: BTreeMap<Tap, (u64, Tapped)>,
    /// The connected proxies. Entries of disconnected proxies are removed whenever another proxy connects.
    members: Vec<Weak<ProxyIdentity>>,
}

impl Taps {
    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Registers a connected proxy, so that request taps can match it. The registration ends when the `ProxyIdentity`
    /// is dropped.
    pub fn join(&mut self, proxy: Weak<ProxyIdentity>) {
        self.members.retain(|known| known.strong_count() > 0);
        self.members.push(proxy);
    }

    pub fn filters(&self, proxy: &ProxyIdentity) -> Vec<Filter> {
        let matching = self.open.keys().filter(|tap| tap.matches(proxy));
        matching.map(|tap| tap.filter.clone()).collect()
    }

    pub fn add(&mut self, proxy: &ProxyIdentity, calls: &[Call], skipped: u32) {
        for (tap, (_, buffer)) in self.open.iter_mut().filter(|(tap, _)| tap.matches(proxy)) {
            buffer.skipped += u64::from(skipped);
            for call in calls
                .iter()
                .filter(|call| tap.filter.matches(&call.method, &call.path, call.failed))
            {
                match buffer.calls.len() < MAX_BUFFERED_CALLS {
                    true => buffer.calls.push(call.clone()),
                    false => buffer.skipped += 1,
                }
            }
        }
    }

    pub fn expire(&mut self, now_s: u64) {
        self.open.retain(|_, (until_s, _)| now_s < *until_s);
    }

    /// Returns and clears a tap's buffered requests. The first call opens the tap.
    pub fn drain(&mut self, tap: Tap, now_s: u64) -> Result<Tapped, Status> {
        let user_taps = self
            .open
            .keys()
            .filter(|open_tap| open_tap.user == tap.user)
            .count();
        if (user_taps >= MAX_TAPS_PER_USER || self.count() >= MAX_TAPS)
            && !self.open.contains_key(&tap)
        {
            let message = format!(
                "too many open taps ({}, of which {user_taps} are yours); close one",
                self.count()
            );
            return Err(Status::too_many_requests(message, QUERY_TTL_SECONDS as u32));
        }
        let members = self.members.iter().filter_map(|proxy| proxy.upgrade());
        let proxies = members.filter(|proxy| tap.matches(proxy)).count();
        let before = self
            .open
            .insert(tap, (now_s + QUERY_TTL_SECONDS, Tapped::default()));
        Ok(Tapped {
            proxies,
            ..before.unwrap_or_default().1
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hub::tests::member;

    fn tap(user: &str, path: &str) -> Tap {
        Tap {
            user: user.to_owned(),
            namespace: "shop".to_owned(),
            workload: "web".to_owned(),
            filter: Filter {
                path: path.to_owned(),
                ..Filter::default()
            },
            ..Tap::default()
        }
    }

    #[test]
    fn tap_returns_matching_requests_once_and_counts_dropped_ones() {
        let mut taps = Taps::default();
        let calls = vec![
            Call {
                path: "/cart/7".to_owned(),
                ..Call::default()
            };
            MAX_BUFFERED_CALLS + 2
        ];
        taps.drain(tap("ann", "/cart"), 0).unwrap();
        taps.drain(tap("ann", "/pay"), 0).unwrap();
        for (namespace, name) in [("shop", "web"), ("shop", "cart"), ("bank", "web")] {
            taps.add(&member(namespace, name), &calls, 5);
        }
        let got = taps.drain(tap("ann", "/cart"), 1).unwrap();
        assert_eq!((got.calls.len(), got.skipped), (MAX_BUFFERED_CALLS, 7));
        for path in ["/cart", "/pay"] {
            assert!(taps.drain(tap("ann", path), 1).unwrap().calls.is_empty());
        }
    }

    #[test]
    fn taps_are_limited_per_user_and_in_total() {
        let mut taps = Taps::default();
        let opened = (0..100).filter(|index| taps.drain(tap("ann", &index.to_string()), 0).is_ok());
        assert_eq!(opened.count(), MAX_TAPS_PER_USER);
        let opened = (0..100).filter(|index| taps.drain(tap(&index.to_string(), "/"), 0).is_ok());
        assert_eq!(opened.count(), MAX_TAPS - MAX_TAPS_PER_USER);
        assert!(taps.drain(tap("ann", "0"), 1).is_ok());
    }
}
