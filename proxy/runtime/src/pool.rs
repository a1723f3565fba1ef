//! The upstream connection pool for one host: idle connections, connections being established, and pending requests. It
//! behaves like Envoy's pool:
//!
//! - The most recently used idle connection is reused first.
//! - A request that finds no connection waits in a FIFO queue. A new connection is opened for the request if the
//!   circuit breaker allows it, or if the host has no connection at all.
//! - A connect failure fails all pending requests.
//!
//! Unlike Envoy's pool, this pool avoids stalled HTTP/2 connections, whose upstream has stopped replenishing the
//! connection's flow-control window.

mod dialer;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::future::Future as _;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::Instant;
use trireme_http_codec::{Deadline, h1, h2};
use trireme_proxy_core::config::{Http2Options, Priority};
use trireme_proxy_core::upstream::{
    self, Admission, ClusterState, ConnectionPermit, Host, Lease as Permit,
    PendingPermit as WaitingLimit, PoolView,
};

use crate::telemetry::stats::{ClusterStat, ClusterStats};

pub use self::dialer::Dialer;

/// Envoy's default idle timeout for upstream connections.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent streams on an HTTP/2 connection if the upstream advertises no lower limit. RFC 9113
/// recommends at least 100.
const MAX_STREAMS: u32 = 1024;

/// The reason that no connection could be acquired.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum PoolError {
    /// A circuit breaker rejected the request.
    #[error("overflow")]
    Overflow,
    /// Connecting failed.
    #[error("{0}")]
    Connect(String),
    /// The connect timeout expired.
    #[error("connection timeout")]
    Timeout,
}

/// A connection that is leased to one request.
pub enum Lease {
    /// An HTTP/1.1 connection that the request holds exclusively. The connection is returned to the pool when the
    /// response body completes.
    Http1(Box<h1::client::Connection>),
    /// One stream on a shared HTTP/2 connection.
    Http2(h2::Sender, StreamSlot),
}

/// Guard that counts one stream on an HTTP/2 connection.
pub struct StreamSlot(Rc<Usage>);

impl StreamSlot {
    fn new(usage: &Rc<Usage>) -> Self {
        usage.streams.set(usage.streams.get() + 1);
        usage.requests.set(usage.requests.get() + 1);
        Self(usage.clone())
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        self.0.streams.set(self.0.streams.get().saturating_sub(1));
        self.0.idle_since.set(Instant::now());
        if self.0.saturated.take() {
            // A request may be waiting for a free stream on this HTTP/2 connection. Wake the connection's task, which
            // gives the freed stream to a waiting request. By the time that task runs, the finished request has
            // released its circuit breaker permits.
            self.0.freed.set(true);
            if let Some(task) = self.0.task.get() {
                task.wake_by_ref();
            }
        }
    }
}

/// Whether the pool may assign a request to a stalled HTTP/2 connection. A connection is stalled if the upstream has
/// stopped replenishing its flow-control window. Such a connection can still carry requests without a body.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stalled {
    Avoid,
    /// Use stalled connections too, because the circuit breaker allows no new connection.
    Accept,
}

struct Multiplexed {
    sender: h2::Sender,
    usage: Rc<Usage>,
}

/// Usage of one HTTP/2 connection.
struct Usage {
    created: Instant,
    streams: Cell<u32>,
    requests: Cell<u64>,
    idle_since: Cell<Instant>,
    closed: Cell<bool>,
    /// True if a request found no free stream on this connection and may be waiting for a stream to end.
    saturated: Cell<bool>,
    /// True if a stream has ended since a request last found no usable stream on this connection (`saturated`), so that
    /// a waiting request may now be able to use the connection.
    freed: Cell<bool>,
    /// Wakes the task that drives the connection.
    task: OnceCell<Waker>,
}

struct Idle {
    connection: Box<h1::client::Connection>,
    since: Instant,
}

/// Guard for one upstream connection. It holds the connection's circuit breaker permit, and keeps the connection
/// counted in the active connection gauge until the guard is dropped.
struct ConnectionGuard {
    pool: Weak<HostPool>,
    stats: Arc<ClusterStats>,
    opened: bool,
    limits: Option<ConnectionPermit>,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.stats.remove(ClusterStat::ConnectionActive);
        self.stats.add(ClusterStat::ConnectionDestroy);
        if let Some(pool) = self.pool.upgrade() {
            if self.opened {
                pool.open.set(pool.open.get().saturating_sub(1));
            }
            // Release the permit first, so that a pending request can open a new connection.
            self.limits = None;
            pool.connect_for_pending();
        }
    }
}

struct PendingRequest {
    sender: oneshot::Sender<Result<(Lease, Permit), PoolError>>,
    limit: WaitingLimit,
}

/// The connection pool for one host.
pub struct HostPool {
    /// Settings for new connections. They are replaced when certificates are rotated.
    dialer: RefCell<Rc<Dialer>>,
    /// The upstream host.
    pub host: Arc<Host>,
    stats: Arc<ClusterStats>,
    /// The runtime state of this host's cluster. Configuration updates replace that state, so each request stores the
    /// version that it uses here.
    cluster: RefCell<Arc<ClusterState>>,
    priority: Priority,
    http2: Option<bool>,
    http2_options: Http2Options,
    idle_timeout: Option<Duration>,
    max_requests: Option<u64>,
    max_age: Option<Duration>,
    max_streams: u32,
    /// The concurrent stream limit that is assumed for a new HTTP/2 connection until the upstream's SETTINGS frame
    /// arrives. It is the limit that this host last advertised, but at least 1 and at most the configured maximum.
    expected_streams: Cell<u32>,
    this: Weak<HostPool>,
    idle: RefCell<Vec<Idle>>,
    multiplexed: RefCell<Vec<Multiplexed>>,
    pending: RefCell<VecDeque<PendingRequest>>,
    connecting: Cell<u32>,
    open: Cell<u32>,
    retired: Cell<bool>,
    watcher: RefCell<Option<Waker>>,
}

impl HostPool {
    /// Creates an empty pool. `http2` selects the HTTP version. With `None`, ALPN negotiates the version.
    #[must_use]
    pub fn new(
        cluster: Arc<ClusterState>,
        host: Arc<Host>,
        priority: Priority,
        dialer: Dialer,
        stats: Arc<ClusterStats>,
        http2: Option<bool>,
    ) -> Rc<Self> {
        let http = cluster.config.http;
        let max_streams = http
            .http2
            .max_concurrent_streams
            .map_or(MAX_STREAMS, |max| max.clamp(1, MAX_STREAMS));
        let pool = Rc::new_cyclic(|this| Self {
            dialer: RefCell::new(Rc::new(dialer)),
            host,
            stats,
            cluster: RefCell::new(cluster),
            priority,
            http2,
            http2_options: http.http2,
            idle_timeout: Some(http.idle_timeout.unwrap_or(IDLE_TIMEOUT))
                .filter(|time| !time.is_zero()),
            max_requests: http
                .max_requests_per_connection
                .filter(|max| *max > 0)
                .map(u64::from),
            max_age: http.max_connection_duration,
            max_streams,
            expected_streams: Cell::new(max_streams),
            this: this.clone(),
            idle: RefCell::new(Vec::new()),
            multiplexed: RefCell::new(Vec::new()),
            pending: RefCell::new(VecDeque::new()),
            connecting: Cell::new(0),
            open: Cell::new(0),
            retired: Cell::new(false),
            watcher: RefCell::new(None),
        });
        tokio::task::spawn_local(watch_idle(Rc::downgrade(&pool)));
        pool
    }

    /// Returns the runtime state of this host's cluster, in the version that the most recent request used.
    #[must_use]
    pub fn cluster(&self) -> Arc<ClusterState> {
        self.cluster.borrow().clone()
    }

    /// Returns the current settings for new connections.
    #[must_use]
    pub fn dialer(&self) -> Rc<Dialer> {
        self.dialer.borrow().clone()
    }

    /// Replaces the settings for new connections. Open connections are unaffected.
    pub fn set_dialer(&self, dialer: Dialer) {
        *self.dialer.borrow_mut() = Rc::new(dialer);
    }

    /// Returns true if a connection has reached `max_connection_duration`.
    fn is_expired(&self, created: Instant) -> bool {
        self.max_age.is_some_and(|max| created.elapsed() >= max)
    }

    /// Drains the pool after its host was removed or its cluster changed. Idle connections close immediately, and busy
    /// connections close when their requests finish.
    pub fn retire(&self) {
        self.retired.set(true);
        self.idle.borrow_mut().clear();
        self.multiplexed.borrow_mut().clear();
        if let Some(waker) = self.watcher.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Returns true if the pool has no connections and no pending requests.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.get() == 0 && self.connecting.get() == 0 && self.pending.borrow().is_empty()
    }

    /// Returns true if no request is using or waiting for one of the pool's connections.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let multiplexed = self.multiplexed.borrow();
        let unused = multiplexed
            .iter()
            .filter(|connection| connection.usage.streams.get() == 0);
        let unused = unused.count() + self.idle.borrow().len();
        unused == self.open.get() as usize && self.pending.borrow().is_empty()
    }

    /// Acquires a connection and a circuit breaker permit for one request.
    ///
    /// # Errors
    /// Fails if a circuit breaker rejects the request or connecting fails.
    pub async fn acquire(
        self: &Rc<Self>,
        cluster: &Arc<ClusterState>,
    ) -> Result<(Lease, Permit), PoolError> {
        if let Some(acquired) = self.acquire_ready(cluster) {
            return acquired;
        }
        let Admission::Wait(limit, connection) =
            upstream::admit(cluster, &self.host, self.priority, self.view())
        else {
            return Err(PoolError::Overflow);
        };

        let (sender, receiver) = oneshot::channel();
        self.pending
            .borrow_mut()
            .push_back(PendingRequest { sender, limit });
        let mut pending_guard = PendingGuard {
            pool: self,
            receiver,
        };
        match connection {
            Some(connection) => self.open_connection(connection),
            None => self.offer_any_streams(),
        }

        let acquired = (&mut pending_guard.receiver).await;
        drop(pending_guard);
        match acquired {
            Ok(acquired) => acquired,
            Err(_) => Err(PoolError::Connect("the connection pool was dropped".into())),
        }
    }

    /// Acquires a connection without waiting. Returns `None` if no connection is ready.
    pub fn acquire_ready(
        &self,
        cluster: &Arc<ClusterState>,
    ) -> Option<Result<(Lease, Permit), PoolError>> {
        if !Arc::ptr_eq(&self.cluster.borrow(), cluster) {
            *self.cluster.borrow_mut() = cluster.clone();
        }
        let lease = self.ready()?;
        Some(match upstream::attach(cluster, &self.host, self.priority) {
            Some(permit) => Ok((lease, permit)),
            None => {
                if let Lease::Http1(connection) = lease {
                    self.put_back(connection);
                }
                Err(PoolError::Overflow)
            }
        })
    }

    fn view(&self) -> PoolView {
        let connecting = self.connecting.get();
        // One HTTP/2 connection can serve many pending requests.
        let capacity = if self.http2 == Some(true) {
            connecting.saturating_mul(self.expected_streams.get())
        } else {
            connecting
        };
        PoolView {
            ready: false,
            connecting_capacity: capacity,
            pending: u32::try_from(self.pending.borrow().len()).unwrap_or(u32::MAX),
            connections: self.open.get() + connecting,
        }
    }

    /// Returns a lease on a connection that is ready for use.
    fn ready(&self) -> Option<Lease> {
        if self.http2 != Some(true) {
            loop {
                // Release the borrow before dropping a connection, because dropping a connection can re-enter the pool
                // to open a new connection.
                let Some(idle) = self.idle.borrow_mut().pop() else {
                    break;
                };
                if !self.is_expired(idle.connection.created) {
                    return Some(Lease::Http1(idle.connection));
                }
            }
        }
        if self.http2 != Some(false) {
            return self.stream(Stalled::Avoid);
        }
        None
    }

    fn stream(&self, stalled: Stalled) -> Option<Lease> {
        let mut shared = self.multiplexed.borrow_mut();
        // An expired connection is removed from the pool and closes after its last stream.
        shared.retain(|one| {
            one.sender.is_open() && !one.usage.closed.get() && !self.is_expired(one.usage.created)
        });
        let at = shared.iter().position(|one| {
            let limit = one.sender.max_streams();
            let limit = limit.map_or(self.expected_streams.get(), |limit| {
                limit.min(self.max_streams)
            });
            let has_capacity = one.usage.streams.get() < limit
                && (stalled == Stalled::Accept || !one.sender.is_stalled());
            if !has_capacity {
                one.usage.saturated.set(true);
            }
            has_capacity
        })?;
        let one = &shared[at];
        let lease = Lease::Http2(one.sender.clone(), StreamSlot::new(&one.usage));
        let requests = one.usage.requests.get();
        if self.max_requests.is_some_and(|max| requests >= max) {
            // The connection has reached its maximum number of requests. Remove it from the pool, so that it closes
            // after its last stream ends.
            self.stats.add(ClusterStat::ConnectionMaxRequests);
            shared.remove(at);
        }
        Some(lease)
    }

    fn open_connection(&self, limits: ConnectionPermit) {
        let Some(this) = self.this.upgrade() else {
            return;
        };
        self.connecting.set(self.connecting.get() + 1);
        self.stats.add(ClusterStat::ConnectionActive);
        let guard = ConnectionGuard {
            pool: self.this.clone(),
            stats: self.stats.clone(),
            opened: false,
            limits: Some(limits),
        };
        tokio::task::spawn_local(connect(this, guard));
    }

    /// Opens connections for pending requests, as far as the circuit breaker allows.
    fn connect_for_pending(&self) {
        while !self.pending.borrow().is_empty() {
            let cluster = self.cluster();
            let Some(limits) = upstream::connect(&cluster, &self.host, self.priority, self.view())
            else {
                return;
            };
            self.open_connection(limits);
        }
    }

    fn fail_pending(&self, error: &PoolError) {
        let waiting = std::mem::take(&mut *self.pending.borrow_mut());
        let cluster = self.cluster();
        for one in waiting {
            upstream::ClusterStats::inc(&cluster.stats.upstream_rq_pending_failure_eject);
            let _ = one.sender.send(Err(error.clone()));
        }
    }

    /// Gives a connection to the oldest pending request. If no request is pending, adds the connection to the idle
    /// list.
    fn put_back(&self, mut connection: Box<h1::client::Connection>) {
        if self
            .max_requests
            .is_some_and(|max| connection.requests >= max)
        {
            self.stats.add(ClusterStat::ConnectionMaxRequests);
            return;
        }

        if self.is_expired(connection.created) {
            return;
        }
        loop {
            let Some(next) = self.pending.borrow_mut().pop_front() else {
                break;
            };
            drop(next.limit);
            if next.sender.is_closed() {
                continue;
            }
            let Some(permit) = upstream::attach(&self.cluster(), &self.host, self.priority) else {
                let _ = next.sender.send(Err(PoolError::Overflow));
                continue;
            };
            match next.sender.send(Ok((Lease::Http1(connection), permit))) {
                Ok(()) => {
                    // As in Envoy, check whether the remaining pending requests may open a connection.
                    self.connect_for_pending();
                    return;
                }
                Err(Ok((Lease::Http1(returned), _))) => connection = returned,
                Err(_) => return,
            }
        }

        // A pool is retired when its host is removed or its cluster changes. A retired pool still serves its pending
        // requests but gets no new ones, so close the connection instead of keeping it idle.
        if self.retired.get() {
            return;
        }

        // Poll the idle connection with the waker of the pool's `watch_idle` task. That task is then woken if the
        // upstream closes the connection or sends unexpected data.
        let watcher = self.watcher.borrow();
        let waker = watcher.as_ref().unwrap_or(Waker::noop());
        if connection
            .poll_idle(&mut Context::from_waker(waker))
            .is_pending()
        {
            self.idle.borrow_mut().push(Idle {
                connection,
                since: Instant::now(),
            });
        }
    }

    /// Assigns free HTTP/2 streams to waiting requests. Connections whose flow-control window is stalled are used only
    /// if no new connection is being opened.
    fn offer_any_streams(&self) {
        self.offer_streams(Stalled::Avoid);
        if self.connecting.get() == 0 {
            self.offer_streams(Stalled::Accept);
        }
    }

    /// Gives streams to pending requests.
    fn offer_streams(&self, stalled: Stalled) {
        loop {
            if self.pending.borrow().is_empty() {
                return;
            }
            let Some(lease) = self.stream(stalled) else {
                return;
            };
            let Some(next) = self.pending.borrow_mut().pop_front() else {
                return;
            };
            drop(next.limit);
            let acquired = match upstream::attach(&self.cluster(), &self.host, self.priority) {
                Some(permit) => Ok((lease, permit)),
                None => Err(PoolError::Overflow),
            };
            let _ = next.sender.send(acquired);
        }
    }
}

impl h1::client::Recycler for HostPool {
    fn recycle(&self, connection: Box<h1::client::Connection>) {
        self.put_back(connection);
    }
}

/// Guard that removes a cancelled request from the queue and releases its pending-request permit.
struct PendingGuard<'a> {
    pool: &'a HostPool,
    receiver: oneshot::Receiver<Result<(Lease, Permit), PoolError>>,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.receiver.close();
        // A connection was delivered after the request was cancelled, so return it to the pool.
        if let Ok(Ok((Lease::Http1(connection), _))) = self.receiver.try_recv() {
            self.pool.put_back(connection);
        }
        let mut waiting = self.pool.pending.borrow_mut();
        let mut at = 0;
        while at < waiting.len() {
            if waiting[at].sender.is_closed() {
                if let Some(removed) = waiting.remove(at) {
                    removed.limit.cancel(&self.pool.cluster());
                }
            } else {
                at += 1;
            }
        }
    }
}

async fn connect(pool: Rc<HostPool>, mut guard: ConnectionGuard) {
    let dialer = pool.dialer();
    let dialed = dialer.dial().await;
    pool.connecting.set(pool.connecting.get().saturating_sub(1));
    let (stream, negotiated) = match dialed {
        Ok(connected) => connected,
        Err(error) => {
            let stats = &pool.cluster().stats;
            upstream::ClusterStats::inc(&stats.upstream_cx_connect_fail);
            if error == PoolError::Timeout {
                upstream::ClusterStats::inc(&stats.upstream_cx_connect_timeout);
            }
            // Fail the waiting requests before dropping `guard`. Dropping it releases the connection's circuit breaker
            // permit, which would start another connection attempt for any request that is still waiting.
            pool.fail_pending(&error);
            drop(guard);
            return;
        }
    };
    pool.open.set(pool.open.get() + 1);
    guard.opened = true;
    if !pool.http2.or(negotiated).unwrap_or(false) {
        pool.stats.add(ClusterStat::ConnectionHttp1Total);
        pool.put_back(Box::new(h1::client::Connection::new(
            stream,
            Some(Box::new(guard)),
        )));
        return;
    }

    pool.stats.add(ClusterStat::ConnectionHttp2Total);
    let (sender, connection) = h2::connect(stream, &pool.http2_options);
    let usage = Rc::new(Usage {
        created: Instant::now(),
        streams: Cell::new(0),
        requests: Cell::new(0),
        idle_since: Cell::new(Instant::now()),
        closed: Cell::new(false),
        saturated: Cell::new(false),
        freed: Cell::new(false),
        task: OnceCell::new(),
    });
    pool.multiplexed.borrow_mut().push(Multiplexed {
        sender,
        usage: usage.clone(),
    });
    pool.offer_streams(Stalled::Avoid);

    // Open more connections for the requests that are still pending. These requests must not wait for a free stream on
    // this connection, because the streams in use may stall.
    pool.connect_for_pending();
    let weak = Rc::downgrade(&pool);
    let idle_timeout = pool.idle_timeout;
    drop(pool);
    drive(connection, usage, &weak, idle_timeout).await;
    if let Some(pool) = weak.upgrade() {
        pool.multiplexed
            .borrow_mut()
            .retain(|one| !one.usage.closed.get());
    }
    drop(guard);
}

/// Drives an HTTP/2 connection until it ends or has been idle for too long. Streams that become available are given to
/// the pending requests in `pool`.
async fn drive(
    mut connection: h2::Driver,
    usage: Rc<Usage>,
    pool: &Weak<HostPool>,
    idle_timeout: Option<Duration>,
) {
    let mut deadline = Deadline::new();
    let mut advertised = None;
    std::future::poll_fn(|context| {
        if Pin::new(&mut connection).poll(context).is_ready() {
            return Poll::Ready(());
        }
        usage.task.get_or_init(|| context.waker().clone());
        let limit = connection.max_streams();
        let changed = std::mem::replace(&mut advertised, limit) != limit;
        if (usage.freed.take() || changed)
            && let Some(pool) = pool.upgrade()
        {
            if let Some(limit) = limit {
                pool.expected_streams.set(limit.clamp(1, pool.max_streams));
            }
            if changed {
                pool.offer_streams(Stalled::Avoid);
                pool.connect_for_pending();
            }
            pool.offer_any_streams();
        }
        loop {
            deadline.set(idle_timeout.map(|timeout| {
                let since = if usage.streams.get() > 0 {
                    Instant::now()
                } else {
                    usage.idle_since.get()
                };
                since + timeout
            }));
            match deadline.poll(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(()) if usage.streams.get() == 0 => return Poll::Ready(()),
                Poll::Ready(()) => {}
            }
        }
    })
    .await;
    usage.closed.set(true);
}

/// Monitors a pool's idle connections and drops those that the upstream has closed or that have timed out.
async fn watch_idle(pool: Weak<HostPool>) {
    let mut deadline = Deadline::new();
    std::future::poll_fn(move |context| {
        let Some(pool) = pool.upgrade().filter(|pool| !pool.retired.get()) else {
            return Poll::Ready(());
        };
        *pool.watcher.borrow_mut() = Some(context.waker().clone());
        loop {
            let mut removed = Vec::new();
            {
                let mut idle = pool.idle.borrow_mut();
                let now = Instant::now();
                let mut at = 0;
                while at < idle.len() {
                    let timed_out = pool
                        .idle_timeout
                        .is_some_and(|timeout| now >= idle[at].since + timeout);
                    if timed_out {
                        pool.stats.add(ClusterStat::ConnectionIdleTimeout);
                    }
                    let old = pool.is_expired(idle[at].connection.created);
                    if timed_out || old || idle[at].connection.poll_idle(context).is_ready() {
                        removed.push(idle.remove(at));
                    } else {
                        at += 1;
                    }
                }
                let oldest = idle.iter().map(|one| one.since).min();
                let earliest_created = idle.iter().map(|one| one.connection.created).min();
                let max_age_deadline =
                    earliest_created.and_then(|created| Some(created + pool.max_age?));
                deadline.set(
                    oldest
                        .and_then(|since| pool.idle_timeout.map(|timeout| since + timeout))
                        .map_or(max_age_deadline, |timed_out| {
                            Some(max_age_deadline.map_or(timed_out, |max_age_deadline| {
                                timed_out.min(max_age_deadline)
                            }))
                        })
                        .or_else(|| {
                            // No connection is idle. Check again after one idle timeout.
                            pool.idle_timeout.map(|timeout| now + timeout)
                        }),
                );
            }
            // Release the borrow before dropping connections, because dropping a connection can re-enter the pool to
            // open a new connection.
            drop(removed);
            if deadline.poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    })
    .await;
}
