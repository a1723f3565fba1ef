//! `simulation witness`: two sites with the same number of servers, and a distant witness.
//!
//! Each of the three zones is lost in turn. The other two must elect a leader that is not the witness and make progress,
//! both before and after random faults. No acknowledged write may be lost. The witness runs no client.

use anyhow::{Context, Result};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::world::{Remedy, World};
use crate::machine::name;

/// Duration of the random faults while a zone is lost.
const FAULTS_MS: u64 = 5_000;
/// How long a site is isolated before the other site is lost. It allows for an election and some writes.
const LAG_MS: u64 = 4_000;
/// Time within which the witness must give up the leadership while another server could lead.
const TRANSFER_MS: u64 = 10_000;

impl World {
    pub(super) fn run_witness_phases(&mut self) -> Result<()> {
        let witness = self.cluster.plan.witness;
        let machine = witness.context("the plan has no witness")?.machine;
        self.start()?;

        let servers = self.others(machine);
        let (east, west) = servers.split_at(servers.len() / 2);
        let mut losses = [(east, west), (west, east), (&[machine][..], east)];
        losses.shuffle(&mut self.random);
        for (zone, surviving_site) in losses {
            if self.random.random() {
                self.make_site_lag(surviving_site)?;
            }
            self.check_loss_of(zone)?;
        }
        self.check_history()
    }

    /// Isolates a site for a while. If the other site is lost next, only the witness has the latest committed entries.
    fn make_site_lag(&mut self, site: &[u64]) -> Result<()> {
        self.record_fault(format_args!("servers {site:?} lag"));
        self.isolate(site);
        self.run_for(LAG_MS)?;
        for machine in site {
            self.schedule(0, Remedy::RestoreLinks(*machine));
        }
        Ok(())
    }

    fn check_loss_of(&mut self, zone: &[u64]) -> Result<()> {
        self.lose_zone(zone);
        self.check_service("after the loss of a zone")?;

        self.inject_random_faults(FAULTS_MS)?;
        self.heal();
        // The remaining servers are a bare quorum, so a damaged one cannot be repaired until the zone returns.
        if self.damaged.iter().all(|machine| zone.contains(machine)) {
            self.check_service("after faults during the loss of a zone")?;
        }

        self.lost_zone.clear();
        for machine in zone {
            self.schedule(0, Remedy::Start(*machine));
            self.schedule(0, Remedy::RestoreLinks(*machine));
        }
        self.heal();
        self.wait_until_healthy()?;
        self.check_service("after the return of a zone")
    }

    /// Cuts a zone's network, and in half of the cases its power.
    fn lose_zone(&mut self, zone: &[u64]) {
        let loses_power = self.random.random();
        let resource = if loses_power { "power" } else { "their uplink" };
        self.record_fault(format_args!("servers {zone:?} lose {resource}"));
        self.lost_zone = zone.to_vec();
        self.isolate(zone);
        if loses_power {
            for machine in zone {
                self.stop(*machine, true);
            }
        }
    }

    fn isolate(&mut self, zone: &[u64]) {
        for outside in self.servers() {
            if !zone.contains(&outside) {
                for inside in zone {
                    self.sim.partition(name(*inside), name(outside));
                }
            }
        }
    }

    /// Checks that the cluster makes progress, and that it does so under a leader other than the witness.
    fn check_service(&mut self, situation: &str) -> Result<()> {
        self.wait_for_progress(situation)?;
        let failure = format!("{situation}, the witness did not give up the leadership");
        self.wait(TRANSFER_MS, &failure, |world| {
            world.cluster.machines.leader().is_some_and(|leader| {
                !world.cluster.plan.is_witness(leader) && !world.lost_zone.contains(&leader)
            })
        })?;
        self.wait_for_progress(situation)
    }
}
