//! Live traffic metrics: each server keeps a sliding window of the last few seconds of traffic, and a query aggregates
//! the windows of all servers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use trireme_model::status::Status;
use trireme_proto_telemetry::report::{Counts, Ejected, Flow, FlowKey, Party};

use crate::hub::QUERY_TTL_SECONDS;

/// Window over which rates are averaged, in seconds. It is long enough for stable rates at a few requests per second,
/// and short enough to show a change quickly.
const WINDOW_SECONDS: u64 = 15;
/// Number of seconds from the time a dashboard user starts to observe a namespace until all of its proxies report
/// traffic for complete one-second intervals.
const WARMUP_SECONDS: u64 = 2;
/// Once per second, proxies report each host that outlier detection has ejected. After this many seconds without such a
/// report, the host is considered to be back in service.
const EJECTION_TTL_SECONDS: u64 = 3;
/// Maximum number of traffic flows (distinct `FlowKey`s) that a server tracks. The same limit applies to the hosts that
/// outlier detection has ejected. At about 10 KB per flow, the flows use up to 40 MB while a large mesh is observed.
const MAX_TRACKED_FLOWS: usize = 4096;
/// Maximum number of namespaces that are observed individually.
const MAX_SUBSCRIPTIONS: usize = 256;

struct NamespaceSubscription {
    since_s: u64,
    until_s: u64,
}

/// The traffic that this server's proxies have reported for the observed namespaces.
#[derive(Default)]
pub struct Window {
    /// The namespaces whose traffic dashboard users are observing. The empty string as a key stands for all namespaces.
    subscriptions: BTreeMap<String, NamespaceSubscription>,
    /// The traffic counters of each flow. The inner map is keyed by the second in which the counters were reported.
    flows: BTreeMap<FlowKey, BTreeMap<u64, Counts>>,
    ejected: BTreeMap<Ejected, u64>,
}

/// The traffic that one server's proxies have reported. A dashboard query merges these partial results from all
/// servers.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PartialTraffic {
    seconds: u64,
    flows: Vec<(FlowKey, Counts)>,
    ejected: Vec<Ejected>,
    full: bool,
}

impl Window {
    pub fn subscriptions(&self) -> usize {
        self.subscriptions.len()
    }

    pub fn is_observed(&self, namespace: &str) -> bool {
        self.subscriptions.contains_key("") || self.subscriptions.contains_key(namespace)
    }

    pub fn add(&mut self, Flow { way, counts }: Flow, now_s: u64) {
        let fits = self.flows.len() < MAX_TRACKED_FLOWS || self.flows.contains_key(&way);
        if fits && self.is_observed(&way.reporter().namespace) {
            let seconds = self.flows.entry(way).or_default();
            seconds.entry(now_s).or_default().add(&counts);
        }
    }

    pub fn eject(&mut self, host: Ejected, now_s: u64) {
        let fits = self.ejected.len() < MAX_TRACKED_FLOWS || self.ejected.contains_key(&host);
        if fits && self.is_observed(&host.way.reporter().namespace) {
            self.ejected.insert(host, now_s);
        }
    }

    pub fn expire(&mut self, now_s: u64) {
        self.subscriptions
            .retain(|_, subscription| now_s < subscription.until_s);
        if self.subscriptions.is_empty() {
            *self = Window::default();
        }
        self.ejected
            .retain(|_, seen_s| now_s < *seen_s + EJECTION_TTL_SECONDS);
        self.flows.retain(|_, seconds| {
            seconds.retain(|second, _| now_s <= second + WINDOW_SECONDS);
            !seconds.is_empty()
        });
    }

    /// Subscribes to a namespace or renews the subscription. Returns the traffic that the namespace's proxies have
    /// reported, counting only completed one-second intervals.
    pub fn observe(&mut self, namespace: &str, now_s: u64) -> Result<PartialTraffic, Status> {
        if self.subscriptions.len() >= MAX_SUBSCRIPTIONS
            && !self.subscriptions.contains_key(namespace)
        {
            let message = format!(
                "traffic metrics are already being collected for too many namespaces (limit {MAX_SUBSCRIPTIONS})"
            );
            return Err(Status::too_many_requests(message, QUERY_TTL_SECONDS as u32));
        }

        let since_s = self
            .subscriptions
            .get("")
            .map_or(now_s + WARMUP_SECONDS, |all| all.since_s);
        let subscription = self.subscriptions.entry(namespace.to_owned());
        let subscription = subscription.or_insert(NamespaceSubscription {
            since_s,
            until_s: 0,
        });
        subscription.until_s = now_s + QUERY_TTL_SECONDS;

        let from_s = subscription
            .since_s
            .clamp(now_s.saturating_sub(WINDOW_SECONDS), now_s);
        let is_selected =
            |way: &FlowKey| namespace.is_empty() || way.reporter().namespace == namespace;
        let mut flows = Vec::new();
        for (way, seconds) in self.flows.iter().filter(|(way, _)| is_selected(way)) {
            let mut sum = Counts::default();
            seconds
                .range(from_s..now_s)
                .for_each(|(_, counts)| sum.add(counts));
            if sum != Counts::default() {
                flows.push((way.clone(), sum));
            }
        }

        Ok(PartialTraffic {
            seconds: now_s - from_s,
            flows,
            ejected: self
                .ejected
                .keys()
                .filter(|ejected| is_selected(&ejected.way))
                .cloned()
                .collect(),
            full: self.flows.len() >= MAX_TRACKED_FLOWS,
        })
    }
}

/// The rates and counters of one traffic flow. The flow's key includes its source, destination, requested host, route
/// and subset.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    #[serde(flatten)]
    pub way: FlowKey,
    /// Requests or connections per second.
    pub rate: f64,
    pub bytes_rate: f64,
    pub counts: Counts,
}

/// The mesh's traffic. A request that was reported by both the client's proxy and the server's proxy is counted once,
/// using the client's report.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Length, in seconds, of the most recent period for which all servers have traffic data. It is 0 when observation
    /// has just started.
    pub seconds: u64,
    pub rows: Vec<Row>,
    pub ejected: BTreeSet<Ejected>,
    /// True if the result is incomplete, because a server reached its limit on the number of tracked flows.
    pub full: bool,
}

/// Returns the source and destination of a flow, limited to the information that both the client's proxy and the
/// server's proxy have. The source of a TCP flow is omitted, because the server's proxy does not know the source of a
/// plain TCP connection.
fn ends(way: &FlowKey) -> (Option<Party>, Party) {
    (
        (!way.tcp).then(|| way.source.clone()),
        way.destination.clone(),
    )
}

impl Traffic {
    pub(crate) fn of(parts: Vec<PartialTraffic>) -> Traffic {
        let mut traffic = Traffic {
            seconds: parts.iter().map(|part| part.seconds).min().unwrap_or(0),
            ..Traffic::default()
        };
        let mut rows = BTreeMap::<FlowKey, Row>::new();
        for part in parts {
            traffic.full |= part.full;
            traffic.ejected.extend(part.ejected);
            let seconds = part.seconds.max(1) as f64;
            for (way, counts) in part.flows {
                let row = rows.entry(way).or_default();
                row.rate += counts.total as f64 / seconds;
                row.bytes_rate += counts.bytes as f64 / seconds;
                row.counts.add(&counts);
            }
        }

        let ends_of = |is_selected: fn(&FlowKey) -> bool| -> BTreeSet<_> {
            rows.keys()
                .filter(|way| is_selected(way))
                .map(ends)
                .collect()
        };
        let sent = ends_of(|way| !way.inbound);
        let mtls = ends_of(|way| way.inbound && way.mutual);
        let plaintext = ends_of(|way| way.inbound && !way.mutual);
        for (mut way, row) in rows {
            let ends = ends(&way);
            // Skip an inbound flow that the client's proxy has also reported. Keep inbound plaintext TCP flows, because
            // they could come from any client.
            if way.inbound && sent.contains(&ends) && (way.mutual || !way.tcp) {
                continue;
            }
            if !way.inbound {
                way.mutual = mtls.contains(&ends) && !plaintext.contains(&ends);
            }
            traffic.rows.push(Row { way, ..row });
        }
        traffic
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::hub::tests::member;

    /// Returns a flow of ten requests from `shop` to `bank`. The requests take 10 to 100 ms, and the slowest request
    /// fails.
    fn flow(inbound: bool) -> Flow {
        let mut counts = Counts::default();
        for number in 1..=10 {
            counts.request("200", number == 10, Duration::from_millis(10 * number), 1);
        }
        let source = member("shop", "web").workload;
        let destination = member("bank", "vault").workload;
        let way = FlowKey {
            inbound,
            mutual: inbound,
            source,
            destination,
            ..FlowKey::default()
        };
        Flow { way, counts }
    }

    fn measured(inbound: bool, seconds: u64, namespace: &str) -> PartialTraffic {
        let mut window = Window::default();
        for now_s in 0..=seconds {
            window.observe("", now_s).unwrap();
            window.add(flow(inbound), now_s);
            window.expire(now_s);
        }
        let sent = serde_json::to_vec(&window.observe(namespace, seconds).unwrap());
        serde_json::from_slice(&sent.unwrap()).unwrap()
    }

    #[test]
    fn servers_are_summed_and_requests_counted_once() {
        let parts = vec![
            measured(false, 40, ""),
            measured(false, 5, ""),
            measured(true, 9, ""),
        ];
        let traffic = Traffic::of(parts);
        let [row] = &traffic.rows[..] else {
            panic!("{traffic:?}")
        };
        assert_eq!((traffic.seconds, row.rate), (5 - WARMUP_SECONDS, 20.0));
        assert_eq!(row.counts.total, 10 * (WINDOW_SECONDS + 5 - WARMUP_SECONDS));
        assert!(row.way.mutual && !row.way.inbound);
        assert_eq!(row.counts.failed * 10, row.counts.total);
        for (share, true_ms) in [(0.5, 50.0), (0.99, 100.0)] {
            let error = row.counts.quantile_ms(share).unwrap() / true_ms - 1.0;
            assert!(error.abs() < 0.091, "{share}: {error}");
        }
    }

    #[test]
    fn namespace_only_sees_reports_of_its_own_proxies() {
        let seen = |namespace| {
            let parts = vec![measured(false, 9, namespace), measured(true, 9, namespace)];
            Traffic::of(parts)
                .rows
                .iter()
                .map(|row| row.way.inbound)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            [seen("shop"), seen("bank"), seen("other")],
            [vec![false], vec![true], vec![]]
        );
    }

    #[test]
    fn window_is_bounded_and_expires() {
        let mut window = Window::default();
        window.add(flow(false), 0);
        assert!(window.flows.is_empty());
        window.observe("", 0).unwrap();
        window.eject(Ejected::default(), 3);
        for number in 0..=MAX_TRACKED_FLOWS {
            let mut flow = flow(false);
            flow.way.route = number.to_string();
            window.add(flow, 3);
        }
        let part = window.observe("", 4).unwrap();
        assert_eq!(
            (part.full, part.flows.len(), part.ejected.len()),
            (true, MAX_TRACKED_FLOWS, 1)
        );
        window.expire(3 + EJECTION_TTL_SECONDS);
        assert!(window.ejected.is_empty());
        window.expire(4 + QUERY_TTL_SECONDS);
        assert!(window.flows.is_empty());
        let subscriptions = (0..2 * MAX_SUBSCRIPTIONS)
            .filter(|index| window.observe(&index.to_string(), 20).is_ok());
        assert_eq!(subscriptions.count(), MAX_SUBSCRIPTIONS);
    }
}
