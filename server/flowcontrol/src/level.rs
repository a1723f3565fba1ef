//! A priority level: its seat limits and its fair queuing.

use std::collections::VecDeque;

use crate::shuffle_sharding::{MAX_HAND_SIZE, deal};

/// Maximum number of queues allocated per priority level. Shuffle sharding assigns each flow a small subset of the
/// queues, called its hand. With this many queues and a hand size of six, only about two in a million flows share a
/// hand. More queues would cost memory and time without improving isolation.
const MAX_QUEUES: usize = 4096;
/// Upper limit on the seats of one request, as in Kubernetes. A priority level may impose a lower limit.
const MAX_WIDTH: u64 = 10;
/// Minimum duration that fair queuing charges to a queue for one request, in microseconds. If fast requests were free,
/// a flow that sends many of them would always be served first.
const MIN_CHARGE_US: u64 = 50;
/// Maximum `Retry-After` value, in seconds.
const MAX_RETRY_AFTER_SECONDS: u32 = 32;

/// The settings of one priority level, taken from a PriorityLevelConfiguration object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LevelSpec {
    pub name: String,
    pub uid: String,
    pub shares: Shares,
    pub response: LimitResponse,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// The level's nominal concurrency shares, relative to the sum over all levels.
    pub nominal: u64,
    pub lendable_percent: u64,
    /// Borrowing limit as a percentage of the nominal seats, or `None` for no limit.
    pub borrowing_percent: Option<u64>,
}

/// How a level handles requests for which no seat is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitResponse {
    /// The priority level is exempt from concurrency limits, so its requests always execute immediately.
    Exempt,
    Reject,
    Queue {
        queues: usize,
        hand: usize,
        /// Maximum length of each queue.
        length: usize,
    },
}

#[derive(Debug, Default)]
struct Queue {
    /// Queued requests, as slot indexes in [`crate::Dispatcher`].
    waiting: VecDeque<usize>,
    waiting_seats: u64,
    /// Seats occupied by this queue's executing requests.
    seats: u64,
    /// The sum of `seats * start time` over this queue's executing requests. It is used to compute how many
    /// seat-microseconds those requests have used so far.
    weighted_start_us: u64,
    /// Seat-microseconds used by this queue's finished requests. When an idle queue becomes active again, this value is
    /// also raised so that the queue's usage is at least the priority level's `virtual_time`.
    finished_work: u64,
    /// The value of the priority level's dispatch counter when this queue was last served. Among otherwise equal
    /// queues, the least recently served queue goes first.
    last_dispatch: u64,
}

impl Queue {
    /// Returns the seat-microseconds that the queue has used so far.
    fn used(&self, now_us: u64) -> u64 {
        self.finished_work + self.seats * now_us - self.weighted_start_us
    }
}

#[derive(Debug)]
pub(crate) struct Level {
    pub spec: LevelSpec,
    pub active: bool,
    pub nominal: u64,
    /// The seats that are never lent to other levels.
    pub lower: u64,
    pub upper: u64,
    pub seats: u64,
    pub waiting: usize,
    pub running: usize,
    queues: Vec<Queue>,
    /// The level's virtual time: the usage of the most recently served queue. When an idle queue becomes active, its
    /// usage is raised to at least this value, so that an idle flow cannot save up credit for a burst.
    virtual_time: u64,
    dispatch_count: u64,
    pub retry_after: RetryAfter,
}

impl Level {
    pub fn new(spec: LevelSpec) -> Level {
        let mut level = Level {
            spec: spec.clone(),
            active: false,
            nominal: 0,
            lower: 0,
            upper: 0,
            seats: 0,
            waiting: 0,
            running: 0,
            queues: Vec::new(),
            virtual_time: 0,
            dispatch_count: 0,
            retry_after: RetryAfter::default(),
        };
        level.configure(spec);
        level
    }

    /// Applies a new spec. Queued requests stay in their queues, even if the new spec has fewer queues.
    pub fn configure(&mut self, spec: LevelSpec) {
        self.spec = spec;
        self.active = true;
        let deck = self.queue_count();
        let idle = |queue: &Queue| queue.waiting.is_empty() && queue.seats == 0;
        while self.queues.len() > deck && self.queues.last().is_some_and(idle) {
            self.queues.pop();
        }
        if self.queues.len() < deck {
            self.queues.resize_with(deck, Queue::default);
        }
    }

    pub fn is_idle(&self) -> bool {
        self.waiting == 0 && self.running == 0
    }

    fn queue_count(&self) -> usize {
        match self.spec.response {
            LimitResponse::Queue { queues, .. } => queues.clamp(1, MAX_QUEUES),
            LimitResponse::Exempt | LimitResponse::Reject => 1,
        }
    }

    /// Computes the level's seat limits, given the server's `total` seats and the sum of all levels' `shares`.
    pub fn allocate_seats(&mut self, total: u64, shares: u64) {
        if !self.active {
            // A removed level keeps one seat, so that its queued requests can drain.
            (self.nominal, self.lower, self.upper) = (0, 1, total.max(1));
            return;
        }
        let Shares {
            nominal,
            lendable_percent,
            borrowing_percent,
        } = self.spec.shares;
        let percent = |seats: u64, percent: u64| (seats * percent + 50) / 100;
        self.nominal = match shares {
            0 => 0,
            shares => (total * nominal).div_ceil(shares),
        };
        self.lower = self.nominal - percent(self.nominal, lendable_percent.min(100));
        let borrowed = borrowing_percent.map_or(total, |limit| percent(self.nominal, limit));
        self.upper = self.nominal + borrowed;
    }

    /// Returns the number of seats that this priority level occupies or reserves, and that other levels therefore
    /// cannot borrow.
    pub fn claimed(&self) -> u64 {
        if !self.active && self.is_idle() {
            return 0;
        }
        let seats = match self.spec.response {
            // Exempt requests do not need seats. However many are running, count at most the level's nominal seats as
            // unavailable to other levels.
            LimitResponse::Exempt => self.seats.min(self.nominal),
            LimitResponse::Reject | LimitResponse::Queue { .. } => self.seats,
        };
        seats.max(self.lower)
    }

    /// Returns true if a request can start. One free seat is enough, no matter how many seats the request needs.
    /// Otherwise, a request that needs many seats would either starve behind smaller requests, or block them while a
    /// seat is idle.
    pub fn has_free_seat(&self, unclaimed: i64) -> bool {
        match self.spec.response {
            LimitResponse::Exempt => true,
            LimitResponse::Reject | LimitResponse::Queue { .. } => {
                self.seats < self.lower || self.seats < self.upper && unclaimed > 0
            }
        }
    }

    /// Returns the fraction of this priority level's nominal seats that is occupied, as a fixed-point number. The level
    /// with the lowest value is served first, so levels that have borrowed seats are served last.
    pub fn load(&self) -> u64 {
        match self.nominal {
            0 => u64::MAX,
            nominal => (self.seats << 20) / nominal,
        }
    }

    /// Returns the maximum number of seats that one request may occupy. Shuffle sharding assigns each flow `hand`
    /// queues, and the limit lets the priority level run one maximum-size request from each of those queues at the same
    /// time. Kubernetes uses the same formula.
    pub fn max_width(&self) -> u64 {
        match self.spec.response {
            LimitResponse::Exempt | LimitResponse::Reject => MAX_WIDTH,
            LimitResponse::Queue { hand, .. } => {
                let part = (self.nominal * 15).div_ceil(100);
                let seats_per_queue = self.nominal / hand.max(1) as u64;
                part.min(seats_per_queue).clamp(1, MAX_WIDTH)
            }
        }
    }

    /// Chooses a queue from the flow's hand (the queues that shuffle sharding assigns to the flow). The queue with the
    /// fewest queued seats wins, and ties are broken by lowest usage.
    pub fn choose_queue(&mut self, flow: u64, now_us: u64) -> usize {
        let hand_size = match self.spec.response {
            LimitResponse::Queue { hand, .. } => hand,
            LimitResponse::Exempt | LimitResponse::Reject => 1,
        };
        let mut hand = [0; MAX_HAND_SIZE];
        let count = deal(flow, self.queue_count(), hand_size, &mut hand);
        let best = hand[..count].iter().copied().min_by_key(|index| {
            let queue = &self.queues[*index];
            (queue.waiting_seats, queue.used(now_us), queue.last_dispatch)
        });
        let best = best.unwrap_or(0);
        let queue = &mut self.queues[best];
        if queue.waiting.is_empty() {
            queue.finished_work += self.virtual_time.saturating_sub(queue.used(now_us));
        }
        best
    }

    pub fn is_full(&self, queue: usize) -> bool {
        match self.spec.response {
            LimitResponse::Queue { length, .. } => self.queues[queue].waiting.len() >= length,
            LimitResponse::Exempt | LimitResponse::Reject => true,
        }
    }

    pub fn enqueue(&mut self, queue: usize, slot: usize, width: u64) {
        let queue = &mut self.queues[queue];
        queue.waiting.push_back(slot);
        queue.waiting_seats += width;
        self.waiting += 1;
    }

    /// Removes a queued request that will not be executed.
    pub fn remove_queued(&mut self, queue: usize, slot: usize, width: u64) {
        let queue = &mut self.queues[queue];
        if let Some(index) = queue.waiting.iter().position(|other| *other == slot) {
            queue.waiting.remove(index);
            queue.waiting_seats -= width;
            self.waiting -= 1;
        }
    }

    /// Dequeues the next request, from the queue with the lowest usage.
    pub fn dequeue(&mut self, now_us: u64, width: impl Fn(usize) -> u64) -> Option<usize> {
        let waiting = self.queues.iter_mut();
        let waiting = waiting.filter(|queue| !queue.waiting.is_empty());
        let queue =
            waiting.min_by_key(|queue| (queue.used(now_us), queue.seats, queue.last_dispatch))?;
        let slot = queue.waiting.pop_front()?;
        queue.waiting_seats -= width(slot);
        self.waiting -= 1;
        Some(slot)
    }

    pub fn start_request(&mut self, queue: usize, width: u64, now_us: u64) {
        self.dispatch_count += 1;
        self.seats += width;
        self.running += 1;
        let queue = &mut self.queues[queue];
        self.virtual_time = self.virtual_time.max(queue.used(now_us));
        queue.last_dispatch = self.dispatch_count;
        queue.seats += width;
        queue.weighted_start_us += width * now_us;
    }

    pub fn finish_request(&mut self, queue: usize, width: u64, started_us: u64, now_us: u64) {
        self.seats -= width;
        self.running -= 1;
        let queue = &mut self.queues[queue];
        queue.seats -= width;
        queue.weighted_start_us -= width * started_us;
        queue.finished_work += width * (now_us - started_us).max(MIN_CHARGE_US);
    }
}

/// The adaptive `Retry-After` value for rejected requests. Like backoff in TCP congestion control, the value doubles
/// while many requests are rejected, and decreases gradually when few requests are rejected.
#[derive(Debug)]
pub(crate) struct RetryAfter {
    seconds: u32,
    since_us: u64,
    count: u32,
}

impl Default for RetryAfter {
    fn default() -> RetryAfter {
        RetryAfter {
            seconds: 1,
            since_us: 0,
            count: 0,
        }
    }
}

impl RetryAfter {
    /// Records a rejection and returns the `Retry-After` value in seconds.
    pub fn record_rejection(&mut self, now_us: u64) -> u32 {
        let elapsed = now_us - self.since_us;
        if elapsed >= u64::from(self.seconds) * 1_000_000 {
            // Ignore the rejection count if the interval in which it was collected ended long ago.
            let recent = elapsed < 2 * u64::from(self.seconds) * 1_000_000;
            let count = if recent { self.count } else { 0 };
            if count >= 3 * self.seconds {
                self.seconds = (self.seconds * 2).min(MAX_RETRY_AFTER_SECONDS);
            } else if count < self.seconds {
                self.seconds = (self.seconds - 1).max(1);
            }
            (self.since_us, self.count) = (now_us, 0);
        }
        self.count += 1;
        self.seconds
    }
}
