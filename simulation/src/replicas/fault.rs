//! The fault phase: random process, network and disk faults that overlap.
//!
//! Any number of servers may be unavailable, but at most a minority has a damaged store at any time. Repair requires a
//! quorum of intact copies, and a server counts as damaged until its new ID has replaced the old one.

use anyhow::Result;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::plan::Fault;
use super::world::{Remedy, World};
use crate::determinism::elapsed_ms;
use crate::disk::Damage;
use crate::machine::name;

/// Duration of the fault phase of `simulation replicas` and `simulation etcd`.
pub const PHASE_MS: u64 = 15_000;
/// Maximum duration of a fault that ends by itself.
const MAX_FAULT_MS: u64 = 3_000;
/// Probability that a fault hits the leader instead of a random server.
const LEADER_PROBABILITY: f64 = 0.4;

/// The damage that a server detects by itself before it uses the damaged data.
const DETECTABLE_DAMAGE: [Damage; 5] = [
    Damage::TableBitRot,
    Damage::MisdirectedWrite,
    Damage::UnreadableSector,
    Damage::WalBitRot,
    Damage::LostWrites,
];

impl World {
    pub fn inject_random_faults(&mut self, duration_ms: u64) -> Result<()> {
        let cluster = self.cluster.clone();
        let end_ms = elapsed_ms() + duration_ms;
        while elapsed_ms() < end_ms {
            if let Some(fault) = cluster.plan.faults.choose(&mut self.random) {
                let any = self.random.random_range(1..=cluster.plan.servers);
                let hits_leader = self.random.random_bool(LEADER_PROBABILITY);
                let leader = cluster.machines.leader().filter(|_| hits_leader);
                self.inject(*fault, leader.unwrap_or(any))?;
            }
            let pause_ms = self.random.random_range(1..cluster.plan.fault_pause_ms);
            self.run_for(pause_ms)?;
        }
        Ok(())
    }

    fn inject(&mut self, fault: Fault, machine: u64) -> Result<()> {
        let duration_ms = self.random.random_range(50..MAX_FAULT_MS);
        let host = name(machine);
        let disk = self.cluster.disk(machine)?;
        self.record_fault(format_args!("{fault:?} of {host}, {duration_ms} ms"));
        match fault {
            Fault::Damage | Fault::DamageAndPowerLoss | Fault::DamageInBareQuorum
                if self.spares_stores => {}
            Fault::Crash | Fault::PowerLoss => {
                self.stop(machine, fault == Fault::PowerLoss);
                self.schedule(duration_ms, Remedy::Start(machine));
            }
            Fault::PowerLossOfAll => {
                for machine in self.servers() {
                    let down_ms = self.random.random_range(0..duration_ms);
                    self.power_cycle(machine, down_ms);
                }
            }
            Fault::Pause => {
                self.sim.set_paused(&host, true);
                self.schedule(duration_ms, Remedy::Resume(machine));
            }
            Fault::Isolation | Fault::OneWayPartition | Fault::PacketLoss | Fault::LowBandwidth => {
                let bytes_per_s = self.random.random_range(4_000..128_000);
                for other in self.others(machine).into_iter().map(name) {
                    match fault {
                        Fault::Isolation => self.sim.partition(&host, other),
                        Fault::PacketLoss => self.sim.set_link_fail_rate(&host, other, 0.1),
                        Fault::LowBandwidth => {
                            self.sim.set_link_bandwidth(&host, other, Some(bytes_per_s));
                        }
                        _ if self.random.random() => self.sim.partition_oneway(&host, other),
                        _ => self.sim.partition_oneway(other, &host),
                    }
                }
                self.schedule(duration_ms, Remedy::RestoreLinks(machine));
            }
            Fault::DiskStall => disk.stall((elapsed_ms() + duration_ms) * 1_000_000),
            Fault::DiskHang => disk.stall(u64::MAX),
            Fault::FailedSync => disk.fail_next_sync(true),
            Fault::Damage | Fault::DamageAndPowerLoss => {
                let damage = self.choose(&DETECTABLE_DAMAGE);
                if let Some(machine) = self.damage_target(machine) {
                    self.damage(machine, damage)?;
                    if fault == Fault::DamageAndPowerLoss {
                        self.run_for(duration_ms / 4)?;
                        self.power_cycle(machine, duration_ms / 2);
                    }
                }
            }
            Fault::DamageInBareQuorum => self.damage_in_bare_quorum()?,
        }
        Ok(())
    }

    pub fn power_cycle(&mut self, machine: u64, down_ms: u64) {
        self.stop(machine, true);
        self.schedule(down_ms, Remedy::Start(machine));
    }

    /// Returns `preferred` if a quorum stays intact without it. Otherwise returns a server that is already damaged, and
    /// so may be damaged again in the middle of its repair.
    fn damage_target(&self, preferred: u64) -> Option<u64> {
        match self.damaged.len() < self.cluster.plan.minority() {
            true => Some(preferred),
            false => self.damaged.first().copied(),
        }
    }

    pub fn damage(&mut self, machine: u64, damage: Damage) -> Result<()> {
        self.record_fault(format_args!("{damage:?} on {}", name(machine)));
        self.cluster.record.recorded().damaged += 1;
        self.cluster.disk(machine)?.damage(damage);
        self.damaged.insert(machine);
        Ok(())
    }

    /// Sets up the case in which a vote by a damaged server would lose acknowledged writes: the damaged server and the
    /// servers that missed those writes are a majority, and no other server is running.
    fn damage_in_bare_quorum(&mut self) -> Result<()> {
        let cluster = self.cluster.clone();
        let minority = cluster.plan.minority();
        let leader = cluster.machines.leader();
        let Some(leader) = leader.filter(|_| minority > 0 && self.damaged.is_empty()) else {
            return Ok(());
        };
        let mut followers = self.others(leader);
        followers.shuffle(&mut self.random);
        let election_ms = 2 * cluster.plan.timing.election_max_ms;
        for lagging in followers.split_off(minority) {
            self.power_cycle(lagging, election_ms);
        }
        let victim = followers.remove(0);
        let damage = self.choose(&[Damage::WalBitRot, Damage::LostWrites]);
        self.damage(victim, damage)?;
        self.run_for(election_ms)?;
        self.power_cycle(victim, 0);
        for machine in followers.into_iter().chain([leader]) {
            self.power_cycle(machine, 4 * election_ms);
        }
        self.run_for(3 * election_ms)
    }
}
