//! The parameters of a replica simulation: those that the seed determines, and the planted bug.

use std::time::Duration;

use clap::ValueEnum;
use clap::builder::PossibleValue;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use trireme_raft::Timing;
use trireme_raft::fault_point::{self, FaultPoint};

use crate::disk::DiskProfile;

const RTTS_MS: [u64; 8] = [0, 0, 2, 10, 50, 100, 150, 200];
/// The RTTs between the servers of two sites, and from them to the witness.
const SITE_RTTS_MS: [u64; 3] = [0, 2, 10];
const WITNESS_RTTS_MS: [u64; 2] = [100, 200];
/// The fault points that never break a guarantee.
const FAULT_POINTS: [FaultPoint; 5] = [
    FaultPoint::EvictLogEntry,
    FaultPoint::ShortLogRead,
    FaultPoint::DelayPromotion,
    FaultPoint::DelayComparison,
    FaultPoint::DelayQuarantine,
];
/// Probability that an enabled fault point fires when it is reached.
const FIRE_PROBABILITY: f64 = 0.25;
/// An interval that is longer than any simulation.
const NEVER_MS: u64 = 86_400_000;
/// The store quota. The clients alone never reach it.
const QUOTA_BYTES: u64 = 1 << 20;

/// The variants of the replica simulation. Each has its own phases and its own subcommand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Suite {
    Replicas,
    Etcd,
    Witness,
    Machines,
    Status,
}

impl Suite {
    /// Returns the `--planted` values of the bugs that can be planted in this suite.
    pub fn bugs(self) -> Vec<PossibleValue> {
        let bugs = Bug::value_variants().iter();
        bugs.filter(|bug| bug.suites().contains(&self))
            .filter_map(|bug| Some(bug.to_possible_value()?.help(None)))
            .collect()
    }

    fn server_counts(self) -> &'static [u64] {
        match self {
            Suite::Replicas | Suite::Etcd => &[1, 3, 3, 3, 5, 5],
            Suite::Witness => &[3, 5],
            Suite::Machines => &[1, 2, 3, 3, 3, 4, 5, 5],
            Suite::Status => &[3, 3, 4, 5, 5],
        }
    }
}

/// Known storage, repair, Raft and membership bugs that the simulator must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Bug {
    /// A damaged server deletes its store, and rejoins under its old ID.
    OldIdReused,
    /// A server starts although its WAL has lost synced writes.
    DamageIgnored,
    /// A damaged server deletes its store before the other servers have confirmed a quorum.
    WipedUnconfirmed,
    /// Writes are acknowledged without an fsync.
    SyncSkipped,
    /// No server scrubs its store.
    ScrubSkipped,
    /// The leader does not compare the replicas.
    ComparisonSkipped,
    /// A learner is promoted before it has caught up.
    PromotedEarly,
    /// A voter is removed although the remaining voters have no quorum.
    RemovalUnchecked,
    /// The timeouts do not adapt to the RTT.
    FixedTimeouts,
    /// The leader's lease expires before a distant quorum can renew it.
    FixedLease,
    /// The only voter reports a lost quorum when its learner stops responding.
    OnlyVoterLosesQuorum,
    /// A voter whose removal was interrupted stays in the cluster as a learner.
    RemovedVoterRetained,
    /// A leader whose disk hangs keeps the leadership.
    HungLeaderStays,
    /// A leader that reaches only a minority keeps that minority from voting for another leader.
    MinorityLeaderBlocksElection,
    /// A new leader does not report its dead predecessor as unresponsive.
    DeadLeaderUnnoticed,
    /// Servers do not answer the probes of their links.
    LinksUnprobed,
    /// A server that is isolated, or whose disk hangs, reports that it is healthy.
    StuckServerHealthy,
    /// An interrupted snapshot transfer starts again from the beginning.
    SnapshotRestarted,
    /// A full store rejects deletes.
    DeletesRejected,
    /// Deletes free no space.
    SpaceNotFreed,
    /// A deposed leader serves etcd reads.
    #[value(name = "stale-read")]
    StaleEtcdRead,
    /// The membership does not mark the witness, which therefore remains the leader.
    WitnessLeads,
    /// A server that has found its store empty does not look again.
    MountIgnored,
    /// A server does not compare its membership with that of the others.
    ViewsIgnored,
    /// A server keeps the certificate that it has issued under a wrong clock.
    ClockCorrectionIgnored,
}

impl Bug {
    /// Returns the suites that must find this bug.
    fn suites(self) -> &'static [Suite] {
        match self {
            Bug::StaleEtcdRead => &[Suite::Etcd],
            Bug::WitnessLeads => &[Suite::Witness],
            Bug::MountIgnored | Bug::ViewsIgnored | Bug::ClockCorrectionIgnored => {
                &[Suite::Machines]
            }
            Bug::LinksUnprobed => &[Suite::Status],
            Bug::StuckServerHealthy => &[Suite::Replicas, Suite::Status],
            _ => &[Suite::Replicas],
        }
    }

    /// Returns the fault point that plants this bug, unless the simulator plants it in its own code or settings.
    fn fault_point(self) -> Option<FaultPoint> {
        Some(match self {
            Bug::PromotedEarly => FaultPoint::PromoteEarly,
            Bug::RemovalUnchecked => FaultPoint::RemoveUnchecked,
            Bug::FixedTimeouts => FaultPoint::IgnoreRoundTrip,
            Bug::FixedLease => FaultPoint::FixedLease,
            Bug::OnlyVoterLosesQuorum => FaultPoint::OnlyVoterNeedsAcks,
            Bug::RemovedVoterRetained => FaultPoint::RetainRemovedVoters,
            Bug::HungLeaderStays => FaultPoint::SkipDiskTransfer,
            Bug::MinorityLeaderBlocksElection => FaultPoint::HeartbeatWithoutQuorum,
            Bug::DeadLeaderUnnoticed => FaultPoint::TrustSilentPeer,
            Bug::StuckServerHealthy => FaultPoint::SkipHealthChecks,
            Bug::SnapshotRestarted => FaultPoint::DiscardPartialSnapshot,
            Bug::DeletesRejected => FaultPoint::RejectDeletes,
            Bug::SpaceNotFreed => FaultPoint::KeepHistory,
            Bug::StaleEtcdRead => FaultPoint::IgnoreTermCheck,
            _ => return None,
        })
    }
}

/// The kinds of fault that the [fault phase](super::fault) injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    Crash,
    PowerLoss,
    PowerLossOfAll,
    Pause,
    Isolation,
    OneWayPartition,
    PacketLoss,
    LowBandwidth,
    DiskStall,
    /// The disk completes no sync for the rest of the phase.
    DiskHang,
    FailedSync,
    Damage,
    DamageAndPowerLoss,
    /// A server loses writes that only a bare quorum has, and the rest of that quorum is down when the server restarts.
    DamageInBareQuorum,
}

#[derive(Clone, Copy, Debug)]
pub struct Witness {
    pub machine: u64,
    /// The RTT to the other servers, in addition to the RTT between them.
    pub rtt: Duration,
}

#[derive(Debug)]
pub struct Plan {
    pub suite: Suite,
    /// The number of voters, including the witness.
    pub servers: u64,
    pub witness: Option<Witness>,
    pub rtt: Duration,
    pub disk: DiskProfile,
    pub timing: Timing,
    /// The speed of each server's clock, in millionths of the true speed.
    pub clock_rates_ppm: Vec<u64>,
    /// Maximum pause between two operations of a client.
    pub think_ms: u64,
    /// The kinds of fault in this run. Each run omits some kinds, so that the others occur more often (swarm testing).
    pub faults: Vec<Fault>,
    /// Maximum pause between two faults.
    pub fault_pause_ms: u64,
    pub fault_points: Vec<FaultPoint>,
    /// True if the run includes the [capacity](super::capacity) phase.
    pub fills_store: bool,
    pub bug: Option<Bug>,
}

impl Plan {
    pub fn choose(random: &mut ChaCha8Rng, suite: Suite, bug: Option<Bug>) -> Plan {
        let servers = *suite.server_counts().choose(random).unwrap_or(&3);
        let has_witness = suite == Suite::Witness || (suite == Suite::Status && random.random());
        let witness = has_witness.then(|| Witness {
            machine: servers,
            rtt: Duration::from_millis(*WITNESS_RTTS_MS.choose(random).unwrap_or(&0)),
        });
        let rtts_ms: &[u64] = match witness {
            Some(_) => &SITE_RTTS_MS,
            None => &RTTS_MS,
        };
        let rtt_ms = *rtts_ms.choose(random).unwrap_or(&0);
        let mut timing = Timing {
            snapshot_entries: random.random_range(20..200),
            keep_entries: random.random_range(20..100),
            compare_ms: random.random_range(100..500),
            scrub_ms: random.random_range(2_000..6_000),
            quota_bytes: QUOTA_BYTES,
            ..Timing::default()
        };
        match bug {
            Some(Bug::ScrubSkipped) => timing.scrub_ms = NEVER_MS,
            Some(Bug::ComparisonSkipped) => timing.compare_ms = NEVER_MS,
            _ => {}
        }

        let skew_ppm = *[0, 1_000, 200_000].choose(random).unwrap_or(&0);
        let clock_rates_ppm = (0..servers)
            .map(|_| random.random_range(1_000_000 - skew_ppm..=1_000_000 + skew_ppm))
            .collect();
        let faults = Fault::value_variants().iter().copied();
        let faults = faults.filter(|_| random.random_bool(0.6)).collect();
        let fault_points = FAULT_POINTS.into_iter();
        let fault_points = fault_points.filter(|_| random.random_bool(0.5)).collect();
        Plan {
            suite,
            servers,
            witness,
            rtt: Duration::from_millis(rtt_ms),
            disk: DiskProfile {
                sync_min_us: 200,
                sync_max_us: random.random_range(500..20_000),
                reports_size: true,
            },
            timing,
            clock_rates_ppm,
            think_ms: random.random_range(30..100) * servers,
            faults,
            fault_pause_ms: random.random_range(800..3_000),
            fault_points,
            fills_store: random.random_bool(0.3),
            bug,
        }
    }

    /// Returns the number of servers that can fail without a loss of quorum.
    pub fn minority(&self) -> usize {
        (self.servers as usize - 1) / 2
    }

    pub fn is_witness(&self, machine: u64) -> bool {
        self.witness
            .is_some_and(|witness| witness.machine == machine)
    }

    /// Returns a machine's zone. The witness has its own, and the other servers are spread over the remaining ones.
    pub fn zone(&self, machine: u64) -> String {
        match self.witness {
            Some(witness) if witness.machine == machine => "witness".to_owned(),
            Some(_) => format!("site-{}", machine % 2),
            None => format!("site-{}", machine % 3),
        }
    }

    pub fn enable_fault_points(&self) {
        let enabled = self.fault_points.clone();
        let planted = self.bug.and_then(Bug::fault_point);
        fault_point::install(move |point| {
            Some(point) == planted
                || (enabled.contains(&point) && rand::random_bool(FIRE_PROBABILITY))
        });
    }
}
