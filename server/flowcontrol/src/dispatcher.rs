//! The API Priority and Fairness dispatcher: holds a server's priority levels and their queued and executing requests.

use std::sync::Arc;

use crate::level::{Level, LevelSpec, LimitResponse, Shares};
use crate::metrics::{DURATION_BOUNDS, FlowReport, LevelReport, RejectReason, WIDTH_BOUNDS};
use crate::rules::{Distinguisher, Request, Schema};
use crate::shuffle_sharding::flow_hash;

/// Index of the catch-all entry in both `Dispatcher::levels` and `Dispatcher::flows`. Requests that match no FlowSchema
/// use these entries.
const CATCH_ALL_INDEX: usize = 0;
const CATCH_ALL: &str = "catch-all";

/// The FlowSchemas and priority levels to apply. Schemas that reference a missing level are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    pub levels: Vec<LevelSpec>,
    pub schemas: Vec<Schema>,
}

/// A request's FlowSchema and priority level, as reported to the client. Both are identified by UID, because their
/// names could reveal information that the client is not authorized to read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Classification {
    pub schema_uid: String,
    pub level_uid: String,
}

/// A handle for a queued or executing request. Each ticket must be passed to [`Dispatcher::finish`] exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(usize);

impl Ticket {
    /// Returns the ticket's number. Numbers are small, and unique among outstanding tickets.
    pub fn number(self) -> usize {
        self.0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Execute(Ticket),
    Queued(Ticket),
    Rejected { retry_after_seconds: u32 },
}

#[derive(Clone, Debug)]
pub struct Arrival {
    pub admission: Admission,
    pub classification: Arc<Classification>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Free,
    Waiting,
    Running,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    state: State,
    flow: usize,
    queue: usize,
    width: u64,
    is_watch: bool,
    /// When the request arrived or, once it is executing, when it started.
    since_us: u64,
}

/// A FlowSchema, its priority level and the metrics of its requests.
#[derive(Debug)]
struct Flow {
    schema: Schema,
    level: usize,
    active: bool,
    classification: Arc<Classification>,
    report: FlowReport,
}

impl Flow {
    fn is_idle(&self) -> bool {
        self.report.waiting == 0 && self.report.executing == 0
    }
}

/// The API Priority and Fairness state of one server. See the crate documentation.
#[derive(Debug)]
pub struct Dispatcher {
    /// The server's concurrency limit: the total seats of all levels.
    seats: u64,
    levels: Vec<Level>,
    flows: Vec<Flow>,
    /// Indexes into `flows` of the currently configured FlowSchemas, in the order in which they are matched against a
    /// request.
    order: Vec<usize>,
    slots: Vec<Slot>,
    free: Vec<usize>,
    now_us: u64,
}

impl Dispatcher {
    /// Creates an API Priority and Fairness dispatcher. `seats` is the number of non-exempt requests that the server
    /// executes concurrently. Until `configure` is called, all requests belong to one catch-all priority level.
    pub fn new(seats: u64) -> Dispatcher {
        let level = LevelSpec {
            name: CATCH_ALL.to_owned(),
            uid: String::new(),
            shares: Shares {
                nominal: 1,
                lendable_percent: 0,
                borrowing_percent: None,
            },
            response: LimitResponse::Reject,
        };
        let schema = Schema {
            name: CATCH_ALL.to_owned(),
            uid: String::new(),
            level: CATCH_ALL.to_owned(),
            precedence: i64::MAX,
            distinguisher: Distinguisher::None,
            rules: Vec::new(),
        };

        let mut dispatcher = Dispatcher {
            seats,
            levels: vec![Level::new(level)],
            flows: Vec::new(),
            order: Vec::new(),
            slots: Vec::new(),
            free: Vec::new(),
            now_us: 0,
        };
        dispatcher.apply_schema(schema, CATCH_ALL_INDEX);
        dispatcher.allocate_seats();
        dispatcher
    }

    /// Applies a new configuration. Executing and queued requests stay in their current level and queue. Returns the
    /// requests that can now start.
    pub fn configure(&mut self, configuration: Configuration, now_us: u64) -> Vec<Ticket> {
        for level in &mut self.levels[CATCH_ALL_INDEX + 1..] {
            level.active = false;
        }
        for spec in configuration.levels {
            self.apply_level(spec);
        }
        for flow in &mut self.flows {
            flow.active = false;
        }
        self.order.clear();
        let mut schemas = configuration.schemas;
        schemas.sort_by(|one, other| {
            (one.precedence, &one.name).cmp(&(other.precedence, &other.name))
        });
        for schema in schemas {
            let mut levels = self.levels.iter();
            if let Some(level) = levels.position(|it| it.active && it.spec.name == schema.level) {
                let flow = self.apply_schema(schema, level);
                self.order.push(flow);
            }
        }
        self.allocate_seats();
        self.advance(now_us);
        self.dispatch_queued()
    }

    fn apply_level(&mut self, spec: LevelSpec) {
        let mut levels = self.levels.iter();
        if let Some(index) = levels.position(|it| it.spec.name == spec.name) {
            self.levels[index].configure(spec);
            return;
        }
        // Reuse the slot of a priority level that was removed and has no requests left.
        let mut levels = self.levels.iter();
        match levels.position(|level| !level.active && level.is_idle()) {
            Some(index) => {
                self.levels[index] = Level::new(spec);
                // The FlowSchema entries of the removed priority level still refer to this index. Clear their names, so
                // that they are not mistaken for entries of the new priority level.
                let old = self.flows.iter_mut().filter(|flow| flow.level == index);
                old.for_each(|flow| flow.schema.name.clear());
            }
            None => self.levels.push(Level::new(spec)),
        }
    }

    fn apply_schema(&mut self, schema: Schema, level: usize) -> usize {
        let classification = Arc::new(Classification {
            schema_uid: schema.uid.clone(),
            level_uid: self.levels[level].spec.uid.clone(),
        });
        let mut flows = self.flows.iter();
        let same = flows.position(|it| it.schema.name == schema.name && it.level == level);
        if let Some(index) = same {
            let flow = &mut self.flows[index];
            (flow.schema, flow.classification, flow.active) = (schema, classification, true);
            return index;
        }

        let flow = Flow {
            report: FlowReport {
                schema: schema.name.clone(),
                level: self.levels[level].spec.name.clone(),
                ..FlowReport::default()
            },
            schema,
            level,
            active: true,
            classification,
        };
        let flows = self.flows.iter().enumerate().skip(CATCH_ALL_INDEX + 1);
        let mut idle = flows.filter(|(_, flow)| !flow.active && flow.is_idle());
        let idle = idle.next().map(|(index, _)| index);
        match idle {
            Some(index) => {
                self.flows[index] = flow;
                index
            }
            None => {
                self.flows.push(flow);
                self.flows.len() - 1
            }
        }
    }

    fn allocate_seats(&mut self) {
        let active = self.levels.iter().filter(|level| level.active);
        let shares = active.map(|level| level.spec.shares.nominal).sum();
        for level in &mut self.levels {
            level.allocate_seats(self.seats, shares);
        }
    }

    /// Returns the number of seats available for borrowing. The number is negative while priority levels that lent out
    /// seats are reclaiming them.
    fn unclaimed(&self) -> i64 {
        let levels = self.levels.iter();
        levels
            .map(|level| level.nominal as i64 - level.claimed() as i64)
            .sum()
    }

    /// Advances the clock, but never moves it backwards. Timestamps come from several threads, so they may arrive out
    /// of order.
    fn advance(&mut self, now_us: u64) {
        self.now_us = self.now_us.max(now_us);
    }

    fn classify(&self, request: &Request<'_>) -> usize {
        let mut flows = self.order.iter().copied();
        flows
            .find(|flow| self.flows[*flow].schema.matches(request))
            .unwrap_or(CATCH_ALL_INDEX)
    }

    /// Decides whether a new request executes, is queued or is rejected. The request needs `width` seats (units of
    /// concurrency), capped at its priority level's per-request maximum. A queued request may start once a later
    /// dispatcher call, such as `finish`, returns its ticket.
    pub fn arrive(&mut self, request: &Request<'_>, width: u64, now_us: u64) -> Arrival {
        self.advance(now_us);
        let now_us = self.now_us;
        let index = self.classify(request);
        let unclaimed = self.unclaimed();
        let flow = &mut self.flows[index];
        let level = &mut self.levels[flow.level];
        let classification = flow.classification.clone();
        let number = match level.spec.response {
            LimitResponse::Queue { .. } => flow_hash(&flow.schema.name, flow.schema.flow(request)),
            // `Exempt` and `Reject` levels have only one queue.
            LimitResponse::Exempt | LimitResponse::Reject => 0,
        };
        let width = width.clamp(1, level.max_width());
        flow.report.widths.observe(&WIDTH_BOUNDS, width as f64);

        let queue = level.choose_queue(number, now_us);
        let can_start = level.has_free_seat(unclaimed);
        if !can_start && level.is_full(queue) {
            let reason = match level.spec.response {
                LimitResponse::Queue { .. } => RejectReason::QueueFull,
                LimitResponse::Exempt | LimitResponse::Reject => RejectReason::ConcurrencyLimit,
            };
            flow.report.rejected[reason as usize] += 1;
            let retry_after_seconds = level.retry_after.record_rejection(now_us);
            let admission = Admission::Rejected {
                retry_after_seconds,
            };
            return Arrival {
                admission,
                classification,
            };
        }

        let slot = Slot {
            state: State::Waiting,
            flow: index,
            queue,
            width,
            is_watch: request.verb == "watch",
            since_us: now_us,
        };
        let number = match self.free.pop() {
            Some(number) => {
                self.slots[number] = slot;
                number
            }
            None => {
                self.slots.push(slot);
                self.slots.len() - 1
            }
        };

        let admission = if can_start {
            self.dispatch(number);
            Admission::Execute(Ticket(number))
        } else {
            flow.report.waiting += 1;
            flow.report.waiting_seats += width;
            level.enqueue(queue, number, width);
            Admission::Queued(Ticket(number))
        };
        Arrival {
            admission,
            classification,
        }
    }

    /// Returns true if the request has started executing.
    pub fn is_executing(&self, ticket: Ticket) -> bool {
        self.slots[ticket.0].state == State::Running
    }

    /// Removes a request that timed out in its queue. Returns its `Retry-After` value in seconds and the other requests
    /// that can now start. Returns `None` if the request has already started executing.
    pub fn time_out(&mut self, ticket: Ticket, now_us: u64) -> Option<(u32, Vec<Ticket>)> {
        if self.is_executing(ticket) {
            return None;
        }
        let level = self.flows[self.slots[ticket.0].flow].level;
        let started = self.finish(ticket, now_us);
        let seconds = self.levels[level].retry_after.record_rejection(self.now_us);
        Some((seconds, started))
    }

    /// Removes a request, whether it is executing or queued. Returns the requests that can now start.
    pub fn finish(&mut self, ticket: Ticket, now_us: u64) -> Vec<Ticket> {
        self.advance(now_us);
        let now_us = self.now_us;
        let slot = self.slots[ticket.0];
        let flow = &mut self.flows[slot.flow];
        let level = &mut self.levels[flow.level];
        let elapsed = now_us - slot.since_us;
        match slot.state {
            State::Free => return Vec::new(),
            State::Waiting => {
                level.remove_queued(slot.queue, ticket.0, slot.width);
                flow.report.waiting -= 1;
                flow.report.waiting_seats -= slot.width;
                flow.report.rejected[RejectReason::TimeOut as usize] += 1;
                flow.report
                    .waited_rejected
                    .observe(&DURATION_BOUNDS, elapsed as f64);
            }
            State::Running => {
                level.finish_request(slot.queue, slot.width, slot.since_us, now_us);
                flow.report.executing -= 1;
                flow.report.executing_seats -= slot.width;
                let executed = match slot.is_watch {
                    true => &mut flow.report.watch_setup,
                    false => &mut flow.report.executed,
                };
                executed.observe(&DURATION_BOUNDS, elapsed as f64);
            }
        }

        self.slots[ticket.0].state = State::Free;
        self.free.push(ticket.0);
        self.dispatch_queued()
    }

    fn dispatch(&mut self, number: usize) {
        let slot = &mut self.slots[number];
        let flow = &mut self.flows[slot.flow];
        let waited = self.now_us - slot.since_us;
        (slot.state, slot.since_us) = (State::Running, self.now_us);
        flow.report.dispatched += 1;
        flow.report.executing += 1;
        flow.report.executing_seats += slot.width;
        flow.report.waited.observe(&DURATION_BOUNDS, waited as f64);
        self.levels[flow.level].start_request(slot.queue, slot.width, self.now_us);
    }

    /// Dispatches as many queued requests as there are seats for, starting with the levels that use the smallest
    /// fraction of their nominal seats.
    fn dispatch_queued(&mut self) -> Vec<Ticket> {
        let mut started = Vec::new();
        while self.levels.iter().any(|level| level.waiting > 0) {
            let unclaimed = self.unclaimed();
            let levels = self.levels.iter_mut();
            let ready = levels.filter(|level| level.waiting > 0 && level.has_free_seat(unclaimed));
            let Some(level) = ready.min_by_key(|level| level.load()) else {
                break;
            };
            let slots = &self.slots;
            let Some(number) = level.dequeue(self.now_us, |number| slots[number].width) else {
                break;
            };
            let slot = self.slots[number];
            let report = &mut self.flows[slot.flow].report;
            report.waiting -= 1;
            report.waiting_seats -= slot.width;
            self.dispatch(number);
            started.push(Ticket(number));
        }
        started
    }

    /// Returns the metrics of each schema and level pair that is active or still has requests.
    pub fn flows(&self) -> impl Iterator<Item = &FlowReport> {
        let flows = self.flows.iter();
        flows
            .filter(|flow| flow.active || !flow.is_idle())
            .map(|flow| &flow.report)
    }

    /// Returns the seat limits of each active level.
    pub fn levels(&self) -> impl Iterator<Item = LevelReport> {
        let unclaimed = self.unclaimed().max(0) as u64;
        let levels = self.levels.iter().filter(|level| level.active);
        levels.map(move |level| LevelReport {
            name: level.spec.name.clone(),
            nominal: level.nominal,
            lower: level.lower,
            upper: level.upper,
            current: (level.claimed() + unclaimed).min(level.upper),
        })
    }
}

#[cfg(test)]
mod tests;
