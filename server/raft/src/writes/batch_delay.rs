//! Adaptive batching delay for proposals. The leader, followers that forward proposals to the leader, and the etcd server
//! use it.
//!
//! Each batch costs every member one fsync and several messages, no matter how few entries it has, so large batches are
//! cheaper. When many clients have just proposed concurrently, they are likely to propose again soon, and the next
//! batch waits briefly for those proposals. With one or a few proposers there is no delay.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Capacity of the proposal queue. When the queue is full, callers wait to enqueue. The capacity equals the maximum
/// number of proposals that openraft merges into one batch.
pub const MAX_QUEUED: usize = 4096;
/// Minimum number of concurrent proposers for a batch to be delayed. With fewer proposers, more proposals are unlikely
/// to arrive during the delay.
const MIN_CONCURRENCY: usize = 4;
/// Once a batch contains this many Raft proposals, it is sent without waiting for more.
const TARGET_BATCH_SIZE: usize = 32;
/// A batch of Raft proposals waits `DELAY_PER_PROPOSAL` for each proposal that it expects to collect, but at most
/// `MAX_DELAY` in total.
const DELAY_PER_PROPOSAL: Duration = Duration::from_micros(500);
const MAX_DELAY: Duration = Duration::from_millis(10);
/// The batching delay is based on how many proposals were concurrent at the previous batch. After this long without a
/// batch, that count is ignored and the next batch is not delayed.
const CONCURRENCY_TTL: Duration = Duration::from_millis(40);

/// A queue of proposals that is drained in batches.
pub struct Batcher<T> {
    queue: mpsc::Receiver<T>,
    /// Number of concurrent proposals at the last batch, and the time of that batch.
    concurrency: usize,
    last_batch_at: Instant,
    is_urgent: fn(&T) -> bool,
}

impl<T> Batcher<T> {
    /// Creates a bounded queue, and returns its sender and the batcher that drains it.
    pub fn new() -> (mpsc::Sender<T>, Self) {
        let (sender, queue) = mpsc::channel(MAX_QUEUED);
        let concurrency = 0;
        let last_batch_at = Instant::now();
        (
            sender,
            Batcher {
                queue,
                concurrency,
                last_batch_at,
                is_urgent: |_| false,
            },
        )
    }

    /// Makes a batch stop waiting once it has a proposal for which `is_urgent` returns true.
    pub fn with_urgent(self, is_urgent: fn(&T) -> bool) -> Self {
        Batcher { is_urgent, ..self }
    }

    /// Returns the next batch of Raft proposals, or `None` when all senders have been dropped. The `in_flight` callback
    /// returns how many proposals from earlier batches still await a response. This method is not cancel-safe: dropping
    /// the future loses the proposals collected so far.
    pub async fn next(&mut self, in_flight: impl FnOnce() -> usize) -> Option<Vec<T>> {
        let mut batch = vec![self.queue.recv().await?];
        if self.concurrency >= MIN_CONCURRENCY && self.last_batch_at.elapsed() < CONCURRENCY_TTL {
            let expected = TARGET_BATCH_SIZE.min(self.concurrency);
            let delay =
                MAX_DELAY.min(DELAY_PER_PROPOSAL * u32::try_from(expected).unwrap_or(u32::MAX));
            let fill = async {
                while batch.len() < expected
                    && !batch.iter().any(self.is_urgent)
                    && self.queue.recv_many(&mut batch, TARGET_BATCH_SIZE).await > 0
                {
                }
            };
            timeout(delay, fill).await.ok();
        }
        // Tokio runs a woken task immediately after the task that woke it. This task may therefore be running right
        // after the first proposer, before the other proposers have had a turn. Yield so that those tasks can enqueue
        // their proposals too.
        tokio::task::yield_now().await;
        while batch.len() < MAX_QUEUED
            && let Ok(next) = self.queue.try_recv()
        {
            batch.push(next);
        }
        self.concurrency = in_flight().saturating_add(batch.len());
        self.last_batch_at = Instant::now();
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    /// Returns a queue that has just produced a batch of the given size, with `in_flight` more proposals outstanding.
    async fn after_batch(batch: usize, in_flight: usize) -> (mpsc::Sender<()>, Batcher<()>) {
        let (sender, mut batcher) = Batcher::new();
        assert_eq!(delay_ms(&sender, &mut batcher, batch, in_flight).await, 0);
        (sender, batcher)
    }

    /// Returns the delay in milliseconds of a batch of `count` proposals when no others arrive.
    async fn delay_ms(
        sender: &mpsc::Sender<()>,
        batcher: &mut Batcher<()>,
        count: usize,
        in_flight: usize,
    ) -> u128 {
        (0..count).for_each(|_| sender.try_send(()).unwrap());
        let started = Instant::now();
        assert_eq!(batcher.next(|| in_flight).await.unwrap().len(), count);
        started.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn low_concurrency_adds_no_delay() {
        let (sender, mut batcher) = after_batch(1, MIN_CONCURRENCY - 2).await;
        for _ in 0..10 {
            assert_eq!(
                delay_ms(&sender, &mut batcher, 1, MIN_CONCURRENCY - 2).await,
                0
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn batch_is_sent_when_the_expected_proposals_arrive() {
        let (sender, mut batcher) = after_batch(4, 8).await;
        tokio::spawn(async move {
            for _ in 0..4 {
                (0..4).for_each(|_| sender.try_send(()).unwrap());
                tokio::time::sleep(MILLI).await;
            }
        });
        let started = Instant::now();
        assert_eq!(batcher.next(|| 0).await.unwrap().len(), 12);
        assert_eq!(started.elapsed(), 2 * MILLI);
    }

    #[tokio::test(start_paused = true)]
    async fn urgent_proposal_is_sent_without_delay() {
        let (sender, batcher) = after_batch(1000, 0).await;
        assert_eq!(
            delay_ms(&sender, &mut batcher.with_urgent(|()| true), 1, 1000).await,
            0
        );
    }

    #[tokio::test(start_paused = true)]
    async fn full_batch_is_sent_without_delay() {
        let (sender, mut batcher) = after_batch(1000, 0).await;
        assert_eq!(
            delay_ms(&sender, &mut batcher, TARGET_BATCH_SIZE, 1000).await,
            0
        );
    }

    #[tokio::test(start_paused = true)]
    async fn drop_in_concurrency_delays_at_most_one_batch() {
        for (concurrency, pause, expected) in
            [(8, MILLI, 4), (1000, MILLI, 10), (1000, CONCURRENCY_TTL, 0)]
        {
            let (sender, mut batcher) = after_batch(concurrency, 0).await;
            tokio::time::advance(pause).await;
            assert_eq!(delay_ms(&sender, &mut batcher, 1, 0).await, expected);
            assert_eq!(delay_ms(&sender, &mut batcher, 1, 0).await, 0);
        }
    }
}
