//! API Priority and Fairness (KEP-1040), configured by the FlowSchemas and PriorityLevelConfigurations on the local
//! replica. The `trireme-flowcontrol` crate makes the dispatch decisions; this module suspends and wakes the requests.

mod configuration;
mod metrics;
mod pacing;
mod work_estimator;

use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use trireme_flowcontrol::{Classification, Configuration, Dispatcher, Request, Target, Ticket};

use trireme_model::status::Status;
use trireme_state::{Event, Revision};
use trireme_sync::lock;

use crate::config::Limits;
use crate::request::identity::Identity;

use crate::storage::store::{Store, WatchCache, spawn_watch_cache};
use pacing::{Pacer, Pacing};
pub(crate) use work_estimator::WorkEstimator;

/// Storage key prefix of FlowSchemas and PriorityLevelConfigurations.
const PREFIX: &str = "/registry/flowcontrol.apiserver.k8s.io/";
/// A request is queued for at most the request timeout divided by this value, as in Kubernetes. The rest of the timeout
/// is left for executing the request.
const QUEUE_TIMEOUT_DIVISOR: u32 = 4;
const SCHEMA_HEADER: &str = "x-kubernetes-pf-flowschema-uid";
const LEVEL_HEADER: &str = "x-kubernetes-pf-prioritylevel-uid";

pub(crate) struct FlowControl {
    queues: Arc<WaitQueues>,
    pub work_estimator: Arc<WorkEstimator>,
    pacer: Arc<Pacer>,
    queue_timeout: Duration,
    _watcher: AbortOnDropHandle<()>,
}

/// The shared state of API Priority and Fairness: the dispatcher, which decides when requests execute, and the wakers
/// of the queued requests.
struct WaitQueues {
    started: Instant,
    state: Mutex<State>,
}

struct State {
    dispatcher: Dispatcher,
    /// The wakers of queued requests. The index is the number of the `Ticket` that the dispatcher issued for the
    /// request.
    wakers: Vec<Option<Waker>>,
}

impl State {
    /// Removes and returns the waker of the queued request that `ticket` identifies. A waker that stayed in `wakers`
    /// would keep the memory of the request's task allocated.
    fn take_waker(&mut self, ticket: Ticket) -> Option<Waker> {
        self.wakers.get_mut(ticket.number())?.take()
    }

    /// Takes the wakers of dispatched requests, to be woken after the lock is released.
    fn wakers(&mut self, dispatched: Vec<Ticket>) -> Vec<Waker> {
        let waiting = dispatched.into_iter();
        waiting
            .filter_map(|ticket| self.take_waker(ticket))
            .collect()
    }
}

impl WaitQueues {
    fn new(seats: usize) -> WaitQueues {
        let queues = WaitQueues {
            started: Instant::now(),
            state: Mutex::new(State {
                dispatcher: Dispatcher::new(seats as u64),
                wakers: Vec::new(),
            }),
        };
        // Use the default configuration until the store has been read.
        queues.configure(configuration::configuration(&[]));
        queues
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn configure(&self, configuration: Configuration) {
        let mut state = lock(&self.state);
        let dispatched = state.dispatcher.configure(configuration, self.now_us());
        let wakers = state.wakers(dispatched);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// A request's claim on API Priority and Fairness. It holds a place in a queue while the request waits, and seats while
/// the request executes. Dropping the permit at any time releases whichever it holds.
pub(crate) struct Permit {
    queues: Arc<WaitQueues>,
    ticket: Option<Ticket>,
}

impl Permit {
    /// Waits until the request is dispatched.
    async fn dispatched(&self) {
        std::future::poll_fn(|context| {
            let mut state = lock(&self.queues.state);
            let Some(ticket) = self.ticket else {
                return Poll::Ready(());
            };
            if state.dispatcher.is_executing(ticket) {
                return Poll::Ready(());
            }
            let number = ticket.number();
            if state.wakers.len() <= number {
                state.wakers.resize(number + 1, None);
            }
            state.wakers[number] = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Removes the request from its queue after the queue timeout has expired, and returns the `Retry-After` value in
    /// seconds as the error. Returns the permit instead if the request has been dispatched in the meantime.
    fn time_out(mut self) -> Result<Permit, u32> {
        let Some(ticket) = self.ticket else {
            return Ok(self);
        };
        let mut state = lock(&self.queues.state);
        let rejected = state.dispatcher.time_out(ticket, self.queues.now_us());
        let Some((seconds, dispatched)) = rejected else {
            // The request was dispatched just before the timeout.
            drop(state);
            return Ok(self);
        };
        let own_waker = state.take_waker(ticket);
        let wakers = state.wakers(dispatched);
        drop(state);
        drop(own_waker);
        self.ticket = None;
        wakers.into_iter().for_each(Waker::wake);
        Err(seconds)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else {
            return;
        };
        let mut state = lock(&self.queues.state);
        let dispatched = state.dispatcher.finish(ticket, self.queues.now_us());
        let own_waker = state.take_waker(ticket);
        let wakers = state.wakers(dispatched);
        drop(state);
        drop(own_waker);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// The result of submitting a request to API Priority and Fairness: the request's classification, and whether it was
/// dispatched, queued or rejected.
pub(crate) struct Arrival {
    pub classification: Arc<Classification>,
    permit: Result<Permit, u32>,
    is_queued: bool,
    pacing: Option<(Arc<Pacer>, Pacing)>,
    queue_timeout: Duration,
}

impl Arrival {
    /// Waits until the request may execute. Dropping the future removes the request from its queue.
    pub async fn permit(self) -> Result<Permit, Status> {
        let permit = match self.permit {
            Ok(permit) if self.is_queued => {
                let dispatched =
                    tokio::time::timeout(self.queue_timeout, permit.dispatched()).await;
                match dispatched {
                    Ok(()) => Ok(permit),
                    Err(_) => permit.time_out(),
                }
            }
            permit => permit,
        };
        if let (Ok(_), Some((pacer, pacing))) = (&permit, self.pacing) {
            pacer.wait(pacing).await;
        }
        // If flow control rejected the request, return 429 with the same message as kube-apiserver.
        permit.map_err(|seconds| {
            Status::too_many_requests("Too many requests, please try again later.", seconds)
        })
    }
}

impl FlowControl {
    /// Starts watching the flow control configuration on the local replica.
    pub fn start(store: Store, limits: &Limits) -> FlowControl {
        let queues = Arc::new(WaitQueues::new(limits.max_requests));
        FlowControl {
            pacer: Arc::new(Pacer::new()),
            _watcher: spawn_watch_cache(store, PREFIX.to_owned(), queues.clone()),
            queues,
            work_estimator: Arc::default(),
            queue_timeout: limits.request_timeout / QUEUE_TIMEOUT_DIVISOR,
        }
    }

    /// Classifies and enqueues a request that needs the given number of seats.
    pub fn enqueue(
        &self,
        identity: &Identity,
        verb: &str,
        target: Target<'_>,
        seats: u64,
    ) -> Arrival {
        let pacing = Pacing::of(identity, verb, &target);
        let request = Request {
            user: &identity.user,
            groups: &identity.groups,
            verb,
            target,
        };

        let now_us = self.queues.now_us();
        let arrived = lock(&self.queues.state)
            .dispatcher
            .arrive(&request, seats, now_us);
        let permit = |ticket| Permit {
            queues: self.queues.clone(),
            ticket: Some(ticket),
        };
        let (permit, is_queued) = match arrived.admission {
            trireme_flowcontrol::Admission::Execute(ticket) => (Ok(permit(ticket)), false),
            trireme_flowcontrol::Admission::Queued(ticket) => (Ok(permit(ticket)), true),
            trireme_flowcontrol::Admission::Rejected {
                retry_after_seconds,
            } => (Err(retry_after_seconds), false),
        };
        Arrival {
            classification: arrived.classification,
            permit,
            is_queued,
            pacing: pacing.map(|pacing| (self.pacer.clone(), pacing)),
            queue_timeout: self.queue_timeout,
        }
    }

    /// Renders the flow control metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        metrics::render(&lock(&self.queues.state).dispatcher)
    }
}

/// Adds the UIDs of the matched FlowSchema and priority level to the response headers.
pub(crate) fn add_classification_headers(headers: &mut HeaderMap, classification: &Classification) {
    for (name, uid) in [
        (SCHEMA_HEADER, &classification.schema_uid),
        (LEVEL_HEADER, &classification.level_uid),
    ] {
        if let Ok(value) = HeaderValue::from_str(uid)
            && !uid.is_empty()
        {
            headers.insert(name, value);
        }
    }
}

impl WatchCache for Arc<WaitQueues> {
    const DESCRIPTION: &'static str = "flow schemas and priority levels";

    fn reload(&mut self, store: &Store) -> Result<Revision, Status> {
        let (kvs, revision) = store.read_prefix(PREFIX)?;
        self.configure(configuration::configuration(&kvs));
        Ok(revision)
    }

    fn apply_events(
        &mut self,
        store: &Store,
        events: &[Arc<Event>],
        _: Revision,
    ) -> Result<(), Status> {
        // There are only about twenty FlowSchemas and PriorityLevelConfigurations, and they rarely change, so reload
        // all of them on any change.
        if !events.is_empty() {
            self.reload(store)?;
        }
        Ok(())
    }
}
