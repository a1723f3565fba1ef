//! How long proposals wait for each other, on the leader and on their way to it.
//!
//! A round costs every member a sync and several messages, however few entries it has. So where many have just proposed at a
//! time, the next round waits a moment until they are back. Who proposes alone, or with few others, waits for nobody.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Proposals that wait to be gathered; more wait in their callers. As many as openraft merges.
pub const MAX_WAITING: usize = 4096;
/// So many that propose at a time are a crowd: more are sure to come.
const CROWD: usize = 4;
/// So many are worth a round of their own.
const ROUND: usize = 32;
/// How long a round waits for each that it expects, and for all.
const EACH: Duration = Duration::from_micros(500);
const LONGEST: Duration = Duration::from_millis(10);
/// A crowd that has not proposed for so long has gone.
const GONE: Duration = Duration::from_millis(40);

/// A queue of proposals, which leave it in rounds.
pub struct Gathering<T> {
    queue: mpsc::Receiver<T>,
    /// How many proposed at a time, and when.
    crowd: usize,
    seen: Instant,
}

impl<T> Gathering<T> {
    pub fn new() -> (mpsc::Sender<T>, Self) {
        let (sender, queue) = mpsc::channel(MAX_WAITING);
        let (crowd, seen) = (0, Instant::now());
        (sender, Gathering { queue, crowd, seen })
    }

    /// The next round; none when nobody can propose any more. `under_way` counts those of earlier rounds that wait for their
    /// answers. Dropped half way, it loses what it has gathered.
    pub async fn next(&mut self, under_way: impl FnOnce() -> usize) -> Option<Vec<T>> {
        let mut round = vec![self.queue.recv().await?];
        if self.crowd >= CROWD && self.seen.elapsed() < GONE {
            let wanted = ROUND.min(self.crowd);
            let patience = LONGEST.min(EACH * u32::try_from(wanted).unwrap_or(u32::MAX));
            let coming = async {
                while round.len() < wanted && self.queue.recv_many(&mut round, ROUND).await > 0 {}
            };
            timeout(patience, coming).await.ok();
        }
        // A task that wakes another hands it its thread at once: whoever else is ready hands in his, too.
        tokio::task::yield_now().await;
        while round.len() < MAX_WAITING
            && let Ok(next) = self.queue.try_recv()
        {
            round.push(next);
        }
        self.crowd = under_way().saturating_add(round.len());
        self.seen = Instant::now();
        Some(round)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    /// After a round of so many, with so many more under way.
    async fn after(round: usize, under_way: usize) -> (mpsc::Sender<()>, Gathering<()>) {
        let (sender, mut gathering) = Gathering::new();
        assert_eq!(waited(&sender, &mut gathering, round, under_way).await, 0);
        (sender, gathering)
    }

    /// Milliseconds for which so many wait, when nobody else comes.
    async fn waited(
        sender: &mpsc::Sender<()>,
        gathering: &mut Gathering<()>,
        count: usize,
        under_way: usize,
    ) -> u128 {
        (0..count).for_each(|_| sender.try_send(()).unwrap());
        let began = Instant::now();
        assert_eq!(gathering.next(|| under_way).await.unwrap().len(), count);
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn few_wait_for_nobody() {
        let (sender, mut gathering) = after(1, CROWD - 2).await;
        for _ in 0..10 {
            assert_eq!(waited(&sender, &mut gathering, 1, CROWD - 2).await, 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_leaves_when_the_crowd_is_back() {
        let (sender, mut gathering) = after(4, 8).await;
        tokio::spawn(async move {
            for _ in 0..4 {
                (0..4).for_each(|_| sender.try_send(()).unwrap());
                tokio::time::sleep(MILLI).await;
            }
        });
        let began = Instant::now();
        assert_eq!(gathering.next(|| 0).await.unwrap().len(), 12);
        assert_eq!(began.elapsed(), 2 * MILLI);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_round_does_not_wait_for_a_larger_crowd() {
        let (sender, mut gathering) = after(1000, 0).await;
        assert_eq!(waited(&sender, &mut gathering, ROUND, 1000).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_that_has_gone_is_waited_for_once_at_most() {
        for (crowd, pause, wanted) in [(8, MILLI, 4), (1000, MILLI, 10), (1000, GONE, 0)] {
            let (sender, mut gathering) = after(crowd, 0).await;
            tokio::time::advance(pause).await;
            assert_eq!(waited(&sender, &mut gathering, 1, 0).await, wanted);
            assert_eq!(waited(&sender, &mut gathering, 1, 0).await, 0);
        }
    }
}
