//! Whose request is next: priority and fairness, as the FlowSchemas and PriorityLevelConfigurations say that this server's
//! replica has. The crate `trireme-flowcontrol` decides, here requests wait.

mod configuration;
mod metrics;
mod work_estimator;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use trireme_flowcontrol::{Configuration, Fairness, Mark, Request, Target, Ticket};

use trireme_model::status::Status;
use trireme_state::{Event, Revision};

use crate::config::Limits;
use crate::request::identity::Identity;

use crate::storage::store::{Follower, Store, follow};
pub(crate) use work_estimator::Widths;

/// Both kinds are kept under it.
const PREFIX: &str = "/registry/flowcontrol.apiserver.k8s.io/";
/// A request waits for its turn for this part of the time that it may take, as in Kubernetes: the rest is for its work.
const PATIENCE_PART: u32 = 4;
const SCHEMA_HEADER: &str = "x-kubernetes-pf-flowschema-uid";
const LEVEL_HEADER: &str = "x-kubernetes-pf-prioritylevel-uid";

pub(crate) struct Turns {
    hall: Arc<Hall>,
    pub widths: Arc<Widths>,
    patience: Duration,
    _follower: AbortOnDropHandle<()>,
}

/// Where requests wait.
struct Hall {
    opened: Instant,
    state: Mutex<State>,
}

struct State {
    fairness: Fairness,
    /// By the numbers of tickets.
    wakers: Vec<Option<Waker>>,
}

impl State {
    /// What a request that has gone was waked by: it keeps its task's memory.
    fn forget(&mut self, ticket: Ticket) -> Option<Waker> {
        self.wakers.get_mut(ticket.number())?.take()
    }

    /// Those who are waked outside the lock.
    fn wakers(&mut self, begun: Vec<Ticket>) -> Vec<Waker> {
        let waiting = begun.into_iter();
        waiting.filter_map(|ticket| self.forget(ticket)).collect()
    }
}

impl Hall {
    fn new(seats: usize) -> Hall {
        let hall = Hall {
            opened: Instant::now(),
            state: Mutex::new(State {
                fairness: Fairness::new(seats as u64),
                wakers: Vec::new(),
            }),
        };
        // Until the store has been read.
        hall.configure(configuration::configuration(&[]));
        hall
    }

    /// Nothing that holds the lock can stop half way and leave the state wrong.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn configure(&self, configuration: Configuration) {
        let mut state = self.state();
        let begun = state.fairness.configure(configuration, self.now_us());
        let wakers = state.wakers(begun);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// A request's place, whether it waits or is worked on. It is free again when this is dropped, at whatever moment.
pub(crate) struct Turn {
    hall: Arc<Hall>,
    ticket: Option<Ticket>,
}

impl Turn {
    /// Returns when it is this one's turn.
    async fn begun(&self) {
        std::future::poll_fn(|context| {
            let mut state = self.hall.state();
            let Some(ticket) = self.ticket else {
                return Poll::Ready(());
            };
            if state.fairness.has_begun(ticket) {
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

    /// Has waited long enough. An error says after how many seconds the client may come again.
    fn give_up(mut self) -> Result<Turn, u32> {
        let Some(ticket) = self.ticket else {
            return Ok(self);
        };
        let mut state = self.hall.state();
        let refused = state.fairness.give_up(ticket, self.hall.now_us());
        let Some((seconds, begun)) = refused else {
            // It has begun at the last moment.
            drop(state);
            return Ok(self);
        };
        let (own, wakers) = (state.forget(ticket), state.wakers(begun));
        drop(state);
        drop(own);
        self.ticket = None;
        wakers.into_iter().for_each(Waker::wake);
        Err(seconds)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else {
            return;
        };
        let mut state = self.hall.state();
        let begun = state.fairness.leave(ticket, self.hall.now_us());
        let (own, wakers) = (state.forget(ticket), state.wakers(begun));
        drop(state);
        drop(own);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// What became of a request at the door.
pub(crate) struct Arrival {
    pub mark: Arc<Mark>,
    turn: Result<Turn, u32>,
    waits: bool,
    patience: Duration,
}

impl Arrival {
    /// Waits until the request may begin. Who does not await it gives its place back.
    pub async fn turn(self) -> Result<Turn, Status> {
        let turn = match self.turn {
            Ok(turn) if self.waits => {
                let begun = tokio::time::timeout(self.patience, turn.begun()).await;
                match begun {
                    Ok(()) => Ok(turn),
                    Err(_) => turn.give_up(),
                }
            }
            turn => turn,
        };
        // In Kubernetes' words.
        turn.map_err(|seconds| {
            Status::too_many_requests("Too many requests, please try again later.", seconds)
        })
    }
}

impl Turns {
    /// Starts following the objects of this replica.
    pub fn start(store: Store, limits: &Limits) -> Turns {
        let hall = Arc::new(Hall::new(limits.max_requests));
        Turns {
            _follower: follow(store, PREFIX.to_owned(), hall.clone()),
            hall,
            widths: Arc::default(),
            patience: limits.request_timeout / PATIENCE_PART,
        }
    }

    /// A request comes. `width` is the number of its seats.
    pub fn arrive(
        &self,
        identity: &Identity,
        verb: &str,
        target: Target<'_>,
        width: u64,
    ) -> Arrival {
        let request = Request {
            user: &identity.user,
            groups: &identity.groups,
            verb,
            target,
        };
        let now_us = self.hall.now_us();
        let arrived = self.hall.state().fairness.arrive(&request, width, now_us);
        let turn = |ticket| Turn {
            hall: self.hall.clone(),
            ticket: Some(ticket),
        };
        let (turn, waits) = match arrived.turn {
            trireme_flowcontrol::Turn::Begins(ticket) => (Ok(turn(ticket)), false),
            trireme_flowcontrol::Turn::Waits(ticket) => (Ok(turn(ticket)), true),
            trireme_flowcontrol::Turn::Refused {
                retry_after_seconds,
            } => (Err(retry_after_seconds), false),
        };
        Arrival {
            mark: arrived.mark,
            turn,
            waits,
            patience: self.patience,
        }
    }

    /// What there is to tell, in Prometheus' text form.
    pub fn render(&self) -> String {
        metrics::render(&self.hall.state().fairness)
    }
}

/// Tells the client how its request was classified, by uids.
pub(crate) fn tell(headers: &mut HeaderMap, mark: &Mark) {
    for (name, uid) in [
        (SCHEMA_HEADER, &mark.schema_uid),
        (LEVEL_HEADER, &mark.level_uid),
    ] {
        if let Ok(value) = HeaderValue::from_str(uid)
            && !uid.is_empty()
        {
            headers.insert(name, value);
        }
    }
}

impl Follower for Arc<Hall> {
    const WHAT: &'static str = "flow schemas and priority levels";

    fn read(&mut self, store: &Store) -> Result<Revision, String> {
        let (kvs, revision) = store.read_prefix(PREFIX).map_err(|status| status.message)?;
        self.configure(configuration::configuration(&kvs));
        Ok(revision)
    }

    fn take(&mut self, store: &Store, events: &[Arc<Event>], _: Revision) -> Result<(), String> {
        // There are some twenty, and they hardly ever change.
        if !events.is_empty() {
            self.read(store)?;
        }
        Ok(())
    }
}
