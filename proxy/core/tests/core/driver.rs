//! A test driver that runs the proxy's request state machine (`Exchange`) without sockets. The driver simulates HTTP/1
//! connection pools. A test or a random generator decides when connections open, respond and close. The driver executes
//! the actions that the state machine requests, as the real proxy does, and checks the invariants after every step.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use rand_chacha::ChaCha8Rng;
use trireme_proxy_core::Nanos;
use trireme_proxy_core::circuit_breaker::Resource;
use trireme_proxy_core::config::{Priority, Snapshot};
use trireme_proxy_core::exchange::{
    Connection, Context, Effect, Event, Exchange, RateLimitQuery, RateLimitVerdict, Reply,
    ResponseHead,
};
use trireme_proxy_core::fault::ActiveFaults;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;
use trireme_proxy_core::retry_backoff::ResetReason;
use trireme_proxy_core::upstream::{
    Admission, ClusterState, ConnectionPermit as PoolConnection, Host, Lease, LiveConfig,
    PendingPermit, PoolView, admit, attach, connect,
};

/// The state of a request's current attempt.
enum Attempt {
    None,
    Waiting(PendingPermit),
    Active(PoolConnection),
}

/// A simulated request and everything that was observed for it.
pub struct Request {
    pub exchange: Exchange,
    attempt: Attempt,
    host: Option<(Arc<ClusterState>, Arc<Host>)>,
    tried: Vec<Arc<Host>>,
    pub replies: Vec<Reply>,
    pub forwarded: Option<ResponseHead>,
    pub resets: u32,
    pub disconnected: bool,
    /// The host of each attempt.
    pub attempts: Vec<SocketAddr>,
    /// The request head that each attempt sent.
    pub sent: Vec<RequestHead>,
    pub mirrored: Vec<RequestHead>,
    pub rate_limit_requests: Vec<RateLimitQuery>,
}

#[derive(Default)]
struct Pool {
    connecting: Vec<PoolConnection>,
    idle: Vec<PoolConnection>,
    active: u32,
    waiting: VecDeque<usize>,
}

impl Pool {
    fn view(&self) -> PoolView {
        let count = |length: usize| u32::try_from(length).expect("the count should fit in a u32");
        PoolView {
            ready: !self.idle.is_empty(),
            connecting_capacity: count(self.connecting.len()),
            pending: count(self.waiting.len()),
            connections: count(self.connecting.len() + self.idle.len()) + self.active,
        }
    }
}

pub struct Driver {
    pub live: LiveConfig,
    pub now: Nanos,
    pub rng: ChaCha8Rng,
    pub requests: Vec<Request>,
    pub connection: Arc<Connection>,
    faults: Arc<ActiveFaults>,
    pools: BTreeMap<SocketAddr, Pool>,
    /// Whether connection attempts succeed immediately.
    pub connects: bool,
}

/// The wall-clock time at which the driver starts, in nanoseconds since the Unix epoch.
const UNIX_START: u64 = 1_700_000_000_000_000_000;

impl Driver {
    pub fn new(snapshot: Snapshot, connection: Arc<Connection>, seed: u64) -> Driver {
        Driver {
            live: LiveConfig::new(snapshot, Nanos::ZERO),
            now: Nanos::ZERO,
            rng: crate::fixtures::rng(seed),
            requests: Vec::new(),
            connection,
            faults: Arc::default(),
            pools: BTreeMap::new(),
            connects: true,
        }
    }

    /// Starts a request and returns its index.
    pub fn begin(&mut self, head: RequestHead, ended: bool) -> usize {
        let mut effects = Vec::new();
        let mut context = Context {
            live: &self.live,
            now: self.now,
            unix_nanos: UNIX_START + self.now.0,
            rng: &mut self.rng,
            service_cluster: "own",
            faults: &self.faults,
        };
        let exchange = Exchange::begin(&self.connection, head, ended, &mut context, &mut effects);
        self.requests.push(Request {
            exchange,
            attempt: Attempt::None,
            host: None,
            tried: Vec::new(),
            replies: Vec::new(),
            forwarded: None,
            resets: 0,
            disconnected: false,
            attempts: Vec::new(),
            sent: Vec::new(),
            mirrored: Vec::new(),
            rate_limit_requests: Vec::new(),
        });
        let request = self.requests.len() - 1;
        self.perform(request, effects, None);
        request
    }

    /// Starts a GET request for `path` without a body.
    pub fn get(&mut self, path: &str) -> usize {
        self.begin(
            RequestHead::get("host", path).expect("test input should be valid"),
            true,
        )
    }

    /// Passes `event` to the state machine of the request with index `request`, and executes the resulting actions.
    pub fn on(&mut self, request: usize, event: Event<'_>) {
        let mut effects = Vec::new();
        let mut context = Context {
            live: &self.live,
            now: self.now,
            unix_nanos: UNIX_START + self.now.0,
            rng: &mut self.rng,
            service_cluster: "own",
            faults: &self.faults,
        };
        self.requests[request]
            .exchange
            .on(event, &mut context, &mut effects);
        self.perform(request, effects, None);
    }

    /// Delivers an upstream response head. `end` is true if the response has no body.
    pub fn respond(&mut self, request: usize, status: u16, headers: &[(&str, &str)], end: bool) {
        let mut map = Headers::new();
        for (name, value) in headers {
            map.append(
                http::HeaderName::from_bytes(name.as_bytes()).expect("test input should be valid"),
                value.parse().expect("test input should be valid"),
            );
        }

        let mut head = ResponseHead {
            status: StatusCode::from_u16(status).expect("test input should be valid"),
            headers: map,
        };
        let mut effects = Vec::new();
        let mut context = Context {
            live: &self.live,
            now: self.now,
            unix_nanos: UNIX_START + self.now.0,
            rng: &mut self.rng,
            service_cluster: "own",
            faults: &self.faults,
        };
        self.requests[request].exchange.on(
            Event::Head {
                head: &mut head,
                end,
            },
            &mut context,
            &mut effects,
        );
        self.perform(request, effects, Some(&head));
        if end && self.requests[request].forwarded.is_some() {
            self.release(request, true);
        }
    }

    /// Signals the end of the upstream response body for `request`, and returns its connection to the pool.
    pub fn end(&mut self, request: usize) {
        self.on(request, Event::ResponseEnd);
        self.release(request, true);
    }

    /// Fails the current attempt with a reset reason.
    pub fn reset_upstream(&mut self, request: usize, reason: ResetReason, detail: &str) {
        self.release(request, false);
        self.on(request, Event::UpstreamReset(reason, detail));
    }

    /// Disconnects the client.
    pub fn disconnect(&mut self, request: usize) {
        self.requests[request].disconnected = true;
        self.on(request, Event::DownstreamDisconnect);
    }

    /// Advances the simulated time by `duration`. Fires every request timer and runs every outlier detection sweep that
    /// becomes due.
    pub fn advance(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        loop {
            let next = self
                .requests
                .iter()
                .filter_map(|request| request.exchange.deadline())
                .chain(self.live.next_sweep())
                .min()
                .filter(|next| *next <= end);
            let Some(next) = next else { break };
            self.now = self.now.max(next);
            self.live.sweep(self.now, &mut self.rng);
            for request in 0..self.requests.len() {
                let due = self.requests[request]
                    .exchange
                    .deadline()
                    .is_some_and(|deadline| deadline <= self.now);
                if due {
                    self.on(request, Event::Time);
                }
            }
        }
        self.now = end;
    }

    /// Applies a new configuration.
    pub fn update(&mut self, snapshot: Snapshot) {
        self.live = self.live.update(snapshot, self.now);
    }

    /// Returns the requests whose attempt is assigned to a connection.
    pub fn active(&self) -> Vec<usize> {
        self.requests_where(|request| matches!(request.attempt, Attempt::Active(_)))
    }

    /// Returns the requests that have not finished.
    pub fn open(&self) -> Vec<usize> {
        self.requests_where(|request| !request.exchange.is_done())
    }

    fn requests_where(&self, keep: impl Fn(&Request) -> bool) -> Vec<usize> {
        (0..self.requests.len())
            .filter(|index| keep(&self.requests[*index]))
            .collect()
    }

    /// Returns the hosts to which connections are being opened.
    pub fn connecting(&self) -> Vec<SocketAddr> {
        self.pools
            .iter()
            .filter(|(_, pool)| !pool.connecting.is_empty())
            .map(|(host, _)| *host)
            .collect()
    }

    /// Completes one connection attempt to `host`, successfully or not.
    pub fn connected(&mut self, host: SocketAddr, success: bool) {
        let Some(pool) = self.pools.get_mut(&host) else {
            return;
        };
        let Some(slot) = pool.connecting.pop() else {
            return;
        };
        if success {
            pool.idle.push(slot);
            self.serve(host);
            return;
        }
        drop(slot);
        // As in Envoy's pools, a connection failure fails all pending requests.
        let waiting: Vec<usize> = pool.waiting.drain(..).collect();
        for request in waiting {
            self.requests[request].attempt = Attempt::None;
            self.on(
                request,
                Event::UpstreamReset(ResetReason::RemoteConnectionFailure, "refused"),
            );
        }
    }

    /// Assigns idle connections to pending requests.
    fn serve(&mut self, host: SocketAddr) {
        loop {
            let Some(pool) = self.pools.get_mut(&host) else {
                return;
            };
            if pool.idle.is_empty() {
                return;
            }
            let Some(request) = pool.waiting.pop_front() else {
                return;
            };
            self.requests[request].attempt = Attempt::None;
            self.attach(request, host);
        }
    }

    fn attach(&mut self, request: usize, host: SocketAddr) {
        let (cluster, upstream) = self.requests[request]
            .host
            .clone()
            .expect("the attempt should have a host");
        match attach(&cluster, &upstream, Priority::Default) {
            Some(lease) => self.take_connection(request, host, lease),
            None => self.on(request, Event::Overflow),
        }
    }

    fn take_connection(&mut self, request: usize, host: SocketAddr, lease: Lease) {
        let pool = self.pools.entry(host).or_default();
        let slot = pool
            .idle
            .pop()
            .expect("the pool should have an idle connection");
        pool.active += 1;
        self.requests[request].attempt = Attempt::Active(slot);
        let head = self.requests[request].exchange.attempt_head();
        self.requests[request].sent.push(head);
        self.on(request, Event::Attached(lease));
    }

    /// Ends the current upstream attempt of `request`. The attempt's connection returns to the pool if `keep` is true,
    /// and is closed otherwise.
    fn release(&mut self, request: usize, keep: bool) {
        let attempt = std::mem::replace(&mut self.requests[request].attempt, Attempt::None);
        let Some((cluster, host)) = self.requests[request].host.clone() else {
            return;
        };
        let pool = self.pools.entry(host.address).or_default();
        match attempt {
            Attempt::None => {}
            Attempt::Waiting(waiting) => {
                pool.waiting.retain(|other| *other != request);
                waiting.cancel(&cluster);
            }
            Attempt::Active(slot) => {
                pool.active -= 1;
                if keep && !host.is_removed() {
                    pool.idle.push(slot);
                } else {
                    drop(slot);
                    // The pending requests may need a new connection.
                    if let Some(slot) = connect(&cluster, &host, Priority::Default, pool.view()) {
                        pool.connecting.push(slot);
                    }
                }
                self.serve(host.address);
                self.settle(host.address);
            }
        }
    }

    fn settle(&mut self, host: SocketAddr) {
        while self.connects
            && self
                .pools
                .get(&host)
                .is_some_and(|pool| !pool.connecting.is_empty())
        {
            self.connected(host, true);
        }
    }

    fn perform(&mut self, request: usize, effects: Vec<Effect>, head: Option<&ResponseHead>) {
        for effect in effects {
            match effect {
                Effect::Attempt(attempt) => {
                    let host = attempt.host.address;
                    self.check_attempt(request, &attempt.cluster, &attempt.host);
                    let tracked = &mut self.requests[request];
                    assert!(
                        matches!(tracked.attempt, Attempt::None),
                        "at most one attempt may be in flight"
                    );
                    tracked.host = Some((attempt.cluster.clone(), attempt.host.clone()));
                    tracked.attempts.push(host);
                    tracked.tried.push(attempt.host.clone());
                    assert_eq!(tracked.attempts.len(), attempt.number as usize);
                    self.begin_attempt(request, &attempt);
                }
                Effect::Cancel => self.release(request, false),
                Effect::Reply(reply) => {
                    self.requests[request].replies.push(reply);
                }
                Effect::Forward => {
                    let head = head
                        .expect("Forward must only follow a response head")
                        .clone();
                    let tracked = &mut self.requests[request];
                    assert!(
                        tracked.forwarded.is_none(),
                        "a request must get at most one response"
                    );
                    tracked.forwarded = Some(head);
                }
                Effect::ResetDownstream => self.requests[request].resets += 1,
                Effect::Mirror(mirrored) => {
                    self.requests[request].mirrored.push(mirrored.head);
                }
                Effect::CallRateLimit(rate_limit_request) => {
                    self.requests[request]
                        .rate_limit_requests
                        .push(rate_limit_request);
                }
                Effect::Ejected(_) | Effect::AuthDecision(_) | Effect::CallAuthorizer(_) => {}
            }
        }
        self.check(request);
    }

    fn begin_attempt(&mut self, request: usize, attempt: &trireme_proxy_core::exchange::Attempt) {
        let host = attempt.host.address;
        let pool = self.pools.entry(host).or_default();
        match admit(
            &attempt.cluster,
            &attempt.host,
            attempt.priority,
            pool.view(),
        ) {
            Admission::Attach(lease) => self.take_connection(request, host, lease),
            Admission::Wait(waiting, slot) => {
                pool.connecting.extend(slot);
                pool.waiting.push_back(request);
                self.requests[request].attempt = Attempt::Waiting(waiting);
                self.settle(host);
            }
            Admission::Overflow => self.on(request, Event::Overflow),
        }
    }

    /// Delivers the response of the rate limit service.
    pub fn rate_limit(&mut self, request: usize, response: RateLimitVerdict) {
        self.on(request, Event::RateLimit(response));
    }

    /// Checks two properties of an attempt. A retry must go to a healthy host that the request has not tried yet, if
    /// there is such a host. No attempt may start on a host that was removed from the configuration.
    fn check_attempt(&self, request: usize, cluster: &ClusterState, host: &Arc<Host>) {
        let current = self
            .live
            .cluster(&cluster.config.name, self.now)
            .expect("the request's cluster should be in the configuration");
        let configured = current.endpoints().is_some_and(|endpoints| {
            endpoints.localities.iter().any(|slot| {
                let is_host = |endpoint: &trireme_proxy_core::config::Endpoint| {
                    endpoint.address.socket() == Some(host.address)
                };
                slot.endpoints.iter().any(is_host)
            })
        });
        assert!(configured, "an attempt started on a removed host");
        assert!(
            current.members.iter().all(|host| !host.is_healthy()) || {
                // Outside panic mode, only healthy hosts may be selected.
                let healthy = current
                    .members
                    .iter()
                    .filter(|host| host.is_healthy())
                    .count();
                host.is_healthy() || 2 * healthy < current.members.len()
            },
            "an attempt started on an unhealthy host outside panic mode"
        );

        let tracked = &self.requests[request];
        let avoids = tracked
            .exchange
            .matched_route()
            .and_then(|slot| slot.retry_policy())
            .is_some_and(|policy| policy.avoid_previous_hosts);
        let tried = |other: &Arc<Host>| {
            tracked
                .tried
                .iter()
                .any(|host| host.address == other.address)
        };
        if avoids && tried(host) {
            let untried = current
                .members
                .iter()
                .any(|other| other.is_healthy() && !tried(other));
            assert!(!untried, "a retry used a previously attempted host");
        }
    }

    fn check(&self, request: usize) {
        let tracked = &self.requests[request];
        let responses = tracked.replies.len() + usize::from(tracked.forwarded.is_some());
        assert!(responses <= 1, "a request must get at most one response");
        if tracked.exchange.is_done() {
            assert!(
                responses == 1 || tracked.disconnected,
                "a finished request must have a response"
            );
            assert!(tracked.resets == 0 || tracked.forwarded.is_some());
        }
        let policy = tracked
            .exchange
            .matched_route()
            .and_then(|slot| slot.retry_policy())
            .map_or(0, |policy| policy.num_retries as usize);
        assert!(
            tracked.attempts.len() <= policy + 1,
            "retries must stay within the policy"
        );
        self.check_limits();
    }

    /// Checks that no circuit breaker limit is exceeded. The connection limit may be exceeded by one connection per
    /// host, because a host's connection pool may always open its first connection.
    pub fn check_limits(&self) {
        for cluster in self.live.in_use() {
            let breaker = &cluster.breaker;
            let current = |resource| breaker.current(Priority::Default, resource);
            let max = |resource| breaker.max(Priority::Default, resource);
            for resource in [Resource::Requests, Resource::Pending] {
                assert!(current(resource) <= max(resource), "{resource:?}");
            }
            if breaker.threshold(Priority::Default).retry_budget.is_none() {
                assert!(
                    current(Resource::Retries) <= max(Resource::Retries),
                    "retries"
                );
            }
            let hosts = u32::try_from(self.pools.len()).expect("the count should fit in a u32");
            assert!(
                current(Resource::Connections) <= max(Resource::Connections).saturating_add(hosts),
                "connections"
            );
            for pool in self.pools.values() {
                let view = pool.view();
                assert!(
                    view.connections <= max(Resource::Connections).max(1),
                    "a pool exceeded the connection limit"
                );
            }
        }
    }

    /// Disconnects all clients and drops all connection pools. Then checks that every circuit breaker permit has been
    /// released.
    pub fn close(mut self) {
        for request in self.open() {
            self.disconnect(request);
        }
        let clusters: Vec<_> = self.live.in_use().cloned().collect();
        for request in &self.requests {
            assert!(request.exchange.is_done());
        }
        self.pools.clear();
        self.requests.clear();
        for cluster in clusters {
            for resource in [
                Resource::Connections,
                Resource::Pending,
                Resource::Requests,
                Resource::Retries,
            ] {
                assert_eq!(
                    cluster.breaker.current(Priority::Default, resource),
                    0,
                    "{resource:?} permits leaked"
                );
            }
            for host in cluster.members.iter() {
                assert_eq!((host.active(), host.connections()), (0, 0));
            }
        }
        assert_eq!(self.faults.count(), 0);
    }
}
