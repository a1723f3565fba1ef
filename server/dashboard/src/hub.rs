//! Telemetry hub: connects dashboard users' queries with the reports from mesh proxies. The hub tracks which telemetry
//! this server requests from its proxies, and stores what the proxies report.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use trireme_proto_telemetry::report::{
    Call, FlowKey, MAX_CALLS, MAX_FLOWS, MAX_TEXT_BYTES, Party, Report, ReportSubscription,
    truncated,
};
use trireme_sync::lock;

use crate::history::{History, Step, current_minute};
use crate::tap::Taps;
use crate::traces::Store;
use crate::traffic::Window;

/// How long a dashboard query stays active after a client last polled it, in seconds. The value is several times the
/// duration of a poll in which one server times out, so a query does not expire between two polls.
pub const QUERY_TTL_SECONDS: u64 = 10;

/// The authenticated identity of a proxy.
pub struct ProxyIdentity {
    pub workload: Party,
    pub pod: String,
}

#[derive(Default)]
pub struct State {
    pub traffic: Window,
    pub history: History,
    pub taps: Taps,
    pub traces: Store,
    last_query_s: u64,
}

impl State {
    fn active_queries(&self) -> usize {
        self.traffic.subscriptions() + self.taps.count()
    }
}

pub struct Hub {
    start: Instant,
    state: Mutex<State>,
    queried: Notify,
    /// Notified when this server may need different telemetry from one of its proxies, because a dashboard query has
    /// started or expired.
    pub subscription_changes: watch::Sender<()>,
}

impl Default for Hub {
    fn default() -> Hub {
        Hub {
            start: Instant::now(),
            state: Mutex::default(),
            queried: Notify::new(),
            subscription_changes: watch::Sender::new(()),
        }
    }
}

impl Hub {
    /// Calls `change` with the state and the current time in seconds. `change` may either start queries or expire
    /// queries, but not both: a subscription change is detected by comparing the number of active queries before and
    /// after the call.
    fn with<T>(&self, change: impl FnOnce(&mut State, u64) -> T) -> T {
        let mut state = lock(&self.state);
        let before = state.active_queries();
        let result = change(&mut state, self.start.elapsed().as_secs());
        if state.active_queries() != before {
            self.subscription_changes.send_replace(());
        }
        result
    }

    /// Calls `run` to evaluate a dashboard query against the telemetry state. Also records the time of the query and
    /// wakes the task that removes expired queries.
    pub fn query<T>(&self, run: impl FnOnce(&mut State, u64) -> T) -> T {
        self.queried.notify_one();
        self.with(|state, now_s| {
            state.last_query_s = now_s;
            run(state, now_s)
        })
    }

    /// Waits until a query starts, then removes expired queries every second until no query is active.
    pub async fn expire_queries(&self) {
        self.queried.notified().await;
        let expire = |state: &mut State, now_s| {
            state.traffic.expire(now_s);
            state.taps.expire(now_s);
            now_s < state.last_query_s + QUERY_TTL_SECONDS
        };
        while self.with(expire) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    pub fn join(&self, proxy: ProxyIdentity) -> Arc<ProxyIdentity> {
        let proxy = Arc::new(proxy);
        lock(&self.state).taps.join(Arc::downgrade(&proxy));
        proxy
    }

    pub fn subscription(&self, proxy: &ProxyIdentity) -> ReportSubscription {
        let state = lock(&self.state);
        ReportSubscription {
            figures: state.traffic.is_observed(&proxy.workload.namespace),
            taps: state.taps.filters(proxy),
        }
    }

    pub fn ingest(&self, proxy: &ProxyIdentity, report: Report) {
        self.with(|state, now_s| {
            if report.received.or(report.sent).is_some() {
                let [received, sent] =
                    [report.received, report.sent].map(Option::unwrap_or_default);
                state
                    .history
                    .record(&proxy.workload, Step { received, sent }, current_minute());
            }
            for mut flow in report.flows.into_iter().take(MAX_FLOWS) {
                proxy.attribute(&mut flow.way);
                state.traffic.add(flow, now_s);
            }
            for mut host in report.ejected.into_iter().take(MAX_FLOWS) {
                proxy.attribute(&mut host.way);
                sanitize(&mut host.address);
                state.traffic.eject(host, now_s);
            }
            state
                .taps
                .add(proxy, &proxy.attribute_calls(report.tapped), report.skipped);
            for span in proxy.attribute_calls(report.spans) {
                state.traces.add(span);
            }
        });
    }
}

impl ProxyIdentity {
    fn attribute(&self, flow_key: &mut FlowKey) {
        let FlowKey {
            source,
            destination,
            service,
            route,
            subset,
            ..
        } = flow_key;
        match flow_key.inbound {
            true => destination.clone_from(&self.workload),
            false => source.clone_from(&self.workload),
        }
        for Party { namespace, name } in [source, destination] {
            sanitize(namespace);
            sanitize(name);
        }
        [service, route, subset].into_iter().for_each(sanitize);
    }

    fn attribute_calls(&self, mut calls: Vec<Call>) -> Vec<Call> {
        calls.truncate(MAX_CALLS);
        for call in &mut calls {
            let Call {
                way: flow_key,
                pod,
                method,
                authority,
                path,
                outcome,
                details,
                address,
                trace,
                span,
                parent,
                ..
            } = call;
            self.attribute(flow_key);
            pod.clone_from(&self.pod);
            let texts = [
                pod, method, authority, path, outcome, details, address, trace, span, parent,
            ];
            texts.into_iter().for_each(sanitize);
        }
        calls
    }
}

/// Truncates a string and replaces its control characters, which a terminal would interpret.
fn sanitize(text: &mut String) {
    if text.len() > MAX_TEXT_BYTES || text.contains(char::is_control) {
        *text = truncated(text).replace(char::is_control, "?");
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::tap::Tap;

    pub fn member(namespace: &str, name: &str) -> ProxyIdentity {
        ProxyIdentity {
            workload: Party {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            },
            pod: format!("{name}-1"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn proxies_report_only_while_their_namespace_is_queried() {
        let hub = Hub::default();
        let web = member("shop", "web");
        let other = member("bank", "web");
        let mut changes = hub.subscription_changes.subscribe();
        assert_eq!(hub.subscription(&web), ReportSubscription::default());
        let tap = Tap {
            namespace: "shop".to_owned(),
            ..Tap::default()
        };
        hub.query(|state, now_s| state.traffic.observe("shop", now_s))
            .unwrap();
        hub.query(|state, now_s| state.taps.drain(tap, now_s))
            .unwrap();
        assert!(changes.borrow_and_update().has_changed());
        assert!(hub.subscription(&web).figures && hub.subscription(&web).taps.len() == 1);
        assert_eq!(hub.subscription(&other), ReportSubscription::default());
        hub.expire_queries().await;
        assert_eq!(hub.start.elapsed().as_secs(), QUERY_TTL_SECONDS);
        assert!(changes.borrow_and_update().has_changed());
        assert_eq!(hub.subscription(&web), ReportSubscription::default());
    }

    #[test]
    fn reports_are_attributed_to_their_proxy_and_truncated() {
        let mut call = Call {
            path: format!("/\x1b[2J{}", "é".repeat(4000)),
            ..Call::default()
        };
        call.way.source = member("bank", "vault").workload;
        let web = member("shop", "web");
        let calls = web.attribute_calls(vec![call; MAX_CALLS + 1]);
        assert_eq!(calls.len(), MAX_CALLS);
        assert_eq!(
            (calls[0].way.reporter(), &*calls[0].pod),
            (&web.workload, "web-1")
        );
        assert!(calls[0].path.starts_with("/?[2J") && calls[0].path.len() <= MAX_TEXT_BYTES);
    }
}
