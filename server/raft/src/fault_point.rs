//! Fault points, like FoundationDB's `BUGGIFY`: places where the simulator makes a replica take a rare but legal path.
//!
//! Some points instead plant a known bug, which the simulator must find. Bugs that need real files or processes are
//! planted through the environment variable `TRIREME_PLANTED_BUG`. Only a build with the Cargo feature `planted-bugs`
//! reads it, and only `scripts/planted-bugs.sh` makes such a build.
//!
//! Only the simulator installs a hook. Without one, a fault point costs a load and a branch. The points themselves are
//! not behind the feature, so that the simulator runs the code that ships.

#[cfg(feature = "planted-bugs")]
use std::sync::LazyLock;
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
    /// A planted bug: the election and dial timeouts do not adapt to the RTT.
    IgnoreRoundTrip,
    /// A planted bug: the time for which the leader accepts writes does not adapt to the RTT.
    FixedLease,
    /// A planted bug: the only voter reports a lost quorum when its learner stops responding.
    OnlyVoterNeedsAcks,
    /// A planted bug: completing an interrupted membership change keeps the removed voters as learners.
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
    /// A planted bug: the leader serves etcd reads although the nearest quorum has not confirmed its term.
    IgnoreTermCheck,
    /// A planted bug: a clean shutdown records the store's files while a scrub is deleting some of them.
    CloseDuringScrub,
    /// A planted bug: corruption of the `Meta` column family is not reported as damage.
    MisreportMetaDamage,
    /// A planted bug: a damaged server keeps waiting for damaged peers that have exited.
    ForgetDamagedPeer,
    /// A planted bug: a repaired server that is the leader waits for its own API port, which is still closed.
    RepairedLeaderWaits,
    /// A planted bug: a restarted server ignores `--join`.
    IgnoreJoin,
    /// A planted bug: a server never opens its store again after an I/O error.
    NeverReopen,
    /// A planted bug: a server exits when a write fails for lack of space.
    ExitOnFullDisk,
}

/// The bug that `TRIREME_PLANTED_BUG` names. Bugs that weaken a quorum cannot be planted in a real process.
#[cfg(feature = "planted-bugs")]
static PLANTED_BY_ENVIRONMENT: LazyLock<Option<FaultPoint>> = LazyLock::new(|| {
    let name = std::env::var("TRIREME_PLANTED_BUG").ok()?;
    tracing::error!(name, "TRIREME_PLANTED_BUG is set; use it only in tests");
    Some(match name.as_str() {
        "close-during-scrub" => FaultPoint::CloseDuringScrub,
        "meta-damage-misreported" => FaultPoint::MisreportMetaDamage,
        "damaged-peer-forgotten" => FaultPoint::ForgetDamagedPeer,
        "repaired-leader-waits" => FaultPoint::RepairedLeaderWaits,
        "join-ignored" => FaultPoint::IgnoreJoin,
        "never-reopened" => FaultPoint::NeverReopen,
        "exit-on-full-disk" => FaultPoint::ExitOnFullDisk,
        _ => return None,
    })
});

type Hook = Box<dyn Fn(FaultPoint) -> bool + Send + Sync>;

static HOOK: OnceLock<Hook> = OnceLock::new();

/// Installs the function that decides whether a fault point fires, for all replicas in this process. Only the first
/// call has an effect.
pub fn install(hook: impl Fn(FaultPoint) -> bool + Send + Sync + 'static) {
    HOOK.get_or_init(|| Box::new(hook));
}

impl FaultPoint {
    pub fn fires(self) -> bool {
        #[cfg(feature = "planted-bugs")]
        if *PLANTED_BY_ENVIRONMENT == Some(self) {
            return true;
        }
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
