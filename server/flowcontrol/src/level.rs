//! One priority level: its seats, and the queues of its flows.

use std::collections::VecDeque;

use crate::shuffle_sharding::{MAX_HAND_SIZE, deal};

/// Queues of one level that are really kept. With hands of six, two of a million flows have the same hand then; more
/// would cost memory and time, and make no flow safer.
const MAX_QUEUES: usize = 4096;
/// Seats of one request at most, where the level says nothing else: Kubernetes' limit.
const MAX_WIDTH: u64 = 10;
/// A request counts for no less, in microseconds: were quick ones free, who sends enough of them would always be first.
const MIN_CHARGE_US: u64 = 50;
/// Longest that clients are asked to stay away, in seconds.
const MAX_RETRY_AFTER_SECONDS: u32 = 32;

/// A PriorityLevelConfiguration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LevelSpec {
    pub name: String,
    pub uid: String,
    pub shares: Shares,
    pub response: LimitResponse,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// Of the sum of all levels' shares.
    pub nominal: u64,
    pub lendable_percent: u64,
    /// `None`: as much as there is.
    pub borrowing_percent: Option<u64>,
}

/// What becomes of requests for which there is no seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitResponse {
    /// There always is one.
    Exempt,
    Reject,
    Queue {
        queues: usize,
        hand: usize,
        /// Of each queue.
        length: usize,
    },
}

#[derive(Debug, Default)]
struct Queue {
    /// Requests, as places of [`crate::Fairness`].
    waiting: VecDeque<usize>,
    waiting_seats: u64,
    /// Of those under way.
    seats: u64,
    /// The sum of their seats, each times its beginning.
    since: u64,
    /// Seats times microseconds of those that have gone, and what it was given when it came back from idleness.
    finished_work: u64,
    /// When it was last served, counted in requests of the level.
    served: u64,
}

impl Queue {
    /// What it has used until now: seats times microseconds.
    fn used(&self, now_us: u64) -> u64 {
        self.finished_work + self.seats * now_us - self.since
    }
}

#[derive(Debug)]
pub(crate) struct Level {
    pub spec: LevelSpec,
    pub active: bool,
    pub nominal: u64,
    /// Never lent.
    pub lower: u64,
    pub upper: u64,
    pub seats: u64,
    pub waiting: usize,
    pub running: usize,
    queues: Vec<Queue>,
    /// What the queue that was served last had used: who comes back has used no less, so that nobody saves up for a
    /// flood.
    virtual_time: u64,
    served: u64,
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
            served: 0,
            retry_after: RetryAfter::default(),
        };
        level.configure(spec);
        level
    }

    /// Requests that wait go on waiting where they are, also in queues that get no more.
    pub fn configure(&mut self, spec: LevelSpec) {
        self.spec = spec;
        self.active = true;
        let deck = self.deck();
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

    fn deck(&self) -> usize {
        match self.spec.response {
            LimitResponse::Queue { queues, .. } => queues.clamp(1, MAX_QUEUES),
            LimitResponse::Exempt | LimitResponse::Reject => 1,
        }
    }

    /// Its seats, where all levels together have `total` by `shares` shares.
    pub fn allocate_seats(&mut self, total: u64, shares: u64) {
        if !self.active {
            // What still waits here is let out, one by one.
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

    /// Seats that no other level can have now.
    pub fn claimed(&self) -> u64 {
        if !self.active && self.is_idle() {
            return 0;
        }
        let seats = match self.spec.response {
            // It needs none, and so takes none away from others.
            LimitResponse::Exempt => self.seats.min(self.nominal),
            LimitResponse::Reject | LimitResponse::Queue { .. } => self.seats,
        };
        seats.max(self.lower)
    }

    /// Whether a request can begin. It does so on one free seat, however many it takes: it would wait for ever behind
    /// narrow ones, or they behind an empty seat.
    pub fn has_free_seat(&self, unclaimed: i64) -> bool {
        match self.spec.response {
            LimitResponse::Exempt => true,
            LimitResponse::Reject | LimitResponse::Queue { .. } => {
                self.seats < self.lower || self.seats < self.upper && unclaimed > 0
            }
        }
    }

    /// How much of its own it has, for the order among levels: who has borrowed comes last.
    pub fn load(&self) -> u64 {
        match self.nominal {
            0 => u64::MAX,
            nominal => (self.seats << 20) / nominal,
        }
    }

    /// Seats of one request at most, so that a hand full of wide ones fits into the level: Kubernetes' formula.
    pub fn max_width(&self) -> u64 {
        match self.spec.response {
            LimitResponse::Exempt | LimitResponse::Reject => MAX_WIDTH,
            LimitResponse::Queue { hand, .. } => {
                let part = (self.nominal * 15).div_ceil(100);
                let of_hand = self.nominal / hand.max(1) as u64;
                part.min(of_hand).clamp(1, MAX_WIDTH)
            }
        }
    }

    /// The best queue of a flow's hand: where least waits, and of these the one that has used least.
    pub fn choose_queue(&mut self, flow: u64, now_us: u64) -> usize {
        let hand_size = match self.spec.response {
            LimitResponse::Queue { hand, .. } => hand,
            LimitResponse::Exempt | LimitResponse::Reject => 1,
        };
        let mut hand = [0; MAX_HAND_SIZE];
        let count = deal(flow, self.deck(), hand_size, &mut hand);
        let best = hand[..count].iter().copied().min_by_key(|index| {
            let queue = &self.queues[*index];
            (queue.waiting_seats, queue.used(now_us), queue.served)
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

    /// Takes one out that will not begin.
    pub fn remove_queued(&mut self, queue: usize, slot: usize, width: u64) {
        let queue = &mut self.queues[queue];
        if let Some(index) = queue.waiting.iter().position(|other| *other == slot) {
            queue.waiting.remove(index);
            queue.waiting_seats -= width;
            self.waiting -= 1;
        }
    }

    /// Takes out the one whose turn it is.
    pub fn dequeue(&mut self, now_us: u64, width: impl Fn(usize) -> u64) -> Option<usize> {
        let waiting = self.queues.iter_mut();
        let waiting = waiting.filter(|queue| !queue.waiting.is_empty());
        let queue = waiting.min_by_key(|queue| (queue.used(now_us), queue.seats, queue.served))?;
        let slot = queue.waiting.pop_front()?;
        queue.waiting_seats -= width(slot);
        self.waiting -= 1;
        Some(slot)
    }

    pub fn start_request(&mut self, queue: usize, width: u64, now_us: u64) {
        self.served += 1;
        self.seats += width;
        self.running += 1;
        let queue = &mut self.queues[queue];
        self.virtual_time = self.virtual_time.max(queue.used(now_us));
        queue.served = self.served;
        queue.seats += width;
        queue.since += width * now_us;
    }

    pub fn finish_request(&mut self, queue: usize, width: u64, started_us: u64, now_us: u64) {
        self.seats -= width;
        self.running -= 1;
        let queue = &mut self.queues[queue];
        queue.seats -= width;
        queue.since -= width * started_us;
        queue.finished_work += width * (now_us - started_us).max(MIN_CHARGE_US);
    }
}

/// How long refused clients are asked to stay away: twice as long as before while many are refused, and less again
/// when few are, as TCP does.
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
    /// Counts one; answers the seconds.
    pub fn record_rejection(&mut self, now_us: u64) -> u32 {
        let elapsed = now_us - self.since_us;
        if elapsed >= u64::from(self.seconds) * 1_000_000 {
            // Long ago is as good as none.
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
