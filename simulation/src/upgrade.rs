//! Programs of servers, exchanged while everything goes on: for those of a later release, and back to an earlier one for
//! as long as the agreed level allows.

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use trireme_raft::Release;

use crate::machine::Machines;

/// From the first to the last.
pub const RELEASES: [Release; 3] = [Release::First, Release::This, Release::Next];

pub struct Upgrades {
    random: ChaCha8Rng,
    machines: Machines,
    /// Mean pause between two exchanges; 0: there are none.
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

    /// To be called once for every step of the world in which things change.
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
        // As an operator sees it, who asks for the level before taking a server back. It may rise in the next moment.
        let finalized = self.machines.cluster_version();
        let candidates: Vec<Release> = match self.random.random_bool(0.6) {
            true => RELEASES
                .into_iter()
                .filter(|it| it.max_cluster_version() > now.max_cluster_version())
                .take(1)
                .collect(),
            false => RELEASES
                .into_iter()
                .filter(|it| it.max_cluster_version() >= finalized && *it != now)
                .collect(),
        };
        if !candidates.is_empty() {
            let chosen = candidates[self.random.random_range(0..candidates.len())];
            self.machines.change_release(machine, chosen);
        }
    }
}
