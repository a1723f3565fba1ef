//! Fault points, like FoundationDB's `BUGGIFY`: places where the simulator makes a replica take a rare but legal path.
//!
//! Some points instead plant a known bug, which the simulator must find.
//!
//! Only the simulator installs a hook. Without one, a fault point costs one load and one branch. The points are not
//! behind a Cargo feature, so that the simulator tests the build that ships.

use std::sync::OnceLock;
use std::time::Duration;

/// Upper bound of an injected delay. It is longer than an election, so the leader can change during the delay.
const MAX_DELAY_MS: u64 = 1_500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultPoint {
    /// A durable entry is evicted from the log cache early, so that it must be read from the disk.
    EvictLogEntry,
    /// A read of the log for replication returns a single entry.
    ShortLogRead,
    /// The leader waits between finding that a learner has caught up and promoting it.
    DelayPromotion,
    /// The consistency check waits between reading the leader's state and querying the other members.
    DelayComparison,
    /// The leader waits between finding damage and quarantining the damaged server.
    DelayQuarantine,
    /// A planted bug: a learner is promoted before it has caught up.
    PromoteEarly,
    /// A planted bug: a voter is removed although the remaining voters have no quorum.
    RemoveUnchecked,
    /// A planted bug: a heartbeat times out after one heartbeat interval, which can be shorter than the RTT.
    ShortRpcTimeout,
    /// A planted bug: the election and dial timeouts do not adapt to the RTT.
    IgnoreRoundTrip,
    /// A planted bug: the time for which the leader accepts writes does not adapt to the RTT.
    FixedLease,
    /// A planted bug: the only voter reports a lost quorum when its learner stops responding.
    OnlyVoterNeedsAcks,
    /// A planted bug: adding a learner during joint consensus keeps the removed voters as learners.
    RetainRemovedVoters,
    /// A planted bug: a leader whose disk hangs keeps the leadership.
    SkipDiskTransfer,
    /// A planted bug: a leader without a quorum keeps sending heartbeats.
    HeartbeatWithoutQuorum,
    /// A planted bug: a peer that has never responded to this leader counts as responsive.
    TrustSilentPeer,
    /// A planted bug: the health checks pass whatever the state of the server.
    SkipHealthChecks,
    /// A planted bug: an interrupted snapshot transfer starts again from the beginning.
    DiscardPartialSnapshot,
    /// A planted bug: deletes count as writes that grow the store.
    RejectDeletes,
    /// A planted bug: the history of a full store is not compacted, so deletes free no space.
    KeepHistory,
}

type Hook = Box<dyn Fn(FaultPoint) -> bool + Send + Sync>;

static HOOK: OnceLock<Hook> = OnceLock::new();

/// Installs the function that decides whether a fault point fires, for all replicas in this process. Only the first
/// call has an effect.
pub fn install(hook: impl Fn(FaultPoint) -> bool + Send + Sync + 'static) {
    HOOK.get_or_init(|| Box::new(hook));
}

impl FaultPoint {
    pub(crate) fn fires(self) -> bool {
        HOOK.get().is_some_and(|hook| hook(self))
    }

    /// Sleeps for a random time if the fault point fires.
    pub(crate) async fn delay(self) {
        if self.fires() {
            let delay_ms = rand::random_range(1..=MAX_DELAY_MS);
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
    }
}
