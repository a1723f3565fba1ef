//! Whether this server is part of a cluster that works: it has heard from a leader, or as the leader from a quorum.
//!
//! One that is not lets nobody wait for what does not come. Its clients go on at another server.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::SerdeInstant;
use tokio::time::Instant;

use crate::replica::Core;

pub struct Contact {
    start: Instant,
    /// When a leader was last heard, in milliseconds from the start.
    heard_ms: AtomicU64,
}

impl Default for Contact {
    fn default() -> Contact {
        Contact {
            start: Instant::now(),
            heard_ms: AtomicU64::new(0),
        }
    }
}

impl Contact {
    /// A leader has just been heard.
    pub fn hear(&self) {
        let now_ms = self.start.elapsed().as_millis() as u64;
        self.heard_ms.store(now_ms, Ordering::Relaxed);
    }

    fn silence(&self) -> Duration {
        let heard = Duration::from_millis(self.heard_ms.load(Ordering::Relaxed));
        self.start.elapsed().saturating_sub(heard)
    }
}

impl Core {
    /// Returns the peers that have not responded to this leader for half of the proposal timeout, or not at all in its term.
    pub fn silent<'a, T: openraft::Instant + 'a>(
        &self,
        answers: impl Iterator<Item = (&'a u64, &'a Option<SerdeInstant<T>>)>,
    ) -> Vec<u64> {
        let limit = self.timing.propose() / 2;
        let is_silent = |at: &Option<SerdeInstant<T>>| at.is_none_or(|at| at.elapsed() > limit);
        answers
            .filter(|(id, at)| **id != self.id && is_silent(at))
            .map(|(id, _)| *id)
            .collect()
    }

    /// For longer than a proposal waits for a leader, there has been none, or it has had no quorum.
    pub fn is_lost(&self) -> bool {
        let leads = self.leadership.borrow().is_leader;
        let silence = match leads {
            true => {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                metrics
                    .last_quorum_acked
                    .as_ref()
                    .map(|acked| acked.elapsed())
            }
            false => Some(self.contact.silence()),
        };
        silence.is_some_and(|silence| silence > self.timing.propose())
    }
}
