//! Upgrades and rollbacks under load. A server may be rolled back only as far as the finalized cluster version allows.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use trireme_raft::Release;

use crate::machine::Machines;

/// All releases, from oldest to newest.
pub const RELEASES: [Release; 3] = [Release::First, Release::This, Release::Next];

pub struct Upgrades {
    random: ChaCha8Rng,
    machines: Machines,
    /// Mean interval between upgrades or rollbacks of a server. 0 disables upgrades and rollbacks.
    pause_ms: u64,
    next_ms: u64,
}

impl Upgrades {
    pub fn new(seed: u64, pause_ms: u64, machines: Machines) -> Upgrades {
        Upgrades {
            random: ChaCha8Rng::seed_from_u64(seed),
            machines,
            pause_ms,
            next_ms: 0,
        }
    }

    /// Requests an upgrade or rollback of a random server if one is due. Call this method once per simulation step
    /// while faults are being injected.
    pub fn step(&mut self, now_ms: u64) {
        if self.pause_ms == 0 || now_ms < self.next_ms {
            return;
        }
        let first = self.next_ms == 0;
        self.next_ms = now_ms + self.random.random_range(1..=2 * self.pause_ms);
        if first {
            return;
        }
        let machine = self.random.random_range(1..=self.machines.count());
        let now = self.machines.release(machine);
        // Check the finalized cluster version before a rollback, as an operator would. The leader may still finalize a
        // newer version immediately after this check.
        let finalized = self.machines.cluster_version();
        let candidates: Vec<Release> = match self.random.random_bool(0.6) {
            true => RELEASES
                .into_iter()
                .filter(|release| release.max_cluster_version() > now.max_cluster_version())
                .take(1)
                .collect(),
            false => RELEASES
                .into_iter()
                .filter(|release| release.max_cluster_version() >= finalized && *release != now)
                .collect(),
        };
        if let Some(&chosen) = candidates.choose(&mut self.random) {
            self.machines.change_release(machine, chosen);
        }
    }
}
