//! All levels of a server, and the requests in them.

use std::sync::Arc;

use crate::hand::flow_number;
use crate::level::{Level, LevelSpec, Response, Shares};
use crate::observed::{DURATION_BOUNDS, FlowReport, LevelReport, Refusal, WIDTH_BOUNDS};
use crate::rules::{Distinguisher, Request, Schema};

/// Level and schema for what no schema is for.
const LAST: usize = 0;
const CATCH_ALL: &str = "catch-all";

/// What is in force. Schemas whose level is not among the levels are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    pub levels: Vec<LevelSpec>,
    pub schemas: Vec<Schema>,
}

/// What a request was classified as, for its client: uids, since names might say more than he should know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    pub schema_uid: String,
    pub level_uid: String,
}

/// A request that has come and not gone. Each is given back once, by [`Fairness::leave`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(usize);

impl Ticket {
    /// Tickets that are out at the same time have different numbers, and these are small.
    pub fn number(self) -> usize {
        self.0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    Begins(Ticket),
    Waits(Ticket),
    Refused { retry_after_seconds: u32 },
}

#[derive(Clone, Debug)]
pub struct Arrived {
    pub turn: Turn,
    pub mark: Arc<Mark>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Free,
    Waiting,
    Running,
}

#[derive(Clone, Copy, Debug)]
struct Place {
    state: State,
    flow: usize,
    queue: usize,
    width: u64,
    is_watch: bool,
    /// When it came, or began.
    since_us: u64,
}

/// The requests of one schema.
#[derive(Debug)]
struct Flow {
    schema: Schema,
    level: usize,
    in_force: bool,
    mark: Arc<Mark>,
    report: FlowReport,
}

impl Flow {
    fn is_idle(&self) -> bool {
        self.report.waiting == 0 && self.report.executing == 0
    }
}

/// See the crate's page.
#[derive(Debug)]
pub struct Fairness {
    /// Of all levels together.
    seats: u64,
    levels: Vec<Level>,
    flows: Vec<Flow>,
    /// Those in force, as they are asked.
    order: Vec<usize>,
    places: Vec<Place>,
    free: Vec<usize>,
    now_us: u64,
}

impl Fairness {
    /// `seats` is the number of requests that the server works on at once, exempt ones aside. Until it is configured, all
    /// requests belong to one level.
    pub fn new(seats: u64) -> Fairness {
        let level = LevelSpec {
            name: CATCH_ALL.to_owned(),
            uid: String::new(),
            shares: Shares {
                nominal: 1,
                lendable_percent: 0,
                borrowing_percent: None,
            },
            response: Response::Reject,
        };
        let schema = Schema {
            name: CATCH_ALL.to_owned(),
            uid: String::new(),
            level: CATCH_ALL.to_owned(),
            precedence: i64::MAX,
            distinguisher: Distinguisher::None,
            rules: Vec::new(),
        };
        let mut fairness = Fairness {
            seats,
            levels: vec![Level::new(level)],
            flows: Vec::new(),
            order: Vec::new(),
            places: Vec::new(),
            free: Vec::new(),
            now_us: 0,
        };
        fairness.enact(schema, LAST);
        fairness.share_out();
        fairness
    }

    /// Puts another configuration into force. Requests under way or waiting stay where they are. Answers who begins.
    pub fn configure(&mut self, configuration: Configuration, now_us: u64) -> Vec<Ticket> {
        for level in &mut self.levels[LAST + 1..] {
            level.in_force = false;
        }
        for spec in configuration.levels {
            self.establish(spec);
        }
        for flow in &mut self.flows {
            flow.in_force = false;
        }
        self.order.clear();
        let mut schemas = configuration.schemas;
        schemas.sort_by(|one, other| {
            (one.precedence, &one.name).cmp(&(other.precedence, &other.name))
        });
        for schema in schemas {
            let mut levels = self.levels.iter();
            if let Some(level) = levels.position(|it| it.in_force && it.spec.name == schema.level) {
                let flow = self.enact(schema, level);
                self.order.push(flow);
            }
        }
        self.share_out();
        self.advance(now_us);
        self.begin_waiting()
    }

    fn establish(&mut self, spec: LevelSpec) {
        let mut levels = self.levels.iter();
        if let Some(index) = levels.position(|it| it.spec.name == spec.name) {
            self.levels[index].configure(spec);
            return;
        }
        // The place of one that is gone and has nothing left to do.
        let mut levels = self.levels.iter();
        match levels.position(|level| !level.in_force && level.is_idle()) {
            Some(index) => {
                self.levels[index] = Level::new(spec);
                // Its schemas are none of the new one's.
                let old = self.flows.iter_mut().filter(|flow| flow.level == index);
                old.for_each(|flow| flow.schema.name.clear());
            }
            None => self.levels.push(Level::new(spec)),
        }
    }

    fn enact(&mut self, schema: Schema, level: usize) -> usize {
        let mark = Arc::new(Mark {
            schema_uid: schema.uid.clone(),
            level_uid: self.levels[level].spec.uid.clone(),
        });
        let mut flows = self.flows.iter();
        let same = flows.position(|it| it.schema.name == schema.name && it.level == level);
        if let Some(index) = same {
            let flow = &mut self.flows[index];
            (flow.schema, flow.mark, flow.in_force) = (schema, mark, true);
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
            in_force: true,
            mark,
        };
        let flows = self.flows.iter().enumerate().skip(LAST + 1);
        let mut idle = flows.filter(|(_, flow)| !flow.in_force && flow.is_idle());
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

    fn share_out(&mut self) {
        let in_force = self.levels.iter().filter(|level| level.in_force);
        let shares = in_force.map(|level| level.spec.shares.nominal).sum();
        for level in &mut self.levels {
            level.share_out(self.seats, shares);
        }
    }

    /// Seats that levels may borrow; below zero while those that lent them want them back.
    fn unclaimed(&self) -> i64 {
        let levels = self.levels.iter();
        levels
            .map(|level| level.nominal as i64 - level.claimed() as i64)
            .sum()
    }

    /// Requests tell their times from several threads.
    fn advance(&mut self, now_us: u64) {
        self.now_us = self.now_us.max(now_us);
    }

    fn classify(&self, request: &Request<'_>) -> usize {
        let mut flows = self.order.iter().copied();
        flows
            .find(|flow| self.flows[*flow].schema.matches(request))
            .unwrap_or(LAST)
    }

    /// A request comes that takes `width` seats, or as many as its level allows. It waits until its ticket is among those
    /// that another call answers with.
    pub fn arrive(&mut self, request: &Request<'_>, width: u64, now_us: u64) -> Arrived {
        self.advance(now_us);
        let now_us = self.now_us;
        let index = self.classify(request);
        let unclaimed = self.unclaimed();
        let flow = &mut self.flows[index];
        let level = &mut self.levels[flow.level];
        let mark = flow.mark.clone();
        let number = match level.spec.response {
            Response::Queue { .. } => flow_number(&flow.schema.name, flow.schema.flow(request)),
            // There is one queue.
            Response::Exempt | Response::Reject => 0,
        };
        let width = width.clamp(1, level.width_max());
        flow.report.widths.note(&WIDTH_BOUNDS, width);
        let queue = level.choose(number, now_us);
        let begins = level.has_room(unclaimed);
        if !begins && level.is_full(queue) {
            let refusal = match level.spec.response {
                Response::Queue { .. } => Refusal::QueueFull,
                Response::Exempt | Response::Reject => Refusal::ConcurrencyLimit,
            };
            flow.report.refused[refusal as usize] += 1;
            let retry_after_seconds = level.refusals.note(now_us);
            let turn = Turn::Refused {
                retry_after_seconds,
            };
            return Arrived { turn, mark };
        }
        let place = Place {
            state: State::Waiting,
            flow: index,
            queue,
            width,
            is_watch: request.verb == "watch",
            since_us: now_us,
        };
        let number = match self.free.pop() {
            Some(number) => {
                self.places[number] = place;
                number
            }
            None => {
                self.places.push(place);
                self.places.len() - 1
            }
        };
        let turn = if begins {
            self.begin(number);
            Turn::Begins(Ticket(number))
        } else {
            flow.report.waiting += 1;
            flow.report.waiting_seats += width;
            level.wait(queue, number, width);
            Turn::Waits(Ticket(number))
        };
        Arrived { turn, mark }
    }

    /// Whether a request has begun.
    pub fn has_begun(&self, ticket: Ticket) -> bool {
        self.places[ticket.0].state == State::Running
    }

    /// A request that has waited long enough goes; answers after how many seconds it may come again, and who begins now.
    /// `None` where it has just begun itself.
    pub fn give_up(&mut self, ticket: Ticket, now_us: u64) -> Option<(u32, Vec<Ticket>)> {
        if self.has_begun(ticket) {
            return None;
        }
        let level = self.flows[self.places[ticket.0].flow].level;
        let begun = self.leave(ticket, now_us);
        let seconds = self.levels[level].refusals.note(self.now_us);
        Some((seconds, begun))
    }

    /// A request goes, whether it has begun or not. Answers who begins now.
    pub fn leave(&mut self, ticket: Ticket, now_us: u64) -> Vec<Ticket> {
        self.advance(now_us);
        let now_us = self.now_us;
        let place = self.places[ticket.0];
        let flow = &mut self.flows[place.flow];
        let level = &mut self.levels[flow.level];
        let passed = now_us - place.since_us;
        match place.state {
            State::Free => return Vec::new(),
            State::Waiting => {
                level.give_up(place.queue, ticket.0, place.width);
                flow.report.waiting -= 1;
                flow.report.waiting_seats -= place.width;
                flow.report.refused[Refusal::TimeOut as usize] += 1;
                flow.report.waited_in_vain.note(&DURATION_BOUNDS, passed);
            }
            State::Running => {
                level.end(place.queue, place.width, place.since_us, now_us);
                flow.report.executing -= 1;
                flow.report.executing_seats -= place.width;
                let executed = match place.is_watch {
                    true => &mut flow.report.watches_begun,
                    false => &mut flow.report.executed,
                };
                executed.note(&DURATION_BOUNDS, passed);
            }
        }
        self.places[ticket.0].state = State::Free;
        self.free.push(ticket.0);
        self.begin_waiting()
    }

    fn begin(&mut self, number: usize) {
        let place = &mut self.places[number];
        let flow = &mut self.flows[place.flow];
        let waited = self.now_us - place.since_us;
        (place.state, place.since_us) = (State::Running, self.now_us);
        flow.report.dispatched += 1;
        flow.report.executing += 1;
        flow.report.executing_seats += place.width;
        flow.report.waited.note(&DURATION_BOUNDS, waited);
        self.levels[flow.level].begin(place.queue, place.width, self.now_us);
    }

    /// Begins as many as there is room for: first in levels that have least of their own.
    fn begin_waiting(&mut self) -> Vec<Ticket> {
        let mut begun = Vec::new();
        while self.levels.iter().any(|level| level.waiting > 0) {
            let unclaimed = self.unclaimed();
            let levels = self.levels.iter_mut();
            let ready = levels.filter(|level| level.waiting > 0 && level.has_room(unclaimed));
            let Some(level) = ready.min_by_key(|level| level.load()) else {
                break;
            };
            let places = &self.places;
            let Some(number) = level.next(self.now_us, |number| places[number].width) else {
                break;
            };
            let place = self.places[number];
            let report = &mut self.flows[place.flow].report;
            report.waiting -= 1;
            report.waiting_seats -= place.width;
            self.begin(number);
            begun.push(Ticket(number));
        }
        begun
    }

    /// Of each schema and level that is in force, or has requests.
    pub fn flows(&self) -> impl Iterator<Item = &FlowReport> {
        let flows = self.flows.iter();
        flows
            .filter(|flow| flow.in_force || !flow.is_idle())
            .map(|flow| &flow.report)
    }

    /// Of each level in force.
    pub fn levels(&self) -> impl Iterator<Item = LevelReport> {
        let unclaimed = self.unclaimed().max(0) as u64;
        let levels = self.levels.iter().filter(|level| level.in_force);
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
