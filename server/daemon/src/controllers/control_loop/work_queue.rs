//! Decides when each work item is reconciled.
//!
//! An item is not reconciled again until its last plan has finished and the view includes that plan's writes. A stale
//! view therefore cannot cause a controller to create an object twice.
//!
//! While many items are writing, a change waits for [`BATCH_DELAY`] or [`SHORT_BATCH_DELAY`] before it is reconciled. Ten pods
//! that become ready then cause one update of each status and EndpointSlice instead of ten. A quiet cluster has no such delay.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use trireme_backoff::exponential;
use trireme_controllers::Controller;
use trireme_metrics::Labels;
use trireme_state::Revision;

use super::fair_queue::{FairQueue, Stage, WorkItem};
use super::metrics::{QUEUE_ADDS, QUEUE_DEPTH, QUEUE_DURATION};

/// Maximum number of plans that one controller executes concurrently. Each plan sends several writes at a time, so this
/// fills a batch of Raft entries. A controller whose writes hang does not hold up the others.
const MAX_PLANS_PER_CONTROLLER: usize = 16;
/// Bounds of the exponential backoff of an item whose writes failed.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Most replicas of a workload become ready within this time of each other.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// The delay of a latency-sensitive controller. An endpoint must reach all nodes within 2 s, including the network feed's
/// interval.
const SHORT_BATCH_DELAY: Duration = Duration::from_millis(250);
/// Long timers are rounded up to a common tick. The timers of thousands of nodes then wake the loop a few times per
/// second, and fire in the order of their keys.
const MIN_ALIGNED_DELAY: Duration = Duration::from_secs(5);
const TIMER_TICK: Duration = Duration::from_millis(100);
/// Changes are batched once this many different items have written within `LOAD_WINDOW`. One rollout has about five.
const BUSY_ITEMS: usize = 100;
const LOAD_WINDOW: Duration = Duration::from_secs(3);
/// An item is in progress for one to two of these periods after a write. That covers the wait for a pod to become ready.
const PROGRESS_PERIOD: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    MayBatch,
    Immediate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Batched {
        until: Instant,
    },
    Ready {
        since: Instant,
    },
    /// The item's plan is running, or the view does not include its writes yet. `requeue` applies afterwards.
    Writing {
        requeue: Option<Urgency>,
    },
}

pub struct WorkQueue {
    /// The metric labels of each controller.
    labels: Vec<Labels>,
    /// The indexes of the latency-sensitive controllers.
    latency_sensitive: BTreeSet<usize>,
    now: Instant,
    created_at: Instant,
    states: HashMap<WorkItem, State>,
    ready: FairQueue,
    batched: BTreeSet<(Instant, WorkItem)>,
    /// The number of running plans of each controller.
    running: BTreeMap<usize, usize>,
    /// The items whose last writes the view does not include, by the revision of those writes.
    unobserved: BTreeSet<(Revision, WorkItem)>,
    timers: BTreeSet<(Instant, WorkItem)>,
    /// The time of each item's entry in `timers`.
    due: HashMap<WorkItem, Instant>,
    /// The number of consecutive failures of each item.
    failures: HashMap<WorkItem, u32>,
    /// The items that have written since `window_start`.
    recent_writers: HashSet<WorkItem>,
    window_start: Instant,
    busy_until: Instant,
    /// The items that have written in the current `PROGRESS_PERIOD` and in the previous one.
    in_progress: [HashSet<WorkItem>; 2],
    period_start: Instant,
}

impl WorkQueue {
    pub fn new(now: Instant) -> WorkQueue {
        WorkQueue {
            now,
            created_at: now,
            labels: Vec::new(),
            latency_sensitive: BTreeSet::new(),
            states: HashMap::new(),
            ready: FairQueue::default(),
            batched: BTreeSet::new(),
            running: BTreeMap::new(),
            unobserved: BTreeSet::new(),
            timers: BTreeSet::new(),
            due: HashMap::new(),
            failures: HashMap::new(),
            recent_writers: HashSet::new(),
            window_start: now,
            busy_until: now,
            in_progress: Default::default(),
            period_start: now,
        }
    }

    /// Enables metrics, and the short delay of the latency-sensitive controllers.
    pub fn with_controllers(mut self, controllers: &[Box<dyn Controller>]) -> WorkQueue {
        for (index, controller) in controllers.iter().enumerate() {
            let name = controller.name().trim_end_matches("-controller");
            self.labels.push(Labels::of("name", name));
            if controller.is_latency_sensitive() {
                self.latency_sensitive.insert(index);
            }
        }
        self
    }

    pub fn set_now(&mut self, now: Instant) {
        self.now = now;
        if now >= self.period_start + PROGRESS_PERIOD {
            self.in_progress = [HashSet::new(), std::mem::take(&mut self.in_progress[0])];
            self.period_start = now;
        }
    }

    pub fn is_busy(&self) -> bool {
        self.now < self.busy_until
    }

    pub fn has_failed(&self, item: &WorkItem) -> bool {
        self.failures.contains_key(item)
    }

    pub fn running_plans(&self, controller: usize) -> usize {
        self.running.get(&controller).copied().unwrap_or(0)
    }

    pub fn add(&mut self, item: WorkItem, urgency: Urgency) {
        match self.states.get_mut(&item) {
            Some(State::Writing { requeue }) => return *requeue = (*requeue).max(Some(urgency)),
            Some(State::Ready { .. }) => return,
            Some(State::Batched { .. }) if urgency == Urgency::MayBatch => return,
            Some(State::Batched { .. }) | None => {}
        }
        // An item in backoff waits for its timer, so a write that keeps failing costs one request per interval.
        if self.failures.contains_key(&item) && self.due.contains_key(&item) {
            self.states.remove(&item);
        } else if urgency == Urgency::MayBatch && self.is_busy() {
            let until = match self.latency_sensitive.contains(&item.0) {
                true => self.now + SHORT_BATCH_DELAY,
                false => self.now + BATCH_DELAY,
            };
            self.states.insert(item.clone(), State::Batched { until });
            self.batched.insert((until, item));
        } else {
            self.states
                .insert(item.clone(), State::Ready { since: self.now });
            if let Some(labels) = self.labels.get(item.0) {
                QUEUE_ADDS.add(labels, 1);
                QUEUE_DEPTH.add(labels, 1);
            }
            let stage = match self.in_progress.iter().any(|items| items.contains(&item)) {
                true => Stage::InProgress,
                false => Stage::New,
            };
            self.ready.push(item, stage);
        }
    }

    /// Adds the item after a delay, unless it already has an earlier timer.
    pub fn add_after(&mut self, item: WorkItem, delay: Duration) {
        let mut due = self.now + delay;
        if delay >= MIN_ALIGNED_DELAY {
            let ticks = (due - self.created_at)
                .as_nanos()
                .div_ceil(TIMER_TICK.as_nanos());
            due = self.created_at + Duration::from_nanos_u128(ticks * TIMER_TICK.as_nanos());
        }
        if let Some(known) = self.due.get(&item) {
            if *known <= due {
                return;
            }
            self.timers.remove(&(*known, item.clone()));
        }
        self.due.insert(item.clone(), due);
        self.timers.insert((due, item));
    }

    /// Removes the item's timer, if it has one.
    pub fn cancel_timer(&mut self, item: &WorkItem) {
        if let Some((item, due)) = self.due.remove_entry(item) {
            self.timers.remove(&(due, item));
        }
    }

    /// Returns the next time at which [`release`](Self::release) has work even if the view does not change.
    pub fn next_due(&self) -> Option<Instant> {
        let firsts = [self.timers.first(), self.batched.first()];
        firsts.into_iter().flatten().map(|(due, _)| *due).min()
    }

    /// Releases the items that are due, and those whose writes the view now includes.
    pub fn release(&mut self, view_revision: Revision) {
        while let Some((_, item)) = pop_up_to(&mut self.unobserved, view_revision) {
            if let Some(State::Writing {
                requeue: Some(urgency),
            }) = self.states.remove(&item)
            {
                self.add(item, urgency);
            }
        }

        while let Some((_, item)) = pop_up_to(&mut self.timers, self.now) {
            self.due.remove(&item);
            self.add(item, Urgency::Immediate);
        }

        while let Some((until, item)) = pop_up_to(&mut self.batched, self.now) {
            if self.states.get(&item) == Some(&State::Batched { until }) {
                self.add(item, Urgency::Immediate);
            }
        }
    }

    /// Returns the next item to reconcile. Call [`settled`](Self::settled) or [`started`](Self::started) for it next.
    pub fn pop(&mut self, may_run: impl Fn(usize) -> bool) -> Option<WorkItem> {
        let has_slot = |controller| self.running.get(&controller) < Some(&MAX_PLANS_PER_CONTROLLER);
        let item = self
            .ready
            .pop(|controller| has_slot(controller) && may_run(controller))?;
        if let Some(State::Ready { since }) = self.states.remove(&item)
            && let Some(labels) = self.labels.get(item.0)
        {
            QUEUE_DEPTH.add(labels, -1);
            QUEUE_DURATION.observe(labels, since.elapsed().as_secs_f64());
        }
        Some(item)
    }

    /// Records that the item needs no writes.
    pub fn settled(&mut self, item: &WorkItem) {
        self.failures.remove(item);
    }

    pub fn started(&mut self, item: &WorkItem) {
        self.states
            .insert(item.clone(), State::Writing { requeue: None });
        *self.running.entry(item.0).or_default() += 1;
    }

    /// Records the end of a plan. `written` is the revision of its last successful write, even if other writes failed.
    pub fn finished(&mut self, item: WorkItem, written: Option<Revision>, backs_off: bool) {
        *self.running.entry(item.0).or_insert(1) -= 1;
        if backs_off {
            let failures = self.failures.entry(item.clone()).or_default();
            let delay = exponential(INITIAL_BACKOFF, MAX_BACKOFF, *failures);
            *failures = failures.saturating_add(1);
            self.add_after(item.clone(), delay);
        } else {
            self.failures.remove(&item);
        }
        if written.is_some() {
            self.record_load(&item);
            self.in_progress[0].insert(item.clone());
        }
        self.unobserved.insert((written.unwrap_or(0), item));
    }

    fn record_load(&mut self, writer: &WorkItem) {
        let is_busy = self.recent_writers.len() >= BUSY_ITEMS;
        let has_expired = self.now > self.window_start + LOAD_WINDOW;
        if is_busy && !has_expired {
            self.busy_until = self.now + LOAD_WINDOW;
        }
        if is_busy || has_expired {
            self.recent_writers.clear();
            self.window_start = self.now;
        }
        self.recent_writers.insert(writer.clone());
    }
}

/// Removes the first entry, unless its time or revision is after `limit`.
fn pop_up_to<T: Ord>(entries: &mut BTreeSet<(T, WorkItem)>, limit: T) -> Option<(T, WorkItem)> {
    let (first, _) = entries.first()?;
    if *first > limit {
        return None;
    }
    entries.pop_first()
}

#[cfg(test)]
mod tests {
    use trireme_controllers::{Configuration, ObjectKey, controllers};

    use super::*;

    fn item(controller: usize, name: usize) -> WorkItem {
        (controller, ObjectKey::cluster(name.to_string()))
    }

    /// Advances the time and the view, and returns the next item.
    fn next(queue: &mut WorkQueue, after: Duration, view_revision: Revision) -> Option<WorkItem> {
        queue.set_now(queue.now + after);
        queue.release(view_revision);
        queue.pop(|_| true)
    }

    #[test]
    fn an_item_waits_for_its_backoff_and_for_the_view() {
        let mut queue = WorkQueue::new(Instant::now());
        queue.started(&item(0, 0));
        queue.add(item(0, 0), Urgency::Immediate);
        assert_eq!(next(&mut queue, MAX_BACKOFF, 1), None);
        queue.finished(item(0, 0), Some(7), true);
        assert_eq!(next(&mut queue, MAX_BACKOFF, 6), None);
        assert_eq!(next(&mut queue, Duration::ZERO, 7), Some(item(0, 0)));

        queue.started(&item(0, 0));
        queue.finished(item(0, 0), None, true);
        queue.add(item(0, 0), Urgency::Immediate);
        assert_eq!(next(&mut queue, INITIAL_BACKOFF, 7), None);
        assert_eq!(next(&mut queue, INITIAL_BACKOFF, 7), Some(item(0, 0)));
        assert_eq!(next(&mut queue, MAX_BACKOFF, 7), None);
    }

    #[test]
    fn a_cancelled_timer_leaves_no_state() {
        let mut queue = WorkQueue::new(Instant::now());
        queue.add_after(item(0, 0), BATCH_DELAY);
        queue.add_after(item(0, 1), BATCH_DELAY);
        queue.cancel_timer(&item(0, 0));
        assert_eq!(queue.due.len(), 1);
        assert_eq!(next(&mut queue, BATCH_DELAY, 0), Some(item(0, 1)));
        assert_eq!(next(&mut queue, BATCH_DELAY, 0), None);
    }

    #[test]
    fn a_controller_at_its_limit_does_not_block_another() {
        let mut queue = WorkQueue::new(Instant::now());
        (1..=MAX_PLANS_PER_CONTROLLER).for_each(|name| queue.started(&item(0, name)));
        queue.add(item(0, 0), Urgency::Immediate);
        queue.add(item(1, 0), Urgency::Immediate);
        assert_eq!(queue.pop(|_| true), Some(item(1, 0)));
        assert_eq!(queue.pop(|_| true), None);
        queue.finished(item(0, 1), None, false);
        assert_eq!(queue.pop(|_| true), Some(item(0, 0)));
    }

    #[test]
    fn items_overtake_only_for_a_while_after_they_have_written() {
        let mut queue = WorkQueue::new(Instant::now());
        let writers = || (1..=MAX_PLANS_PER_CONTROLLER).map(|name| item(0, name));
        for writer in writers() {
            queue.started(&writer);
            queue.finished(writer, Some(1), false);
        }
        queue.release(1);
        for first in [item(0, 1), item(0, 0)] {
            queue.add(item(0, 0), Urgency::Immediate);
            writers().for_each(|writer| queue.add(writer, Urgency::Immediate));
            assert_eq!(queue.pop(|_| true), Some(first));
            while next(&mut queue, PROGRESS_PERIOD, 1).is_some() {}
        }
    }

    #[test]
    fn changes_are_batched_only_while_many_items_write() {
        let mut queue = WorkQueue::new(Instant::now());
        for (distinct, is_busy) in [(5, false), (2 * BUSY_ITEMS, true)] {
            for name in (0..2 * BUSY_ITEMS).map(|number| number % distinct) {
                queue.started(&item(0, name));
                queue.finished(item(0, name), Some(1), false);
            }
            assert_eq!(queue.is_busy(), is_busy);
        }
        for name in [0, 0, 1] {
            queue.add(item(1, name), Urgency::MayBatch);
        }
        queue.add(item(1, 1), Urgency::Immediate);
        assert_eq!(next(&mut queue, Duration::ZERO, 1), Some(item(1, 1)));
        assert_eq!(next(&mut queue, BATCH_DELAY / 2, 1), None);
        assert_eq!(next(&mut queue, BATCH_DELAY / 2, 1), Some(item(1, 0)));
        assert_eq!(next(&mut queue, LOAD_WINDOW, 1), None);
        assert!(!queue.is_busy());
    }

    #[test]
    fn an_endpoint_slice_overtakes_an_earlier_batch() {
        let controllers = controllers(&Configuration::default());
        let [deployment, slice] = ["deployment-controller", "endpointslice-controller"]
            .map(|name| controllers.iter().position(|known| known.name() == name))
            .map(|controller| item(controller.unwrap(), 0));
        let mut queue = WorkQueue::new(Instant::now()).with_controllers(&controllers);
        queue.busy_until = queue.now + LOAD_WINDOW;

        queue.add(deployment, Urgency::MayBatch);
        queue.add(slice.clone(), Urgency::MayBatch);
        assert_eq!(queue.next_due(), Some(queue.now + SHORT_BATCH_DELAY));
        assert_eq!(next(&mut queue, SHORT_BATCH_DELAY, 0), Some(slice));
        assert_eq!(next(&mut queue, Duration::ZERO, 0), None);
    }
}
