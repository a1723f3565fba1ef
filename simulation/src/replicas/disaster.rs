//! The disaster phase of `simulation machines`: all servers stop, and an operator creates a new cluster from one of them.
//!
//! The new cluster must have everything that its source had, at a revision that no client has seen. The old servers then
//! return. They must not harm the new cluster, must fence themselves if they can authenticate it, and can be rejoined.

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use rand::RngExt;
use trireme_daemon::decision::recovery::Decision;

use super::cluster::Directory;
use super::commands::back_up;
use super::transport::ClusterKeys;
use super::world::{Remedy, World};
use crate::disk::Disk;
use crate::machine::{InstalledServer, name};
use crate::verdict;

/// Time within which the old servers must have fenced themselves.
const FENCE_MS: u64 = 30_000;
/// How long a machine runs its server between an interrupted recovery and the next attempt.
const REBOOT_MS: u64 = 3_000;
/// The ID of the first server of a restored cluster.
pub const RESTORED_ID: u64 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Procedure {
    RecoverSurvivor,
    RecoverEarlierCopy,
    /// `trireme recover --accept-data-loss`, which copies the objects into a new store. All of them are readable.
    Salvage,
    RestoreBackup,
}

impl World {
    /// Runs the phase. `copy` is an earlier copy of any server's disk.
    pub(super) fn run_disaster(&mut self, copy: InstalledServer) -> Result<()> {
        let procedure = self.choose(Procedure::value_variants());
        let survivor = self.random.random_range(1..=self.cluster.plan.servers);
        self.record_fault(format_args!("{procedure:?} on {}", name(survivor)));

        self.stop_cluster(survivor)?;
        self.create_successor(procedure, survivor, copy)?;
        self.schedule(0, Remedy::Start(survivor));
        self.wait_for_progress("after a disaster recovery")?;

        // The only voter has the only copy.
        self.spares_stores = true;
        self.return_old_servers(procedure, survivor)?;
        for machine in self.others(survivor) {
            self.set_aside_and_join(machine);
        }
        self.run_overlapping_faults()?;
        self.recover()?;
        self.spares_stores = false;
        self.check_history()
    }

    /// Cuts the power of all machines under load. The survivor may be the wrong choice, because it lags.
    fn stop_cluster(&mut self, survivor: u64) -> Result<()> {
        self.cluster.clients_enabled.set(true);
        self.wait_for_progress("before a disaster")?;
        self.stop(survivor, true);
        if self.cluster.plan.minority() > 0 && self.random.random() {
            self.wait_for_progress("while a machine was down")?;
        }
        for machine in self.others(survivor) {
            self.stop(machine, true);
            self.make_victim(machine);
        }
        Ok(())
    }

    /// Runs the procedure, and starts a new history from its result.
    fn create_successor(
        &mut self,
        procedure: Procedure,
        survivor: u64,
        copy: InstalledServer,
    ) -> Result<()> {
        let cluster = self.cluster.clone();
        let keys = match procedure {
            Procedure::RestoreBackup => ClusterKeys::generate()?,
            _ => cluster.keys(survivor).after_recovery()?,
        };
        cluster.expected_keys.replace(keys.clone());

        if let Procedure::RecoverEarlierCopy | Procedure::RestoreBackup = procedure {
            cluster.machines.install(survivor, copy.id, copy.disk);
        }
        let source = self.copy_of(survivor)?;
        match procedure {
            Procedure::RecoverSurvivor | Procedure::RecoverEarlierCopy => {
                self.recover_with_interruptions(survivor)?;
            }
            Procedure::Salvage => self.restore(survivor, source.id, back_up(&source.disk))?,
            Procedure::RestoreBackup => {
                self.restore(survivor, RESTORED_ID, back_up(&source.disk))?
            }
        }
        cluster.state(survivor).keys = keys;
        *cluster.directory(survivor) = Directory::default();

        self.check_successor(&source.disk, &*self.cluster.disk(survivor)?)
    }

    fn recover_with_interruptions(&mut self, survivor: u64) -> Result<()> {
        while self.random.random() {
            self.interrupt_recovery(survivor)?;
            if self.random.random() {
                self.schedule(0, Remedy::Start(survivor));
                self.run_for(REBOOT_MS)?;
                self.stop(survivor, false);
            }
        }
        if self.check_recovery(survivor)? != Decision::NoQuorum {
            bail!("a recovery was refused although no server was running");
        }
        self.force_new_cluster(survivor)
    }

    fn check_successor(&mut self, source: &Disk, successor: &Disk) -> Result<()> {
        let before = verdict::latest_writes(source)?;
        let after = verdict::latest_writes(successor)?;
        for (key, old) in &before {
            let new = after.get(key);
            if !new.is_some_and(|new| new == old || new.revision > old.revision) {
                bail!("a recovery changed {old:?} to {new:?}");
            }
        }

        let record = &self.cluster.record;
        let last_seen = record.recorded().written_through;
        verdict::restart_history(record, successor)?;
        let is_newer = record.recorded().written_through > last_seen;
        ensure!(is_newer, "a recovered cluster reuses revisions");
        Ok(())
    }

    fn return_old_servers(&mut self, procedure: Procedure, survivor: u64) -> Result<()> {
        let old_servers = self.others(survivor);
        let replaced_before = self.replaced();
        for machine in &old_servers {
            self.schedule(0, Remedy::Start(*machine));
        }
        self.run_overlapping_faults()?;

        // A restored cluster has a new CA, so the old servers learn nothing from it.
        if procedure != Procedure::RestoreBackup {
            self.wait(FENCE_MS, "an old server was not fenced", |world| {
                let is_fenced = |machine: &u64| world.cluster.directory(*machine).is_fenced;
                old_servers.iter().all(is_fenced)
            })?;
        }
        self.wait_for_progress("beside the servers of the old cluster")?;
        if self.replaced() > replaced_before {
            bail!("an old server replaced its store");
        }
        Ok(())
    }
}
